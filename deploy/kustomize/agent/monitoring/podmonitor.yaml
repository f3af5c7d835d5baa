apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: slimfaas-agent, namespace: slimfaas-agents}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: slimfaas-agent}}
  podMetricsEndpoints:
    - {port: status, path: /metrics}
