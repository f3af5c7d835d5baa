# A typical installation of SlimFaas (.NET): its labels, ports, options and Services, jobs in a ConfigMap, and no
# settings for keys or peers. The image and the Role are this project's.
apiVersion: v1
kind: ServiceAccount
metadata: {name: slimfaas}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: slimfaas-config}
data:
  SlimFaas__JobsConfiguration: |
    {
      "Configurations": {
        "report": {
          "Image": "slimfaas-example:dev",
          "ImagesWhitelist": [],
          "Resources": {"Requests": {"cpu": "10m", "memory": "32Mi"}, "Limits": {"cpu": "100m", "memory": "64Mi"}},
          "DependsOn": ["fibonacci"],
          "Environments": [{"Name": "GREETING", "Value": "hello"}],
          "BackoffLimit": 1,
          "Visibility": "Public",
          "NumberParallelJob": 2,
          "TtlSecondsAfterFinished": 2,
          "RestartPolicy": "Never"
        }
      },
      "Schedules": {"report": [{"Schedule": "0 0 * * *", "Args": ["42"]}]}
    }
---
apiVersion: v1
kind: Service
metadata: {name: slimfaas}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: slimfaas}
  ports:
    - {name: http, port: 5000}
    - {name: slimdata, port: 3262}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: slimfaas}
spec:
  replicas: 3
  podManagementPolicy: OrderedReady
  serviceName: slimfaas
  selector:
    matchLabels: {app: slimfaas}
  volumeClaimTemplates:
    - metadata: {name: database}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 2Gi}}
  template:
    metadata:
      labels: {app: slimfaas}
    spec:
      serviceAccountName: slimfaas
      containers:
        - name: slimfaas
          image: slimfaas:dev
          imagePullPolicy: Never
          livenessProbe:
            httpGet: {path: /health, port: 5000}
            initialDelaySeconds: 3
            periodSeconds: 10
            timeoutSeconds: 8
          readinessProbe:
            httpGet: {path: /ready, port: 5000}
            initialDelaySeconds: 3
            periodSeconds: 10
            timeoutSeconds: 8
          env:
            - {name: SlimData__Directory, value: /database}
            - {name: Data__DefaultVisibility, value: Public}
            - {name: Logging__LogLevel__Default, value: Debug}
            - name: SlimFaas__JobsConfiguration
              valueFrom:
                configMapKeyRef: {name: slimfaas-config, key: SlimFaas__JobsConfiguration}
          volumeMounts:
            - {name: database, mountPath: /database}
          resources:
            limits: {memory: 600Mi}
            requests: {memory: 100Mi, cpu: 20m}
          ports:
            - {name: slimfaas, containerPort: 5000}
            - {name: slimfaas-ws, containerPort: 5003}
            - {name: slimdata, containerPort: 3262}
