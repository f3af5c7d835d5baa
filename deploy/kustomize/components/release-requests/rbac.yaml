apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: slimfaas-resize, namespace: default}
rules:
  - apiGroups: [""]
    resources: [pods/resize]
    verbs: [patch]
  # A thawed pod that does not get its requests back is replaced.
  - apiGroups: [""]
    resources: [pods/eviction]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: slimfaas-resize, namespace: default}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: slimfaas-resize}
subjects:
  - {kind: ServiceAccount, name: slimfaas, namespace: default}
