# README.md explains each value; values.schema.json rejects unknown ones.

# A namespace for the agents, which the chart creates and deletes. Empty: that of the release.
namespace: ""

image:
  repository: slimfaas-agent
  # Empty: the chart's appVersion. To pin the image, append its digest, as in 0.1.0@sha256:….
  tag: ""
  # Empty: the Kubernetes default.
  pullPolicy: ""
  # Names of Secrets.
  pullSecrets: []

# Freezes idle pods whose annotations ask for it (docs/guides/freezing.md). The agent may then write to the node's cgroups.
freezing:
  enabled: false
  # Idle seconds before a pod is frozen, and before its memory is paged out.
  quietSeconds: 90
  pageOutSeconds: 600

monitoring:
  # Callers that may scrape the metrics of guarded pods, each as `namespace/workload` or `namespace/*`.
  callers: [monitoring/*]
  # A PodMonitor for the agents' own metrics. Needs the Prometheus operator.
  enabled: false
  # Labels that your Prometheus selects.
  labels: {}

# Seconds for which a new pod, of any application, stays closed while no agent classifies it. A large value keeps new
# private pods closed during an outage of their node's agent, and cuts off all other new pods of that node too
# (docs/operations/security.md#new-pods-on-a-node-without-a-working-agent).
holdSeconds: 10

# The key of a taint that your new nodes have, such as slimfaas.io/agent-not-ready. An agent removes it once it guards its node
# (docs/operations/security.md#new-and-rebooted-nodes). Empty: agents have no access to Node objects.
startupTaint: ""

# Options of `slimfaas-agent run --help`, as entries of a container's `env`.
extraEnv: []

resources:
  requests: {cpu: 100m, memory: 32Mi}
  limits: {memory: 256Mi}

priorityClassName: system-node-critical

# By default an agent runs on every Linux node. Pods on a node without one are not guarded, and cannot pass guards.
nodeSelector: {kubernetes.io/os: linux}
affinity: {}
tolerations: [{operator: Exists}]

updateStrategy:
  type: RollingUpdate
  rollingUpdate: {maxUnavailable: 1}

podAnnotations: {}
podLabels: {}

# The default type of containers may not use eBPF. Nodes without SELinux ignore this.
seLinuxOptions: {type: spc_t, level: s0}
