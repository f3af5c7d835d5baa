# A dependency of fibonacci2. It is not a function: the gateway waits for it, but never scales it.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: mysql}
spec:
  replicas: 1
  serviceName: mysql
  selector:
    matchLabels: {app: mysql}
  template:
    metadata:
      labels: {app: mysql}
    spec:
      automountServiceAccountToken: false
      containers:
        - name: mysql
          image: mysql:8.4
          env:
            # For demonstration only: no client logs in, and the data is ephemeral.
            - {name: MYSQL_RANDOM_ROOT_PASSWORD, value: "yes"}
          ports:
            - {name: mysql, containerPort: 3306}
          readinessProbe:
            tcpSocket: {port: mysql}
            periodSeconds: 1
          resources:
            requests: {cpu: 50m, memory: 512Mi}
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/mysql}
      volumes:
        - name: data
          emptyDir: {}
---
apiVersion: v1
kind: Service
metadata: {name: mysql}
spec:
  clusterIP: None
  selector: {app: mysql}
  ports:
    - {name: mysql, port: 3306}
