# Matches no pods unless the node agent is installed.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: slimfaas-agent, namespace: default}
spec:
  selector: {matchLabels: {app.kubernetes.io/component: agent}}
  podMetricsEndpoints:
    - {port: status, path: /metrics}
