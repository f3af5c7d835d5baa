apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {name: slimfaas, namespace: default}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: slimfaas}}
  endpoints:
    # Only the Service `slimfaas` has a port of that name. Metrics of functions and jobs have labels `namespace` and
    # `job` of their own, which must stay.
    - {port: http, path: /metrics, honorLabels: true}
    # The Service `slimfaas-kafka`, if the Kafka connector is installed.
    - {port: metrics, path: /metrics}
