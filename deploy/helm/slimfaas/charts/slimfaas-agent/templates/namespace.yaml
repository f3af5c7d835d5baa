{{- with .Values.namespace }}
{{- if eq . $.Release.Namespace }}
{{- fail (printf "the namespace %s is for the agents alone, whose keys any pod there could read: install the release in another" .) }}
{{- end }}
{{- if or (eq . "default") (hasPrefix "kube-" .) }}
{{- fail (printf "an uninstall would delete the agents' namespace %s: choose a new one" .) }}
{{- end }}
apiVersion: v1
kind: Namespace
metadata:
  name: {{ . | quote }}
  labels:
    {{- include "slimfaas-agent.labels" $ | nindent 4 }}
    # Agents need capabilities and hostPath volumes. Run nothing else here: any pod could mount their keys.
    pod-security.kubernetes.io/enforce: privileged
    # Keeps the gateway and its Jobs out, even if the Namespace gets SlimFaas/Group.
    slimfaas.io/served-by: none
{{- with $.Values.priorityClassName }}
---
# GKE admits the system's priority classes outside kube-system only under a quota.
apiVersion: v1
kind: ResourceQuota
metadata:
  {{- include "slimfaas-agent.metadata" $ | nindent 2 }}
spec:
  hard: {pods: 1M}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [{{ . | quote }}]}
{{- end }}
{{- end }}
