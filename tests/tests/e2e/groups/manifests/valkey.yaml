# A Valkey Cluster of three primaries. They remember each other by address, so one must always run.
apiVersion: v1
kind: Service
metadata: {name: valkey}
spec:
  clusterIP: None
  selector: {app: valkey}
  ports: [{port: 6379}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: valkey}
spec:
  serviceName: valkey
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: valkey}}
  template:
    metadata: {labels: {app: valkey}}
    spec:
      containers:
        - name: valkey
          image: host
          command: [valkey-server, --cluster-enabled, "yes", --protected-mode, "no", --dir, /data]
          ports: [{containerPort: 6379}]
          readinessProbe: {tcpSocket: {port: 6379}, periodSeconds: 2, timeoutSeconds: 10}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
