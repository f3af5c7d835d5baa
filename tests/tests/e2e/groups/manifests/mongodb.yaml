# A MongoDB replica set of one member, which has only a headless Service.
apiVersion: v1
kind: Service
metadata: {name: mongo}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: mongo}
  ports: [{name: mongodb, port: 27017}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: mongo}
spec:
  serviceName: mongo
  selector: {matchLabels: {app: mongo}}
  template:
    metadata: {labels: {app: mongo}}
    spec:
      containers:
        - name: mongo
          image: host
          command: [mongod, --replSet=rs0, --bind_ip_all, --dbpath=/data, --quiet]
          ports: [{containerPort: 27017}]
          resources: {requests: {cpu: 100m}}
          readinessProbe: {tcpSocket: {port: 27017}, periodSeconds: 2, timeoutSeconds: 10}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
