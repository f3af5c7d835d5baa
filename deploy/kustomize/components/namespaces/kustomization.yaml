# Also the functions of the namespace `functions`, as /function/{name}.functions/…. Copy this directory and put your
# namespaces in place of `functions`; they must exist. Not below a `namespace:`, which would move these objects as well
# (docs/operations/namespaces.md).
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [functions]
patches:
  - target: {kind: StatefulSet, name: slimfaas}
    patch: |-
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: SlimFaas__Namespaces, value: functions}
  # Node agents guard the functions of these namespaces.
  - target: {kind: ServiceAccount, name: slimfaas}
    patch: |-
      - op: replace
        path: /metadata/annotations/slimfaas.io~1namespaces
        value: functions
replacements:
  # The ServiceAccount is in the gateway's namespace.
  - source: {kind: ServiceAccount, name: slimfaas, fieldPath: metadata.namespace}
    targets:
      - select: {kind: RoleBinding, name: slimfaas-functions}
        fieldPaths: ["subjects.[name=slimfaas].namespace"]
