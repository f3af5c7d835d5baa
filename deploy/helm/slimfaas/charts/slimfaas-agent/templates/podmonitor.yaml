{{- if .Values.monitoring.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: slimfaas-agent
  namespace: {{ include "slimfaas-agent.namespace" . }}
  labels:
    {{- merge (dict) .Values.monitoring.labels (include "slimfaas-agent.labels" . | fromYaml) | toYaml | nindent 4 }}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: slimfaas-agent}}
  podMetricsEndpoints:
    - {port: status, path: /metrics}
{{- end }}
