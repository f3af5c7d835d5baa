# Events without a broker: a CronJob publishes a CloudEvent each minute, which wakes the subscriber. Any HTTP client can
# publish: a webhook, a bucket notification, a script.
apiVersion: apps/v1
kind: Deployment
metadata: {name: inbox}
spec:
  selector:
    matchLabels: {app: inbox}
  template:
    metadata:
      labels: {app: inbox}
      annotations:
        SlimFaas/Function: "true"
        SlimFaas/TimeoutSecondBeforeSetReplicasMin: "30"
        # The first only from pods of this namespace, the second from anywhere.
        SlimFaas/SubscribeEvents: "Private:com.example.minute,Public:reload"
        SlimFaas/WakeOnEvent: "true"
        # Tried once more after a second; then the event is lost for this replica, and the metrics say so.
        SlimFaas/Configuration: '{"DefaultPublish":{"HttpTimeout":10,"TimeoutRetries":[1],"HttpStatusRetries":[500,503]}}'
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: inbox
          image: slimfaas-example:0.1.0
          env:
            - {name: PORT, value: "8080"}
            - {name: FUNCTION_NAME, value: inbox}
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
apiVersion: batch/v1
kind: CronJob
metadata: {name: minute}
spec:
  schedule: "* * * * *"
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 1
  jobTemplate:
    metadata:
      labels: {app: minute}
    spec:
      backoffLimit: 3
      activeDeadlineSeconds: 55
      ttlSecondsAfterFinished: 300
      template:
        metadata:
          labels: {app: minute}
        spec:
          # Without node agents, a pod is internal only once the gateway has seen its address. The first attempt may
          # come too early, so the same pod retries.
          restartPolicy: OnFailure
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: minute
              image: slimfaas-example:0.1.0
              imagePullPolicy: IfNotPresent
              command:
                - /usr/bin/slimfaas
                - publish
                - com.example.minute
                - --to=http://slimfaas:5000
                - --source=/cron/minute
                - '--data={"hello":"inbox"}'
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              resources:
                requests: {cpu: 10m, memory: 16Mi}
                limits: {memory: 64Mi}
