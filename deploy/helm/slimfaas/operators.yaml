# The entries that the value `operators` adds to `workloadKinds` (docs/guides/operators.md).
cloudnative-pg:
  group: postgresql.cnpg.io
  version: v1
  kind: Cluster
  resource: clusters
  stop: {annotation: cnpg.io/hibernation, value: "on"}
  readyCondition: Ready
  pods:
    labels: {cnpg.io/cluster: "{name}", cnpg.io/podRole: instance}
    ports: {postgresql: 5432}
  roleLabels: [cnpg.io/instanceRole, cnpg.io/instanceName, role]
  operatorPorts: [8000]

keda:
  group: keda.sh
  version: v1alpha1
  kind: ScaledObject
  resource: scaledobjects
  # Unlike paused-replicas, this leaves the scale-down to the gateway, which keeps the stop order.
  stop: {annotation: autoscaling.keda.sh/paused, value: "true"}
  autoscaler: true
