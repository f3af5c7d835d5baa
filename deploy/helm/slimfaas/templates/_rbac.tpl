{{/* RBAC rules of the gateway in every namespace that it serves. */}}
{{- define "slimfaas.rules" -}}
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
{{- range include "slimfaas.kindRows" . | fromJsonArray }}
- apiGroups: [{{ .group | quote }}]
  resources: [{{ .resource | quote }}]
  verbs: [list, watch]
- apiGroups: [{{ .group | quote }}]
  resources: [{{ hasKey . "stop" | ternary .resource (printf "%s/scale" .resource) | quote }}]
  verbs: [patch]
{{- end }}
{{- end }}

{{/* Further RBAC rules in the gateway's own namespace, and in those that consent. */}}
{{- define "slimfaas.jobRules" -}}
- apiGroups: [batch]
  resources: [jobs]
  verbs: [create, patch, delete]
{{ include "slimfaas.logRules" . }}
{{- end }}

{{- define "slimfaas.logRules" -}}
- apiGroups: [""]
  resources: [pods/log]
  verbs: [get]
{{- end }}

{{/* Further RBAC rules with `services.enabled`. */}}
{{- define "slimfaas.serviceRules" -}}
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
{{- include "slimfaas.policyRules" (list . "Namespaced") }}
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
{{- end }}

{{/* The rules for `services.policyKinds`. Takes a list of the root context and a scope. */}}
{{- define "slimfaas.policyRules" -}}
{{- $scope := last . }}
{{- range (first .).Values.services.policyKinds }}
{{- if eq .scope $scope }}
- apiGroups: [{{ .group }}]
  resources: [{{ .resource }}]
  verbs: [list, watch]
{{- end }}
{{- end }}
{{- end }}

{{/* Further RBAC rules with `releaseRequests.enabled`. */}}
{{- define "slimfaas.resizeRules" -}}
- apiGroups: [""]
  resources: [pods/resize]
  verbs: [patch]
# A thawed pod that does not get its requests back is replaced.
- apiGroups: [""]
  resources: [pods/eviction]
  verbs: [create]
{{- end }}
