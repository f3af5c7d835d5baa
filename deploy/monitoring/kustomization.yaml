# For clusters with the Prometheus operator: scrapes gateways, and adds alerts and a Grafana dashboard
# (docs/operations/telemetry.md). The Helm chart installs the same files.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [servicemonitor.yaml, alerts.yaml]
configMapGenerator:
  - name: slimfaas-grafana
    namespace: default
    files: [dashboard.json]
    options:
      disableNameSuffixHash: true
      # Grafana's sidecar looks for this label.
      labels: {grafana_dashboard: "1"}
