apiVersion: apps/v1
kind: DaemonSet
# Agents find their DaemonSet and ServiceAccount by this name.
metadata: {name: slimfaas-agent}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: slimfaas-agent}
  updateStrategy:
    type: RollingUpdate
    # Pinned eBPF programs stay active while an agent is replaced.
    rollingUpdate: {maxUnavailable: 1}
  template:
    metadata:
      # A mesh's proxy would hide the agents' identity.
      labels: {app.kubernetes.io/name: slimfaas-agent, sidecar.istio.io/inject: "false", istio.io/dataplane-mode: none}
      annotations: {linkerd.io/inject: disabled}
    spec:
      serviceAccountName: slimfaas-agent
      automountServiceAccountToken: true
      enableServiceLinks: false
      priorityClassName: system-node-critical
      securityContext:
        seccompProfile: {type: RuntimeDefault}
        # The default type of containers may not use eBPF. Nodes without SELinux ignore this.
        seLinuxOptions: {type: spc_t, level: s0}
      # Runs on every Linux node: pods on a node without an agent are not guarded, and cannot pass guards.
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      containers:
        - name: agent
          image: slimfaas-agent:0.1.0
          command: [slimfaas-agent, run]
          ports:
            - {name: status, containerPort: 3263}
          env:
            - name: SLIMFAAS_NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: SLIMFAAS_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # Callers that may scrape the metrics of guarded pods.
            - {name: SLIMFAAS_MONITORING_CALLERS, value: "monitoring/*"}
            # Seconds for which a new pod stays closed while no agent classifies it (docs/operations/security.md).
            - {name: SLIMFAAS_HOLD_SECONDS, value: "10"}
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
          securityContext:
            # Runs as root: other users would need ambient capabilities, which Kubernetes cannot grant.
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [BPF, PERFMON, NET_ADMIN]}
          resources:
            requests: {cpu: 100m, memory: 32Mi}
            limits: {memory: 256Mi}
          volumeMounts:
            - {name: cgroup, mountPath: /host/cgroup, readOnly: true, mountPropagation: HostToContainer}
            # Not below /sys/fs, where container runtimes' AppArmor profiles deny writes.
            - {name: bpf, mountPath: /host/bpf, mountPropagation: HostToContainer}
      volumes:
        - name: cgroup
          hostPath: {path: /sys/fs/cgroup, type: Directory}
        # Without a bpffs there, enforcement ends with the agent.
        - name: bpf
          hostPath: {path: /sys/fs/bpf, type: Directory}
