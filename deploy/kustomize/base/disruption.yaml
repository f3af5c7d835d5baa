# Nodes are drained one gateway at a time; a single gateway does not keep a node from being drained.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: slimfaas}
spec:
  maxUnavailable: 1
  # An unready pod serves no traffic and must not block a drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/name: slimfaas}
