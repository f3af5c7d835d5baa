{{- /* Only a plain `helm template` knows no kinds. Its output is applied by tools that would run the hook at once. */}}
{{- if .Capabilities.APIVersions.Has "batch/v1/Job" }}
# Removes the eBPF programs from all nodes, and fails the uninstallation unless each node confirms it.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "slimfaas-agent.hookMetadata" . | nindent 2 }}
    # After its permissions, and under Helm also after the gateway's hook.
    helm.sh/hook-weight: "1"
spec:
  backoffLimit: 0
  # Shorter than Helm's default timeout.
  activeDeadlineSeconds: 240
  template:
    metadata:
      {{- include "slimfaas-agent.podMetadata" (list . "slimfaas-agent-uninstall") | nindent 6 }}
    spec:
      restartPolicy: Never
      # The pods of tenants must not keep this one from being scheduled.
      priorityClassName: {{ .Values.priorityClassName | quote }}
      serviceAccountName: slimfaas-agent-uninstall
      automountServiceAccountToken: true
      enableServiceLinks: false
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ . | quote }}
        {{- end }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- /* A toleration without a key would let the Job be scheduled on a dead node. */}}
      {{- $tolerations := list }}
      {{- range .Values.tolerations }}
      {{- if .key }}
      {{- $tolerations = append $tolerations . }}
      {{- end }}
      {{- end }}
      {{- with $tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        {{- /* OpenShift assigns an id, and rejects others. */}}
        {{- if not (.Capabilities.APIVersions.Has "security.openshift.io/v1") }}
        runAsUser: 65532
        {{- end }}
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: uninstall
          image: {{ include "slimfaas-agent.image" . | quote }}
          {{- with .Values.image.pullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
          command: [slimfaas-agent, uninstall]
          env:
            - {name: SLIMFAAS_NAMESPACE, value: {{ include "slimfaas-agent.namespace" . }}}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources: {{- toYaml .Values.resources | nindent 12 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "slimfaas-agent.hookMetadata" . | nindent 2 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "slimfaas-agent.hookMetadata" . | nindent 2 }}
rules:
  - apiGroups: [apps]
    resources: [daemonsets]
    resourceNames: [slimfaas-agent]
    verbs: [list, patch]
  # The agents' pods show which nodes are not ready, or have not confirmed.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "slimfaas-agent.hookMetadata" . | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: slimfaas-agent-uninstall}
subjects:
  - {kind: ServiceAccount, name: slimfaas-agent-uninstall, namespace: {{ include "slimfaas-agent.namespace" . }}}
---
# The Nodes show which of them are new, or are being removed. This is no hook, since a failed one would stay in the cluster.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: slimfaas-agent-uninstall
  labels: {{- include "slimfaas-agent.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: slimfaas-agent-uninstall
  labels: {{- include "slimfaas-agent.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: slimfaas-agent-uninstall}
subjects:
  - {kind: ServiceAccount, name: slimfaas-agent-uninstall, namespace: {{ include "slimfaas-agent.namespace" . }}}
{{- end }}
