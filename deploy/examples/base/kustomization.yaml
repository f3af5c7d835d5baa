# Functions to try SlimFaas with. Apply them to the gateway's namespace, or to one that it serves.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - fibonacci.yaml
  - mysql.yaml
  - counter.yaml
  - report.yaml
  - shop.yaml
  - nightly.yaml
  - caller.yaml
  - events.yaml
labels:
  - pairs: {app.kubernetes.io/part-of: slimfaas-examples}
    includeTemplates: true
