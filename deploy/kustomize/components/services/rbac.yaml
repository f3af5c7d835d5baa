apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: slimfaas-services, namespace: default}
rules:
  # Groups give their workers a longer grace period, suspend their CronJobs during sleep, and skip the missed runs.
  - apiGroups: [""]
    resources: [pods]
    verbs: [delete]
  - apiGroups: [batch]
    resources: [cronjobs, cronjobs/status]
    verbs: [patch]
  # The annotations of a group. A Role grants this only for its own namespace.
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [get]
  # The gateway enforces NetworkPolicies on the connections that it forwards.
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [list, watch]
  # A Service is not switched if the load balancer of an Ingress targets its pods.
  - apiGroups: [networking.k8s.io]
    resources: [ingresses]
    verbs: [list, watch]
  # Nor is it switched if Istio routes it by subsets.
  - apiGroups: [networking.istio.io]
    resources: [destinationrules]
    verbs: [list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch, create, patch, delete]
  # During sleep, the names in a headless Service resolve to Services that the gateway creates.
  - apiGroups: [""]
    resources: [services]
    verbs: [create, delete]
  # The RoleBinding owns the EndpointSlices, so that they are deleted with it.
  - apiGroups: [rbac.authorization.k8s.io]
    resources: [rolebindings]
    resourceNames: [slimfaas-services]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: slimfaas-services, namespace: default}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: slimfaas-services}
subjects:
  - {kind: ServiceAccount, name: slimfaas, namespace: default}
