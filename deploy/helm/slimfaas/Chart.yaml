apiVersion: v2
name: slimfaas
description: Scales Deployments and StatefulSets to zero, and starts them on the HTTP call that needs them
type: application
# Both are the version of the workspace.
version: 0.1.0
appVersion: "0.1.0"
kubeVersion: ">=1.29.0-0"
keywords: [functions, serverless, scale-to-zero, gateway]
dependencies:
  # In charts/. The first value of the condition that is set decides.
  - {name: slimfaas-agent, version: 0.1.0, alias: agent, condition: "agent.enabled,clusterWide"}
