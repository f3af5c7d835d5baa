{{- if .Values.releaseRequests.enabled }}
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: slimfaas-resize
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "slimfaas.labels" . | nindent 4 }}
rules:
  {{- include "slimfaas.resizeRules" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: slimfaas-resize
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "slimfaas.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: slimfaas-resize}
subjects:
  - {kind: ServiceAccount, name: slimfaas, namespace: {{ .Release.Namespace | quote }}}
{{- end }}
