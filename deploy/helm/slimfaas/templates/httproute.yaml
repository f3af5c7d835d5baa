{{- with .Values.httpRoute }}
{{- if .enabled }}
{{- if not .parentRefs }}
{{- fail "httpRoute.enabled needs httpRoute.parentRefs: name the Gateway, as in [{name: public, namespace: gateways}]" }}
{{- end }}
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  {{- include "slimfaas.metadata" $ | nindent 2 }}
spec:
  parentRefs: {{- toYaml .parentRefs | nindent 4 }}
  hostnames: [{{ .host | quote }}]
  rules:
    - matches:
        {{- range $.Values.ingress.paths }}
        - path: {type: {{ ternary "Exact" "PathPrefix" (eq .pathType "Exact") }}, value: {{ .path | quote }}}
        {{- end }}
      backendRefs: [{name: slimfaas, port: 5000}]
      # The gateway has timeouts of its own; Envoy's default of 15 seconds would end cold starts and streams.
      timeouts: {request: 0s}
{{- if $.Values.functionDomains }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: slimfaas-functions
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "slimfaas.labels" $ | nindent 4 }}
spec:
  parentRefs: {{- toYaml .parentRefs | nindent 4 }}
  hostnames:
    {{- range $.Values.functionDomains }}
    - {{ printf "*.%s" . | quote }}
    {{- end }}
    {{- range $.Values.functionHosts }}
    - {{ . | quote }}
    {{- end }}
  rules:
    - backendRefs: [{name: slimfaas, port: 5000}]
      timeouts: {request: 0s}
{{- end }}
{{- end }}
{{- end }}
