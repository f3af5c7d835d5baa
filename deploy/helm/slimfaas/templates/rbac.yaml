apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "slimfaas.metadata" . | nindent 2 }}
    {{- if not .Values.ignoreAgent }}
    # Node agents treat the pods of this ServiceAccount as gateways, in the namespaces where it may scale workloads.
    slimfaas.io/gateway: "true"
    {{- end }}
  {{- if or .Values.clusterWide (include "slimfaas.runsHooks" .) }}
  annotations:
    {{- with include "slimfaas.namespaceLabel" . }}
    # Node agents guard the pods of the namespaces with this label.
    slimfaas.io/namespace-label: {{ . | quote }}
    {{- end }}
    {{- if include "slimfaas.runsHooks" . }}
    # Before the hook in restore.yaml.
    argocd.argoproj.io/sync-wave: "-3"
    {{- end }}
  {{- end }}
# Pods must opt in to the token, as the gateway's pods do.
automountServiceAccountToken: false
---
# Minimal permissions of the gateway.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "slimfaas.metadata" . | nindent 2 }}
rules:
  {{- include "slimfaas.rules" . | nindent 2 }}
  {{- include "slimfaas.jobRules" . | nindent 2 }}
  # A restore marks the gateways, so that they put nothing to sleep. This subresource gives no access to the spec.
  - apiGroups: [apps]
    resources: [statefulsets/status]
    resourceNames: [slimfaas]
    verbs: [patch]
  # The Pod Security level, for configured jobs. A Role grants this only for its own namespace.
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [get]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [slimfaas, slimfaas-store]
    verbs: [get, update]
  # The data of `slimfaas report`.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [slimfaas-report]
    verbs: [get, create, patch]
  {{- $secrets := list }}
  {{- if not .Values.peerKey.existingSecret }}
  {{- $secrets = append $secrets "slimfaas-peer" }}
  {{- end }}
  {{- if not .Values.adminToken.existingSecret }}
  {{- $secrets = append $secrets "slimfaas-admin" }}
  {{- end }}
  {{- with $secrets }}
  # The first gateway creates the peer key and the admin token. RBAC cannot restrict `create` by resource name, but it
  # gives no read access to other Secrets, and grants less than creating Jobs does.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ join ", " . }}]
    verbs: [get]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "slimfaas.metadata" . | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: slimfaas}
subjects:
  - {kind: ServiceAccount, name: slimfaas, namespace: {{ .Release.Namespace | quote }}}
