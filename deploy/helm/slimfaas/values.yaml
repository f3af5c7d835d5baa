# README.md explains each value; values.schema.json rejects unknown ones.

# true: any namespace can opt in, and an agent runs on each node. This needs Kubernetes 1.30 and a cluster administrator.
# false: the gateway serves its own namespace, without cluster-wide permissions or agents.
clusterWide: true

# The values of the node agents (charts/slimfaas-agent/values.yaml). Add `enabled: false` if the cluster has agents already.
agent:
  namespace: slimfaas-agents

# The number of gateways, or null if an autoscaler sets it. Three keep the store available while one is down. Without a store, two
# are enough.
replicas: 3

image:
  repository: slimfaas
  # Empty: the chart's appVersion. To pin the image, append its digest, as in 0.1.0@sha256:….
  tag: ""
  # Empty: the Kubernetes default.
  pullPolicy: ""
  # Names of Secrets.
  pullSecrets: []

# With `clusterWide`, the label by which namespaces join. The annotation SlimFaas/Group on a Namespace implies this default,
# so only a second installation needs another value (docs/operations/namespaces.md).
namespaceLabel: slimfaas.io/served-by=default

# Makes a group of each namespace that has all of `matchLabels`, without annotations (docs/guides/policy.md). System namespaces
# are never selected, and the label slimfaas.io/served-by=none opts one out. Needs `clusterWide`.
policy:
  enabled: false
  # Such as {environment: preview}. Only a dry run may leave this empty, which selects all namespaces.
  matchLabels: {}
  # Changes nothing, and `slimfaas report` shows what sleep would save. A Namespace's SlimFaas/DryRun overrides it.
  dryRun: false
  # Defaults for any other annotation of a Namespace, such as {SlimFaas/TimeoutSecondBeforeSetReplicasMin: 30m}.
  annotations: {}

# A namespace that leaves during sleep gets its replicas back, so the gateway may add replicas where nothing has opted in. These
# are the most that it may give a workload there (docs/operations/security.md#the-gateways-token). 0 forbids it.
restoreLimits:
  # For a workload at zero replicas.
  stopped: 100
  # For one that sleeps with frozen pods, or at its SlimFaas/ReplicasMin.
  running: 10

# Custom resources that can be functions or members, like Deployments (docs/reference/kubernetes.md#other-kinds-of-workloads):
#   - {group: argoproj.io, version: v1alpha1, kind: Rollout, resource: rollouts}
# An entry with `stop` lets the resource of an operator sleep with its group (docs/guides/operators.md).
workloadKinds: []
# The entries of operators.yaml to add: cloudnative-pg, keda. The gateway may then patch those resources.
operators: []

# Domains whose host names belong to functions, which are served at NAME.DOMAIN (docs/guides/web-applications.md). `ingress` and
# `httpRoute` route *.DOMAIN.
functionDomains: []
# Names in these domains that the wildcard does not cover, such as the domain itself.
functionHosts: []
# Further names of the gateway, which no function can take. The hosts of `ingress` and `httpRoute` are added.
allowedHosts: []

# HTML that replaces the built-in waiting page (docs/guides/web-applications.md#waiting-page).
waitingPageTemplate: ""

service:
  # ClusterIP, NodePort or LoadBalancer.
  type: ClusterIP
  # With NodePort or LoadBalancer; null: Kubernetes chooses. SlimFaas (.NET) uses 30021.
  nodePort: null
  annotations: {}

# With a ClusterIP Service, `ingress` and `httpRoute` set SlimFaas__TrustedProxies to the private networks, unless `extraEnv` sets it
# (docs/operations/kubernetes.md#behind-an-ingress).
ingress:
  enabled: false
  # The namespace of the ingress controller's pods, whose X-Forwarded-For the gateway then trusts. Required with `clusterWide`.
  controllerNamespace: ""
  # Empty: the cluster's default class.
  className: ""
  annotations: {}
  host: slimfaas.example.com
  # Name of a Secret with a certificate; empty: no TLS.
  tlsSecret: ""
  # Client routes only: /metrics, /health and /ready are not exposed. Events and jobs are reachable only if they are declared
  # public. With `clusterWide`, the status and wake routes cover only the gateway's namespace, and public functions that the caller
  # names.
  paths:
    - {path: /function, pathType: Prefix}
    - {path: /async-function, pathType: Prefix}
    - {path: /async-calls, pathType: Prefix}
    - {path: /publish-event, pathType: Prefix}
    - {path: /events, pathType: Exact}
    # Some controllers match a prefix by characters. Without the slash, they would also route /jobs/status, which lists private jobs.
    - {path: /job/, pathType: Prefix}
    - {path: /job-schedules, pathType: Prefix}
    - {path: /wake-function, pathType: Prefix}
    - {path: /wake-functions, pathType: Exact}
    - {path: /status-function, pathType: Prefix}
    - {path: /status-functions, pathType: Exact}

# Routes of the Gateway API, instead of an Ingress. They use `ingress.controllerNamespace` and `ingress.paths` too.
httpRoute:
  enabled: false
  # The Gateways to attach to, as in an HTTPRoute.
  parentRefs: []
  host: slimfaas.example.com

