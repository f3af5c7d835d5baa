# A private function, which only the workloads of its own namespace may call.
apiVersion: v1
kind: Namespace
metadata:
  name: shop
  # The gateway serves the functions of namespaces with this label.
  labels: {slimfaas.io/served-by: default}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: ledger, namespace: shop}
spec:
  selector: {matchLabels: {app: ledger}}
  template:
    metadata:
      labels: {app: ledger}
      annotations:
        SlimFaas/Function: "true"
        SlimFaas/DefaultVisibility: Private
        # Keeps a pod running, so that there is an address to attack.
        SlimFaas/ReplicasMin: "1"
    spec:
      containers:
        - name: ledger
          image: slimfaas:0.1.0
          args: [example-function, --name=ledger]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {httpGet: {path: /health, port: http}, periodSeconds: 2, timeoutSeconds: 10}
          resources: {requests: {cpu: 25m, memory: 16Mi}}
---
# A caller in the same namespace. It has no token and no annotation.
apiVersion: v1
kind: Pod
metadata: {name: checkout, namespace: shop}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: checkout
      image: curlimages/curl:8.11.1
      command: [sleep, infinity]
      resources: {requests: {cpu: 25m, memory: 16Mi}}
---
# The same caller in another namespace.
apiVersion: v1
kind: Pod
metadata: {name: intruder, namespace: default}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: intruder
      image: curlimages/curl:8.11.1
      command: [sleep, infinity]
      resources: {requests: {cpu: 25m, memory: 16Mi}}
