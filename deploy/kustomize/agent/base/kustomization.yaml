# The node agent, installed once for all gateways of a cluster (docs/operations/kubernetes.md#node-agent).
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: slimfaas-agents
resources: [namespace.yaml, rbac.yaml, daemonset.yaml]
labels:
  - pairs: {app.kubernetes.io/name: slimfaas-agent}
