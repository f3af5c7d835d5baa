{{- with .Values.ingress }}
{{- if .enabled }}
{{- $functionHosts := include "slimfaas.ingressFunctionHosts" $ | fromJsonArray }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  {{- include "slimfaas.metadata" $ | nindent 2 }}
  annotations:
    # The gateway streams and has limits of its own; ingress-nginx would buffer, cut at 1 MB and give up after a minute.
    {{- $streaming := dict
        "nginx.ingress.kubernetes.io/proxy-body-size" "0"
        "nginx.ingress.kubernetes.io/proxy-buffering" "off"
        "nginx.ingress.kubernetes.io/proxy-request-buffering" "off"
        "nginx.ingress.kubernetes.io/proxy-read-timeout" "3600"
        "nginx.ingress.kubernetes.io/proxy-send-timeout" "3600" }}
    {{- toYaml (merge (deepCopy .annotations) $streaming) | nindent 4 }}
spec:
  {{- with .className }}
  ingressClassName: {{ . | quote }}
  {{- end }}
  {{- with .tlsSecret }}
  tls:
    - hosts: {{ prepend $functionHosts $.Values.ingress.host | toJson }}
      secretName: {{ . | quote }}
  {{- end }}
  rules:
    - host: {{ .host | quote }}
      http:
        paths:
          {{- range .paths }}
          - path: {{ .path | quote }}
            pathType: {{ .pathType }}
            backend: {service: {name: slimfaas, port: {name: http}}}
          {{- end }}
    {{- range $functionHosts }}
    - host: {{ . | quote }}
      http:
        paths:
          - {path: /, pathType: Prefix, backend: {service: {name: slimfaas, port: {name: http}}}}
    {{- end }}
{{- end }}
{{- end }}
