# Adds the optional alerts. Use it together with the component in the parent directory (docs/operations/telemetry.md).
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [alerts.yaml]
