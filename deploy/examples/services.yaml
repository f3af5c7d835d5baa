# A web application with its Ingress, database and cache. All three sleep, and wake on the first connection to their
# Services (docs/guides/services.md). Only the annotations are for SlimFaas.
#
# Needs the node agents, a gateway with `services.enabled`, your own image for `web`, and a password:
#   kubectl create secret generic postgres --from-literal=password="$(openssl rand -hex 16)"
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec:
  rules:
    - host: shop.example.com
      http:
        paths:
          - {path: /, pathType: Prefix, backend: {service: {name: web, port: {name: http}}}}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: http}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata:
      labels: {app: web}
      annotations:
        SlimFaas/Function: "true"
        SlimFaas/WakeOnService: "true"
        # redis-py gives up after 5 s, and a start can take longer. PostgreSQL's client waits.
        SlimFaas/DependsOn: redis
    spec:
      containers:
        - name: django
          image: shop:1.0
          env:
            - {name: PGHOST, value: postgres}
            - {name: PGPASSWORD, valueFrom: {secretKeyRef: {name: postgres, key: password}}}
            - {name: REDIS_URL, value: "redis://redis:6379"}
          ports: [{name: http, containerPort: 8000}]
          readinessProbe: {tcpSocket: {port: http}}
          resources: {requests: {cpu: 200m}}
---
apiVersion: v1
kind: Service
metadata: {name: postgres}
spec:
  selector: {app: postgres}
  ports: [{port: 5432}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: postgres}
spec:
  selector: {matchLabels: {app: postgres}}
  serviceName: postgres
  template:
    metadata:
      labels: {app: postgres}
      annotations:
        SlimFaas/Function: "true"
        SlimFaas/WakeOnService: "true"
        SlimFaas/AppProtocol: tcp
        SlimFaas/DefaultVisibility: Private
    spec:
      containers:
        - name: postgres
          image: postgres:18
          env:
            - {name: POSTGRES_PASSWORD, valueFrom: {secretKeyRef: {name: postgres, key: password}}}
          ports: [{containerPort: 5432}]
          # PostgreSQL listens before it accepts queries.
          readinessProbe: {exec: {command: [pg_isready, --host=127.0.0.1]}, periodSeconds: 2, timeoutSeconds: 10}
          resources: {requests: {cpu: 100m}}
          volumeMounts: [{name: data, mountPath: /var/lib/postgresql}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Service
metadata: {name: redis}
spec:
  selector: {app: redis}
  ports: [{port: 6379}]
---
# A cache without a volume: it is empty after each sleep, to which SlimFaas/SafeToStop consents.
apiVersion: apps/v1
kind: Deployment
metadata: {name: redis}
spec:
  selector: {matchLabels: {app: redis}}
  template:
    metadata:
      labels: {app: redis}
      annotations:
        SlimFaas/Function: "true"
        SlimFaas/WakeOnService: "true"
        SlimFaas/AppProtocol: tcp
        SlimFaas/DefaultVisibility: Private
        SlimFaas/SafeToStop: "true"
    spec:
      containers:
        - name: redis
          image: redis:8
          ports: [{containerPort: 6379}]
          resources: {requests: {cpu: 50m}}
