# The function of docs/getting-started.md: a small HTTP server that is part of the gateway's image.
apiVersion: apps/v1
kind: Deployment
metadata: {name: hello}
spec:
  # There is no `replicas`, because the gateway sets it.
  selector: {matchLabels: {app: hello}}
  template:
    metadata:
      labels: {app: hello}
      annotations:
        SlimFaas/Function: "true"
    spec:
      containers:
        - name: hello
          image: slimfaas:0.1.0
          args: [example-function, --name=hello]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {httpGet: {path: /health, port: http}, periodSeconds: 2, timeoutSeconds: 10}
          resources: {requests: {cpu: 25m, memory: 16Mi}}
