# A StatefulSet is a function by the same annotation; its replicas keep their names.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: counter}
spec:
  serviceName: counter
  selector:
    matchLabels: {app: counter}
  template:
    metadata:
      labels: {app: counter}
      annotations:
        SlimFaas/Function: "true"
        SlimFaas/TimeoutSecondBeforeSetReplicasMin: "30"
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: counter
          image: slimfaas-example:0.1.0
          env:
            - {name: PORT, value: "8080"}
            - {name: FUNCTION_NAME, value: counter}
          ports:
            - containerPort: 8080
          readinessProbe:
            httpGet: {path: /health, port: 8080}
            periodSeconds: 1
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {memory: 64Mi}
---
# A StatefulSet needs a Service for its pods' DNS names; the gateway does not use it.
apiVersion: v1
kind: Service
metadata: {name: counter}
spec:
  clusterIP: None
  selector: {app: counter}
  ports:
    - {name: http, port: 8080}
