# The Services of functions wake them (docs/guides/services.md). Only a cluster administrator can grant its permissions.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [rbac.yaml]
patches:
  - target: {kind: StatefulSet, name: slimfaas}
    patch: |-
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: SlimFaas__Services__Ports, value: 20000-21999}
