{{- if .Values.agent.enabled }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "slimfaas.agentMetadata" . | nindent 2 }}
automountServiceAccountToken: false
---
# The agent maps the pods on its node to workloads, in all namespaces. RBAC cannot restrict access to one node; the
# agent requests only its own node's pods.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: slimfaas-agent
  labels: {{- include "slimfaas.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: slimfaas-agent
  labels: {{- include "slimfaas.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: slimfaas-agent}
subjects:
  - {kind: ServiceAccount, name: slimfaas-agent, namespace: {{ .Release.Namespace | quote }}}
---
apiVersion: apps/v1
kind: DaemonSet
# The gateway knows its agents by this name.
metadata:
  {{- include "slimfaas.agentMetadata" . | nindent 2 }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/component: agent}
  updateStrategy:
    # Pinned eBPF programs stay active while an agent is replaced.
    rollingUpdate: {maxUnavailable: 1}
  template:
    metadata:
      labels: {app.kubernetes.io/component: agent}
    spec:
      serviceAccountName: slimfaas-agent
      automountServiceAccountToken: true
      enableServiceLinks: false
      priorityClassName: system-node-critical
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ . | quote }}
        {{- end }}
      {{- end }}
      securityContext:
        seccompProfile: {type: RuntimeDefault}
      {{- if .Values.agent.freezing.enabled }}
      # Lets the agent see open connections to a pod, and pending signals of frozen processes.
      hostPID: true
      {{- end }}
      # Runs on every node: pods on a node without an agent count as external.
      tolerations: [{operator: Exists}]
      containers:
        - name: agent
          image: {{ printf "%s:%s" .Values.agent.image.repository (.Values.agent.image.tag | default .Chart.AppVersion) | quote }}
          {{- with .Values.image.pullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
          command: [slimfaas-agent, run]
          ports:
            - {name: status, containerPort: 3263}
          env:
            {{- if .Values.agent.freezing.enabled }}
            - {name: SLIMFAAS_WATCHDOG, value: /run/slimfaas}
            - {name: SLIMFAAS_FREEZE_QUIET_SECONDS, value: {{ .Values.agent.freezing.quietSeconds | quote }}}
            - {name: SLIMFAAS_PAGE_OUT_SECONDS, value: {{ .Values.agent.freezing.pageOutSeconds | quote }}}
            {{- end }}
            - name: SLIMFAAS_NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          readinessProbe:
            httpGet: {path: /ready, port: status}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /health, port: status}
            periodSeconds: 10
            timeoutSeconds: 5
          securityContext:
            # Runs as root: other users would need ambient capabilities, which Kubernetes cannot grant.
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [BPF, PERFMON, NET_ADMIN]}
          resources: {{- toYaml .Values.agent.resources | nindent 12 }}
          volumeMounts:
            - {name: cgroup, mountPath: /host/cgroup, readOnly: {{ not .Values.agent.freezing.enabled }}, mountPropagation: HostToContainer}
            {{- if .Values.agent.freezing.enabled }}
            - {name: watchdog, mountPath: /run/slimfaas}
            {{- end }}
            # Not below /sys/fs, where container runtimes' AppArmor profiles deny writes.
            - {name: bpf, mountPath: /host/bpf, mountPropagation: HostToContainer}
            - {name: identity, mountPath: /etc/slimfaas/identity, readOnly: true}
            - {name: peer-key, mountPath: /etc/slimfaas/peer, readOnly: true}
        {{- if .Values.agent.freezing.enabled }}
        # Thaws all pods if the agent fails.
        - name: watchdog
          image: {{ printf "%s:%s" .Values.agent.image.repository (.Values.agent.image.tag | default .Chart.AppVersion) | quote }}
          {{- with .Values.image.pullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
          command: [slimfaas-agent, watchdog]
          env:
            - {name: SLIMFAAS_WATCHDOG, value: /run/slimfaas}
          securityContext:
            # The owner of the cgroups' files.
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 5m, memory: 8Mi}
            limits: {memory: 32Mi}
          volumeMounts:
            - {name: cgroup, mountPath: /host/cgroup, mountPropagation: HostToContainer}
            - {name: watchdog, mountPath: /run/slimfaas}
        {{- end }}
      volumes:
        {{- if .Values.agent.freezing.enabled }}
        - name: watchdog
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        {{- end }}
        - name: cgroup
          hostPath: {path: /sys/fs/cgroup, type: Directory}
        # Without a bpffs there, enforcement ends with the agent.
        - name: bpf
          hostPath: {path: /sys/fs/bpf, type: Directory}
        - name: identity
          secret: {secretName: {{ include "slimfaas.identitySecret" . }}}
        # The gateways create this Secret, unless the values name another.
        - name: peer-key
          secret: {secretName: {{ include "slimfaas.peerSecret" . }}}
{{- if not .Values.agent.existingSecret }}
{{- $found := lookup "v1" "Secret" .Release.Namespace "slimfaas-identity" }}
---
apiVersion: v1
kind: Secret
metadata:
  name: slimfaas-identity
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "slimfaas.labels" . | nindent 4 }}
type: Opaque
# Generated once and kept by upgrades: a new salt would invalidate all identities, and key rotation adds entries.
{{- with $found.data }}
data: {{- toYaml . | nindent 2 }}
{{- else }}
data:
  salt: {{ randAlphaNum 64 | sha256sum | trunc 32 | b64enc | quote }}
  current: {{ randAlphaNum 64 | sha256sum | trunc 32 | b64enc | quote }}
{{- end }}
{{- end }}
{{- end }}
