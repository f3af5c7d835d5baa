# One link of a chain: chain.py, which answers with its name and the answer of the next link.
apiVersion: v1
kind: Service
metadata: {name: "${NAME}"}
spec:
  selector: {app: "${NAME}"}
  ports: [{port: 80, targetPort: 8000}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: "${NAME}"}
spec:
  selector: {matchLabels: {app: "${NAME}"}}
  template:
    metadata: {labels: {app: "${NAME}"}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: main
          image: host
          command: [sh, -c, "exec python-groups chain.py 2 ${NAME} ${NEXT}"]
          ports: [{containerPort: 8000}]
          readinessProbe: {httpGet: {path: /health, port: 8000}, periodSeconds: 2, timeoutSeconds: 10}
