# The node agent: callers are authenticated by the kernel, and private functions guarded (docs/identity.md). Make the Secret
# `slimfaas-identity` first. Without this component there is no agent, and callers are known by
# their pod's address.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [agent.yaml]
patches:
  - target: {kind: StatefulSet, name: slimfaas}
    patch: |-
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: SlimFaas__Identity__SaltFile, value: /etc/slimfaas/identity/salt}
      - op: add
        path: /spec/template/spec/containers/0/volumeMounts/-
        value: {name: identity, mountPath: /etc/slimfaas/identity, readOnly: true}
      # Only agents get the tag signing keys.
      - op: add
        path: /spec/template/spec/volumes/-
        value: {name: identity, secret: {secretName: slimfaas-identity, items: [{key: salt, path: salt}]}}
