{{- if .Values.disruptionBudget.enabled }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "slimfaas.metadata" $ | nindent 2 }}
spec:
  maxUnavailable: 1
  # An unready pod serves no traffic and must not block a drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "slimfaas.selector" $ | nindent 6 }}
{{- end }}
