{{- /* The files are no templates, so that a Prometheus without the operator can load them too. */}}
{{- with .Values.monitoring }}
{{- if .enabled }}
{{- $labels := merge (dict) .labels (include "slimfaas.labels" $ | fromYaml) }}
{{- $files := list "servicemonitor" "alerts" }}
{{- if .optionalAlerts }}
{{- $files = append $files "optional/alerts" }}
{{- end }}
{{- range $files }}
{{- $object := $.Files.Get (printf "monitoring/%s.yaml" .) | fromYaml }}
{{- $metadata := dict "name" $object.metadata.name "namespace" $.Release.Namespace "labels" $labels }}
---
{{ set $object "metadata" $metadata | toYaml }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: slimfaas-grafana
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- toYaml $labels | nindent 4 }}
    # Grafana's sidecar looks for this label.
    grafana_dashboard: "1"
data:
  {{- ($.Files.Glob "monitoring/dashboard.json").AsConfig | nindent 2 }}
{{- end }}
{{- end }}
