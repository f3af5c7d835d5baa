{{/* Selector labels of the gateway. There is one gateway in a namespace, so they omit the release name. */}}
{{- define "slimfaas.selector" -}}
app.kubernetes.io/name: slimfaas
{{- end }}

{{- define "slimfaas.metadata" -}}
name: slimfaas
namespace: {{ .Release.Namespace | quote }}
labels: {{- include "slimfaas.labels" . | nindent 2 }}
{{- end }}

{{- define "slimfaas.labels" -}}
{{ include "slimfaas.selector" . }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* RBAC rules of the gateway in every namespace that it serves. */}}
{{- define "slimfaas.rules" -}}
- apiGroups: [apps]
  resources: [deployments, statefulsets]
  verbs: [list, watch]
- apiGroups: [apps]
  resources: [deployments/scale, statefulsets/scale]
  verbs: [patch]
- apiGroups: [""]
  resources: [pods, services]
  verbs: [list, watch]
- apiGroups: [autoscaling]
  resources: [horizontalpodautoscalers]
  verbs: [list, watch]
- apiGroups: [batch]
  resources: [cronjobs]
  verbs: [list, watch]
- apiGroups: [batch]
  resources: [jobs]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [""]
  resources: [pods/log]
  verbs: [get]
- apiGroups: [""]
  resources: [events]
  verbs: [list, watch]
- apiGroups: [events.k8s.io]
  resources: [events]
  verbs: [create, patch]
{{- end }}

{{- define "slimfaas.kafkaMetadata" -}}
name: slimfaas-kafka
namespace: {{ .Release.Namespace | quote }}
labels: {{- include "slimfaas.labels" . | nindent 2 }}
{{- end }}

{{/* Fields of a pod's securityContext. Takes a list of the root context and the names of the ids that the pod needs. */}}
{{- define "slimfaas.podSecurityContext" -}}
{{- $root := first . -}}
runAsNonRoot: true
{{- range $name := rest . }}
{{- $id := index ($root.Values.podSecurityContext | default dict) $name }}
{{- if eq (toString $id) "auto" }}
{{- if not ($root.Capabilities.APIVersions.Has "security.openshift.io/v1") }}
{{ $name }}: 65532
{{- end }}
{{- else if not (kindIs "invalid" $id) }}
{{ $name }}: {{ int64 $id }}
{{- end }}
{{- end }}
seccompProfile: {type: RuntimeDefault}
{{- end }}
