# One program without a Service. The request gives it a share of the CPUs beside the other scenarios.
apiVersion: apps/v1
kind: Deployment
metadata: {name: worker}
spec:
  selector: {matchLabels: {app: worker}}
  template:
    metadata: {labels: {app: worker}}
    spec:
      containers:
        - name: worker
          image: host
          command: [sh, -c, "exec ${COMMAND}"]
          env: [{name: REDIS_URL, value: "redis://redis"}]
          resources: {requests: {cpu: 100m}}
          securityContext: {runAsUser: 65534}
