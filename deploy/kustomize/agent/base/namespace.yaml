apiVersion: v1
kind: Namespace
metadata:
  name: slimfaas-agents
  # Agents need capabilities and hostPath volumes. Run nothing else here: any pod could mount their keys.
  labels: {pod-security.kubernetes.io/enforce: privileged, slimfaas.io/served-by: none}
