{{- if include "slimfaas.wakesByServices" . }}
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: slimfaas-services
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "slimfaas.labels" . | nindent 4 }}
rules:
  {{- include "slimfaas.serviceRules" . | nindent 2 }}
  # The RoleBinding owns the EndpointSlices, so that they are deleted with it.
  - apiGroups: [rbac.authorization.k8s.io]
    resources: [rolebindings]
    resourceNames: [slimfaas-services]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: slimfaas-services
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "slimfaas.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: slimfaas-services}
subjects:
  - {kind: ServiceAccount, name: slimfaas, namespace: {{ .Release.Namespace | quote }}}
{{- end }}
