# Frozen pods release their CPU and memory requests (docs/guides/freezing.md).
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [priority.yaml, rbac.yaml]
patches:
  - target: {kind: StatefulSet, name: slimfaas}
    patch: |-
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: SlimFaas__ReleaseRequests__Percent, value: "80"}
      - {op: add, path: /spec/template/spec/priorityClassName, value: slimfaas-default}
