apiVersion: v2
name: slimfaas-agent
description: Authenticates callers in the kernel, guards private functions and freezes idle ones, for all SlimFaas gateways
type: application
# Both are the version of the workspace.
version: 0.1.0
appVersion: "0.1.0"
kubeVersion: ">=1.29.0-0"
keywords: [functions, serverless, ebpf, security]
