# An HTTP server that one annotation turns into a function.
apiVersion: apps/v1
kind: Deployment
metadata: {name: math}
spec:
  selector: {matchLabels: {app: math}}
  template:
    metadata:
      labels: {app: math}
      annotations:
        SlimFaas/Function: "true"
        # Optional: keeps the results of queued calls for ten minutes.
        SlimFaas/ResultTtlSeconds: "600"
    spec:
      containers:
        - name: math
          # The gateway's image has an example server.
          image: slimfaas:0.1.0
          args: [example-function, --port, "8080"]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {httpGet: {path: /health, port: http}, periodSeconds: 2, timeoutSeconds: 10}
          resources: {requests: {cpu: 10m, memory: 16Mi}}
