# Three ways to leave a function's replicas to an external autoscaler; docs/guides/scaling.md explains the responsibilities. Use one of them for
# a function, and change its name.
#
# 1. Kubernetes, by CPU utilization. Needs the metrics-server, and requests.cpu in the function's pods.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: fibonacci1}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: fibonacci1}
  minReplicas: 1
  maxReplicas: 10
  metrics:
    - type: Resource
      resource: {name: cpu, target: {type: Utilization, averageUtilization: 70}}
---
# 2. Kubernetes, by what the gateway would do (SlimFaas/Scale in the pods). Needs Prometheus and its adapter, with a rule for
# external metrics: seriesQuery: 'slimfaas_function_wanted_replicas', metricsQuery: 'max(<<.Series>>{<<.LabelMatchers>>})'.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: fibonacci2}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: fibonacci2}
  minReplicas: 1
  maxReplicas: 10
  metrics:
    - type: External
      external:
        metric: {name: slimfaas_function_wanted_replicas, selector: {matchLabels: {function: fibonacci2}}}
        target: {type: AverageValue, averageValue: "1"}
  # The gateway already delays scale-down.
  behavior: {scaleDown: {stabilizationWindowSeconds: 0}}
---
# 3. KEDA, by the same number, also down to zero. The gateway still starts the function at once when a call comes.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata: {name: fibonacci3}
spec:
  scaleTargetRef: {name: fibonacci3}
  minReplicaCount: 0
  maxReplicaCount: 10
  # The gateway already delays scale-down.
  cooldownPeriod: 0
  advanced: {horizontalPodAutoscalerConfig: {behavior: {scaleDown: {stabilizationWindowSeconds: 0}}}}
  triggers:
    - type: metrics-api
      metadata:
        url: http://slimfaas.slimfaas:5000/status-function/fibonacci3
        valueLocation: WantedReplicas
        targetValue: "1"
