{{- with include "slimfaas.namespaceLabel" . }}
{{- if semverCompare "<1.30.0-0" $.Capabilities.KubeVersion.Version }}
{{- fail "the cluster-wide installation needs Kubernetes 1.30: upgrade the cluster, or set clusterWide=false" }}
{{- end }}
{{- $name := printf "slimfaas-%s" $.Release.Namespace }}
{{- /* Also with agent.enabled=false, since the agents may be a release of their own. */}}
{{- if has $name (list "slimfaas-agent" "slimfaas-agent-uninstall") }}
{{- fail (printf "the gateways' ClusterRole would be %s, which belongs to the node agents: install the release in a namespace other than %s" $name $.Release.Namespace) }}
{{- end }}
# RBAC cannot select namespaces by a label, so these rules apply everywhere. admission-policy.yaml restricts them.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  labels: {{- include "slimfaas.labels" $ | nindent 4 }}
rules:
  {{- include "slimfaas.rules" $ | nindent 2 }}
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [get, list, watch]
  # A workload that the API server calls stays up, because a wake needs the API server.
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingwebhookconfigurations, validatingwebhookconfigurations]
    verbs: [list, watch]
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    verbs: [list, watch]
  - apiGroups: [apiregistration.k8s.io]
    resources: [apiservices]
    verbs: [list, watch]
  {{- if include "slimfaas.wakesByServices" $ }}
  {{- include "slimfaas.serviceRules" $ | nindent 2 }}
  # Under a cluster-wide policy, the gateway relays only the callers that a Namespace names.
  {{- include "slimfaas.policyRules" (list $ "Cluster") | trim | nindent 2 }}
  # The gateway reads the UID of the owner of its EndpointSlices.
  - apiGroups: [rbac.authorization.k8s.io]
    resources: [clusterrolebindings]
    resourceNames: [slimfaas-services.{{ $.Release.Namespace }}]
    verbs: [get]
  {{- end }}
  {{- if $.Values.releaseRequests.enabled }}
  {{- include "slimfaas.resizeRules" $ | nindent 2 }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}
  labels: {{- include "slimfaas.labels" $ | nindent 4 }}
  {{- with include "slimfaas.namespacePolicy" $ }}
    slimfaas.io/gateway: "true"
  annotations:
    # Node agents read the policy here, where neither a tenant nor the gateway can write.
    slimfaas.io/namespace-policy: {{ . | quote }}
  {{- end }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: slimfaas, namespace: {{ $.Release.Namespace | quote }}}
{{- if include "slimfaas.wakesByServices" $ }}
---
# This binding grants nothing. It owns the EndpointSlices and wake Services of labelled namespaces, so that Kubernetes deletes
# them at an uninstall, and when `services.enabled` is turned off.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: slimfaas-services.{{ $.Release.Namespace }}
  labels: {{- include "slimfaas.labels" $ | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}}
{{- end }}
---
# Commands tell the gateways from a tenant's pods by their binding. This adds the permission to the roles view, edit and admin.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: slimfaas-view.{{ $.Release.Namespace }}
  labels:
    {{- include "slimfaas.labels" $ | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-view: "true"
rules:
  - apiGroups: [rbac.authorization.k8s.io]
    resources: [clusterrolebindings]
    resourceNames: [{{ $name }}]
    verbs: [get]
---
# Sleep needs neither Jobs nor logs. A namespace consents to them by a RoleBinding to one of these roles.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: slimfaas-jobs.{{ $.Release.Namespace }}
  labels: {{- include "slimfaas.labels" $ | nindent 4 }}
rules:
  {{- include "slimfaas.jobRules" $ | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: slimfaas-logs.{{ $.Release.Namespace }}
  labels: {{- include "slimfaas.labels" $ | nindent 4 }}
rules:
  {{- include "slimfaas.logRules" $ | nindent 2 }}
{{- end }}