# The store, which queued calls, stored events, jobs and the API document need. Sleep does not. To change the storage of an
# installation, see docs/reference/kubernetes.md#change-the-storage.
persistence:
  # false: no store and no volumes, for a team that only wants sleep. The routes that need the store then answer 503.
  enabled: true
  # true: the store is in an emptyDir instead of a volume claim. Its queued calls are lost with the last pod.
  ephemeral: false
  size: 2Gi
  # Empty: the cluster's default class.
  storageClass: ""

peerKey:
  # A Secret with an entry `key` of at least 32 characters. Empty: the gateways create `slimfaas-peer`.
  existingSecret: ""

adminToken:
  # A Secret with an entry `token` of at least 32 characters. Empty: the gateways create `slimfaas-admin`.
  existingSecret: ""

# The gateway uses the node agents if the cluster has them. true: it does not, and they guard and freeze no pods for it.
ignoreAgent: false

# The Services of functions wake them (docs/guides/services.md). The gateway then writes EndpointSlices, which only a cluster
# administrator can allow. Each function with such Services takes one port of the range.
services:
  # auto: the value of `clusterWide`.
  enabled: auto
  ports: 20000-21999
  # Network policies that the gateway cannot read. Where one exists, a Namespace must name its callers in SlimFaas/RelayedCallers
  # before it sleeps when idle (docs/operations/security.md#policies-of-network-plugins).
  policyKinds:
    - {group: cilium.io, version: v2, kind: CiliumNetworkPolicy, resource: ciliumnetworkpolicies, scope: Namespaced}
    - {group: cilium.io, version: v2, kind: CiliumClusterwideNetworkPolicy, resource: ciliumclusterwidenetworkpolicies, scope: Cluster}
    - {group: crd.projectcalico.org, version: v1, kind: NetworkPolicy, resource: networkpolicies, scope: Namespaced}
    - {group: crd.projectcalico.org, version: v1, kind: GlobalNetworkPolicy, resource: globalnetworkpolicies, scope: Cluster}
    - {group: policy.networking.k8s.io, version: v1alpha1, kind: AdminNetworkPolicy, resource: adminnetworkpolicies, scope: Cluster}
    - {group: policy.networking.k8s.io, version: v1alpha1, kind: BaselineAdminNetworkPolicy, resource: baselineadminnetworkpolicies, scope: Cluster}
    - {group: policy.networking.k8s.io, version: v1alpha2, kind: ClusterNetworkPolicy, resource: clusternetworkpolicies, scope: Cluster}

# Frozen pods with SlimFaas/ReleaseRequests release this percentage of their CPU and memory requests (docs/guides/freezing.md).
# The gateway then resizes and evicts pods.
releaseRequests:
  enabled: false
  percent: 80

# The Kafka connector: records of topics call functions (docs/guides/kafka.md).
kafka:
  enabled: false
  # Replicas share the partitions.
  replicas: 1
  image:
    repository: slimfaas-kafka
    # Empty: the chart's appVersion.
    tag: ""
  # Options of docs/reference/kafka.md, as entries of a container's `env`. Those in the ConfigMap and the Secret `slimfaas-kafka`
  # count too, if these exist.
  extraEnv: []
  resources:
    requests: {cpu: 50m, memory: 64Mi}
    limits: {memory: 256Mi}

# Options of docs/reference/configuration.md, as entries of a container's `env`.
extraEnv: []

resources:
  requests: {cpu: 100m, memory: 76Mi}
  limits: {memory: 512Mi}

# A stopping gateway finishes its calls, so this must be a minute longer than the longest one. An idle gateway ends after about
# 20 seconds (docs/operations/upgrade.md#stopping-a-gateway).
terminationGracePeriodSeconds: 300

# Lets only one gateway be evicted at a time.
disruptionBudget:
  enabled: true

spread:
  # Topology spread across nodes: ScheduleAnyway (preferred), or DoNotSchedule, with which Karpenter keeps a node for each gateway.
  nodes: ScheduleAnyway
  # Topology spread across zones; empty disables it.
  zones: ""

# User and group ids of the gateway and the Kafka connector: a number, or null to omit the id. auto: 65532, but omitted on
# OpenShift, which assigns ids.
podSecurityContext:
  runAsUser: auto
  runAsGroup: auto
  fsGroup: auto
  # As in a pod. Empty: the container runtime chooses the label.
  seLinuxOptions: {}

# For the Prometheus operator, whose resource kinds must be there: scraping, alerts, and a Grafana dashboard. With `clusterWide`
# or `kafka.enabled`, a Prometheus outside the namespace `monitoring` must be listed in `agent.monitoring.callers`.
monitoring:
  enabled: false
  # Labels that your Prometheus selects.
  labels: {}
  # Adds early warnings, and alerts about single features such as Kafka and jobs (docs/operations/telemetry.md).
  optionalAlerts: false

# For all pods of the chart. They opt out of Linkerd and Istio, unless these values say otherwise (docs/operations/platforms.md).
# The hooks get no podAnnotations, since an injected sidecar would keep them from ending.
podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
# Pod affinity and anti-affinity apply only to the gateways.
affinity: {}
# Replaces `spread`, and applies to the Kafka connector too. A constraint without a labelSelector selects its own pods.
topologySpreadConstraints: []
# Empty: with `clusterWide` or `releaseRequests`, the chart creates a class for the gateways.
priorityClassName: ""
