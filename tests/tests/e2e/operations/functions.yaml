# One function of `ledger.rs`. A pod finishes its calls within its grace period.
apiVersion: apps/v1
kind: Deployment
metadata: {name: "${NAME}"}
spec:
  selector: {matchLabels: {app: "${NAME}"}}
  template:
    metadata:
      labels: {app: "${NAME}", example.com/installation: "${NAMESPACE}"}
      annotations: ${ANNOTATIONS}
    spec:
      terminationGracePeriodSeconds: 90
      containers:
        - name: main
          image: host
          command: [python-groups, reporting.py]
          env: [{name: LEDGER, value: "${LEDGER}"}]
          ports: [{containerPort: 8000}]
          readinessProbe: {tcpSocket: {port: 8000}, periodSeconds: 2}
          resources: {requests: {cpu: 10m}}
          # The gateways learn that the pod is terminating before it stops to serve.
          lifecycle: {preStop: {sleep: {seconds: 5}}}
