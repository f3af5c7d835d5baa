apiVersion: v1
kind: Service
metadata:
  {{- include "slimfaas.metadata" . | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- if ne .Values.service.type "ClusterIP" }}
  type: {{ .Values.service.type }}
  {{- end }}
  selector: {{- include "slimfaas.selector" . | nindent 4 }}
  ports:
    - name: http
      port: 5000
      targetPort: http
      {{- with .Values.service.nodePort }}
      {{- if eq $.Values.service.type "ClusterIP" }}
      {{- fail "service.nodePort needs service.type NodePort or LoadBalancer" }}
      {{- end }}
      nodePort: {{ int . }}
      {{- end }}
---
# The dashboard is for operators, so it stays ClusterIP regardless of the type of the Service above.
apiVersion: v1
kind: Service
metadata:
  name: slimfaas-dashboard
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "slimfaas.labels" . | nindent 4 }}
spec:
  selector: {{- include "slimfaas.selector" . | nindent 4 }}
  ports:
    - {name: dashboard, port: 5001, targetPort: dashboard}
---
# Headless Service for peer traffic, including pods that are not ready yet.
apiVersion: v1
kind: Service
metadata:
  name: slimfaas-peers
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "slimfaas.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "slimfaas.selector" . | nindent 4 }}
  ports:
    - {name: peer, port: 3262, targetPort: peer}
