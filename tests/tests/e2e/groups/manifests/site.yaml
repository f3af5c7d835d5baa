# An application whose pods start quickly, and whose manifests declare each field that sleep changes.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec:
  rules:
    - host: ${NAMESPACE}.example
      http:
        paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
        - name: web
          image: ${WEB_IMAGE}
          imagePullPolicy: Never
          env: [{name: PORT, value: "8080"}, {name: VERSION, value: "${WEB_VERSION}"}]
          readinessProbe: {httpGet: {path: /health, port: 8080}, periodSeconds: 1, timeoutSeconds: 10}
---
apiVersion: v1
kind: Service
metadata: {name: db}
spec:
  clusterIP: None
  selector: {app: db}
  ports: [{port: 8080}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: db
  # A claim would only slow the tests down.
  annotations: {SlimFaas/SafeToStop: "true"}
spec:
  replicas: ${DB_REPLICAS}
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      containers:
        - name: db
          image: slimfaas-example:dev
          imagePullPolicy: Never
          env: [{name: PORT, value: "8080"}]
          readinessProbe: {httpGet: {path: /health, port: 8080}, periodSeconds: 1, timeoutSeconds: 10}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: report}
spec:
  schedule: 0,30 0 29 2 *
  suspend: ${SUSPEND}
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers: [{name: report, image: "slimfaas-example:dev", imagePullPolicy: Never}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: "settings-${SETTINGS_VERSION}"}
