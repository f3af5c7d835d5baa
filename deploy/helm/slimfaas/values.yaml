# What the chart installs with these values is deploy/kustomize/base. README.md explains each value; values.schema.json
# refuses what is misspelt.

# 1, or at least 3 where the gateway must survive the loss of a node; null: an autoscaler sets them.
replicas: 1

image:
  repository: slimfaas
  # Empty: the chart's appVersion.
  tag: ""
  # Empty: what Kubernetes does by itself.
  pullPolicy: ""
  # Names of Secrets.
  pullSecrets: []

# Further namespaces whose functions are served, as /function/{name}.{namespace}/…. They must exist.
namespaces: []

service:
  # ClusterIP, NodePort or LoadBalancer.
  type: ClusterIP
  # With NodePort or LoadBalancer; null: Kubernetes chooses. The original's is 30021.
  nodePort: null
  annotations: {}

ingress:
  enabled: false
  # Empty: the cluster's default class.
  className: ""
  annotations: {}
  host: slimfaas.example.com
  # Name of a Secret with a certificate; empty: no TLS.
  tlsSecret: ""
  # What clients use. /metrics, /health and /ready stay inside.
  paths:
    - {path: /function, pathType: Prefix}
    - {path: /async-function, pathType: Prefix}
    - {path: /wake-function, pathType: Prefix}
    - {path: /wake-functions, pathType: Exact}
    - {path: /status-function, pathType: Prefix}
    - {path: /status-functions, pathType: Exact}

persistence:
  # Kubernetes does not change this in a StatefulSet that exists: docs/kubernetes.md says how to.
  enabled: false
  size: 2Gi
  # Empty: the cluster's default class.
  storageClass: ""
  # Of the claims, when the release is removed or scaled down: Retain or Delete.
  whenDeleted: Retain
  whenScaled: Retain

peerKey:
  # A Secret with an entry `key` of at least 32 characters. Empty: the gateways make and share `slimfaas-peer`. With one,
  # they need no right to Secrets.
  existingSecret: ""

# The node agent, on every node: callers are proven by the kernel, and private functions guarded (docs/identity.md). One
# release of a cluster has it.
agent:
  enabled: false
  image:
    repository: slimfaas-agent
    # Empty: the chart's appVersion. How it is pulled is said above.
    tag: ""
  # A Secret with the entries `salt` and `current`, of 32 hexadecimal digits each. Empty: `slimfaas-identity`, made once
  # and kept by upgrades, with all its entries. Name one where manifests are rendered away from the cluster.
  existingSecret: ""
  # Freeze pods that are not in use, if their annotations ask for it (docs/freezing.md). The agent may then write to the node's
  # cgroups and sees its processes.
  freezing:
    enabled: false
    # Seconds for which nothing arrives for a pod before it is frozen, and before its memory is paged out.
    quietSeconds: 90
    pageOutSeconds: 600
  resources:
    requests: {cpu: 10m, memory: 32Mi}
    limits: {memory: 128Mi}

# The Kafka connector: records of topics call functions (docs/kafka.md).
kafka:
  enabled: false
  # More than one share the partitions.
  replicas: 1
  image:
    repository: slimfaas-kafka
    # Empty: the chart's appVersion.
    tag: ""
  # Options of docs/kafka.md, as entries of a container's `env`. Those in the ConfigMap and the Secret `slimfaas-kafka`
  # count too, if these exist.
  extraEnv: []
  resources:
    requests: {cpu: 50m, memory: 64Mi}
    limits: {memory: 256Mi}

# Options of docs/configuration.md, as entries of a container's `env`.
extraEnv: []

resources:
  requests: {cpu: 100m, memory: 76Mi}
  limits: {memory: 256Mi}

# Longer than the drain's delay (5 seconds) and timeout (30), the hand-over of large bodies of queued requests (15), and the
# end of the store (up to 10) together.
terminationGracePeriodSeconds: 75

disruptionBudget:
  enabled: true
  maxUnavailable: 1

spread:
  # Over nodes: ScheduleAnyway (try to) or DoNotSchedule (insist).
  nodes: ScheduleAnyway
  # Over zones; empty: do not look at zones.
  zones: ""

serviceAccount:
  annotations: {}

# For the Prometheus operator, whose resource kinds must be there: scraping, alerts, and a Grafana dashboard.
monitoring:
  enabled: false
  # Those that your Prometheus selects.
  labels: {}

podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
