apiVersion: v1
kind: ServiceAccount
metadata: {name: slimfaas-agent, namespace: default}
automountServiceAccountToken: false
---
# The agent maps the pods on its node to workloads, in all namespaces. RBAC cannot restrict access to one node; the
# agent requests only its own node's pods.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: slimfaas-agent}
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: slimfaas-agent}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: slimfaas-agent}
subjects:
  - {kind: ServiceAccount, name: slimfaas-agent, namespace: default}
---
apiVersion: apps/v1
kind: DaemonSet
# The gateway knows its agents by this name.
metadata: {name: slimfaas-agent, namespace: default}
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
      securityContext:
        seccompProfile: {type: RuntimeDefault}
      # Runs on every node: pods on a node without an agent count as external.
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
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 128Mi}
          volumeMounts:
            - {name: cgroup, mountPath: /host/cgroup, readOnly: true, mountPropagation: HostToContainer}
            # Not below /sys/fs, where container runtimes' AppArmor profiles deny writes.
            - {name: bpf, mountPath: /host/bpf, mountPropagation: HostToContainer}
            - {name: identity, mountPath: /etc/slimfaas/identity, readOnly: true}
            - {name: peer-key, mountPath: /etc/slimfaas/peer, readOnly: true}
      volumes:
        - name: cgroup
          hostPath: {path: /sys/fs/cgroup, type: Directory}
        # Without a bpffs there, enforcement ends with the agent.
        - name: bpf
          hostPath: {path: /sys/fs/bpf, type: Directory}
        - name: identity
          secret: {secretName: slimfaas-identity}
        # The gateways create this Secret.
        - name: peer-key
          secret: {secretName: slimfaas-peer}
