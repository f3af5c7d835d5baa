# The same rules as in the gateway's own namespace, except for the Lease.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: slimfaas-functions}
rules:
  - apiGroups: [apps]
    resources: [deployments, statefulsets]
    verbs: [list, watch]
  - apiGroups: [apps]
    resources: [deployments/scale, statefulsets/scale]
    verbs: [patch]
  # The records of sleep, the wishes of users, and the status. Each is created by server-side apply, for which the name also restricts `create`.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [slimfaas-sleep, slimfaas-wishes, slimfaas-status]
    verbs: [get, list, watch, create, patch, delete]
  # After a broken release during sleep, the last working version is started.
  - apiGroups: [apps]
    resources: [replicasets]
    verbs: [list]
  - apiGroups: [apps]
    resources: [replicasets/scale]
    verbs: [patch]
  - apiGroups: [""]
    resources: [pods, services, persistentvolumeclaims]
    verbs: [list, watch]
  - apiGroups: [autoscaling]
    resources: [horizontalpodautoscalers]
    verbs: [list, watch]
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [list, watch]
  - apiGroups: [batch]
    resources: [cronjobs]
    verbs: [list, watch]
  - apiGroups: [batch]
    resources: [jobs]
    verbs: [get, list, watch]
  # For the deletion cost, by which a scale-down removes idle pods. Never grant pods/status: agents trust the addresses in it.
  - apiGroups: [""]
    resources: [pods]
    verbs: [patch]
  - apiGroups: [""]
    resources: [events]
    verbs: [list, watch]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
  - apiGroups: [batch]
    resources: [jobs]
    verbs: [create, patch, delete]
  - apiGroups: [""]
    resources: [pods/log]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: slimfaas-functions}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: slimfaas-functions}
subjects:
  # The component replaces this with the gateway's namespace.
  - {kind: ServiceAccount, name: slimfaas, namespace: default}
