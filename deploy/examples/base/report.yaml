# Wakes before the first call of the day, and has a shorter idle timeout in the evening.
apiVersion: apps/v1
kind: Deployment
metadata: {name: report}
spec:
  selector:
    matchLabels: {app: report}
  template:
    metadata:
      labels: {app: report}
      annotations:
        SlimFaas/Function: "true"
        SlimFaas/Schedule: |-
          {"TimeZoneID": "Europe/Paris",
           "Default": {"WakeUp": ["07:00"],
                       "ScaleDownTimeout": [{"Time": "07:00", "Value": 1200}, {"Time": "21:00", "Value": 60}]}}
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: report
          image: slimfaas-example:0.1.0
          env:
            - {name: PORT, value: "8080"}
            - {name: FUNCTION_NAME, value: report}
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
