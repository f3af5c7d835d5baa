{{- define "slimfaas-agent.namespace" -}}
{{ .Values.namespace | default .Release.Namespace | quote }}
{{- end }}

{{/* Names omit the release, so that Helm rejects a second one: a node can run only one agent. */}}
{{- define "slimfaas-agent.metadata" -}}
name: slimfaas-agent
namespace: {{ include "slimfaas-agent.namespace" . }}
labels: {{- include "slimfaas-agent.labels" . | nindent 2 }}
{{- end }}

{{- define "slimfaas-agent.labels" -}}
app.kubernetes.io/name: slimfaas-agent
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "slimfaas-agent-%s" .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The metadata of a pod, from the chart's context and the pod's name. A mesh's proxy would hide the agents' identity. */}}
{{- define "slimfaas-agent.podMetadata" -}}
{{- $values := (first .).Values -}}
{{- $labels := dict "app.kubernetes.io/name" (last .) "sidecar.istio.io/inject" "false" "istio.io/dataplane-mode" "none" -}}
labels: {{- merge $labels ($values.podLabels | default dict) | toYaml | nindent 2 }}
annotations: {{- merge (dict "linkerd.io/inject" "disabled") ($values.podAnnotations | default dict) | toYaml | nindent 2 }}
{{- end }}

{{/* The metadata of an object of the uninstall hook. After a failure it stays, for the Job's log. */}}
{{- define "slimfaas-agent.hookMetadata" -}}
name: slimfaas-agent-uninstall
namespace: {{ include "slimfaas-agent.namespace" . }}
labels: {{- include "slimfaas-agent.labels" . | nindent 2 }}
annotations:
  helm.sh/hook: pre-delete
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

{{- define "slimfaas-agent.image" -}}
{{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) }}
{{- end }}
