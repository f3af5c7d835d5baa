# For clusters with the Prometheus operator: scrapes the node agents (docs/operations/telemetry.md).
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [podmonitor.yaml]
