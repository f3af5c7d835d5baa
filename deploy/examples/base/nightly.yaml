# A job: three runs at once, each with one word a second, and one every night in Paris. Kubernetes itself never starts
# it, since it is suspended; the gateway makes a Job of it for each run.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: nightly
  annotations:
    SlimFaas/Job: "true"
    SlimFaas/DefaultVisibility: Public
    SlimFaas/NumberParallelJob: "3"
    SlimFaas/JobImagesWhitelist: "slimfaas-example:*"
    SlimFaas/Schedules: |-
      [{"Schedule": "30 2 * * *", "TimeZone": "Europe/Paris", "Args": ["good", "night"]}]
spec:
  suspend: true
  schedule: "0 0 31 2 *"
  jobTemplate:
    spec:
      backoffLimit: 1
      ttlSecondsAfterFinished: 60
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: nightly
              image: slimfaas-example:0.1.0
              command: [/usr/bin/slimfaas, example-job]
              env:
                - {name: PAUSE_MS, value: "1000"}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              resources:
                requests: {cpu: 10m, memory: 16Mi}
                limits: {memory: 64Mi}
