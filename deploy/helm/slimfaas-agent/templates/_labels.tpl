{{/* Names omit the release, so that Helm rejects a second one: a node can run only one agent. */}}
{{- define "slimfaas-agent.metadata" -}}
name: slimfaas-agent
namespace: {{ .Release.Namespace | quote }}
labels: {{- include "slimfaas-agent.labels" . | nindent 2 }}
{{- end }}

{{- define "slimfaas-agent.labels" -}}
app.kubernetes.io/name: slimfaas-agent
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}
