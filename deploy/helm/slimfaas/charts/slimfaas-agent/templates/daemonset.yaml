apiVersion: apps/v1
kind: DaemonSet
# Agents find their DaemonSet and ServiceAccount by this name.
metadata:
  {{- include "slimfaas-agent.metadata" . | nindent 2 }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: slimfaas-agent}
  updateStrategy:
    type: {{ .Values.updateStrategy.type }}
    {{- if eq .Values.updateStrategy.type "RollingUpdate" }}
    # Pinned eBPF programs stay active while an agent is replaced.
    rollingUpdate: {{- toYaml .Values.updateStrategy.rollingUpdate | nindent 6 }}
    {{- end }}
  template:
    metadata:
      {{- include "slimfaas-agent.podMetadata" (list . "slimfaas-agent") | nindent 6 }}
    spec:
      serviceAccountName: slimfaas-agent
      automountServiceAccountToken: true
      enableServiceLinks: false
      priorityClassName: {{ .Values.priorityClassName | quote }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ . | quote }}
        {{- end }}
      {{- end }}
      securityContext:
        seccompProfile: {type: RuntimeDefault}
        {{- with .Values.seLinuxOptions }}
        seLinuxOptions: {{- toYaml . | nindent 10 }}
        {{- end }}
      # Lets the agent see how long the threads of a pod wait for a CPU, so that a starved job does not look idle.
      hostPID: true
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- $tolerations := .Values.tolerations | default list }}
      {{- with .Values.startupTaint }}
      {{- $tolerations = append $tolerations (dict "key" . "operator" "Exists") }}
      {{- end }}
      {{- with $tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: agent
          image: {{ include "slimfaas-agent.image" . | quote }}
          {{- with .Values.image.pullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
          command: [slimfaas-agent, run]
          ports:
            - {name: status, containerPort: 3263}
          env:
            {{- if .Values.freezing.enabled }}
            - {name: SLIMFAAS_WATCHDOG, value: /run/slimfaas}
            - {name: SLIMFAAS_FREEZE_QUIET_SECONDS, value: {{ .Values.freezing.quietSeconds | toJson | quote }}}
            - {name: SLIMFAAS_PAGE_OUT_SECONDS, value: {{ .Values.freezing.pageOutSeconds | toJson | quote }}}
            {{- end }}
            - name: SLIMFAAS_NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: SLIMFAAS_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # Callers that may scrape the metrics of guarded pods.
            - {name: SLIMFAAS_MONITORING_CALLERS, value: {{ join "," .Values.monitoring.callers | quote }}}
            - {name: SLIMFAAS_HOLD_SECONDS, value: {{ .Values.holdSeconds | int64 | quote }}}
            {{- with .Values.startupTaint }}
            - {name: SLIMFAAS_STARTUP_TAINT, value: {{ . | quote }}}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          readinessProbe:
            httpGet: {path: /ready, port: status}
            periodSeconds: 5
          # On a busy node, the kernel's verification of the eBPF programs can outlast the liveness probe.
          startupProbe:
            httpGet: {path: /health, port: status}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 600
          livenessProbe:
            httpGet: {path: /health, port: status}
            periodSeconds: 10
            timeoutSeconds: 5
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            # Runs as root: other users would need ambient capabilities, which Kubernetes cannot grant.
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [BPF, PERFMON, NET_ADMIN]}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: cgroup, mountPath: /host/cgroup, readOnly: {{ not .Values.freezing.enabled }}, mountPropagation: HostToContainer}
            {{- if .Values.freezing.enabled }}
            - {name: watchdog, mountPath: /run/slimfaas}
            {{- end }}
            # Not below /sys/fs, where container runtimes' AppArmor profiles deny writes.
            - {name: bpf, mountPath: /host/bpf, mountPropagation: HostToContainer}
        {{- if .Values.freezing.enabled }}
        # Thaws all pods if the agent fails.
        - name: watchdog
          image: {{ include "slimfaas-agent.image" . | quote }}
          {{- with .Values.image.pullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
          command: [slimfaas-agent, watchdog]
          env:
            - {name: SLIMFAAS_WATCHDOG, value: /run/slimfaas}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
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
        {{- if .Values.freezing.enabled }}
        - name: watchdog
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        {{- end }}
        - name: cgroup
          hostPath: {path: /sys/fs/cgroup, type: Directory}
        # Without a bpffs there, enforcement ends with the agent.
        - name: bpf
          hostPath: {path: /sys/fs/bpf, type: Directory}
