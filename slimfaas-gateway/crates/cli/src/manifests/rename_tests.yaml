# A chart whose names are placeholders in capitals.
apiVersion: apps/v1
kind: Deployment
metadata: {name: WEB}
spec:
  selector: {matchLabels: {app: WEB}}
  template:
    metadata: {labels: {app: WEB}}
    spec:
      containers:
        - name: MAIN
          image: acme/shop:1
          ports: [{containerPort: 8000}]
          volumeMounts: [{name: server, mountPath: /opt/shop}]
      volumes: [{name: server, emptyDir: {}}]
---
apiVersion: v1
kind: Service
metadata: {name: WEB}
spec: {selector: {app: WEB}, ports: [{name: http-debug, port: 8000}]}
---
apiVersion: v1
kind: Service
metadata: {name: WEB-app-metrics}
spec: {selector: {app: WEB}, ports: [{name: http-debug, port: 8000}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: WORKER}
spec:
  selector: {matchLabels: {app: WORKER}}
  template:
    metadata: {labels: {app: WORKER}, annotations: {SlimFaas/DependsOn: POOL}}
    spec:
      containers:
        - name: MAIN
          image: acme/shop:1
          command: [celery, worker]
        - {name: SIDECAR, image: prom/statsd-exporter, ports: [{containerPort: 9102}]}
---
apiVersion: v1
kind: Service
metadata: {name: WORKER-app-metrics}
spec: {selector: {app: WORKER}, ports: [{name: metrics, port: 9102}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: TOOLBOX}
spec:
  selector: {matchLabels: {app: TOOLBOX}}
  template:
    metadata: {labels: {app: TOOLBOX}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: MAIN
          image: debian:13
          command: [bash, -c, exec sleep 9999]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: POOL}
spec:
  selector: {matchLabels: {app: POOL}}
  template:
    metadata: {labels: {app: POOL}, annotations: {SlimFaas/DrainSeconds: "90"}}
    spec:
      containers:
        - name: MAIN
          image: bitnami/pgbouncer:1
          ports: [{containerPort: 6432}]
---
apiVersion: v1
kind: Service
metadata: {name: POOL}
spec: {selector: {app: POOL}, ports: [{name: sql, port: 6432}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: BROKER, annotations: {SlimFaas/SafeToStop: "true"}}
spec:
  selector: {matchLabels: {app: BROKER}}
  template:
    metadata: {labels: {app: BROKER}}
    spec:
      containers:
        - name: MAIN
          image: redis:8
          volumeMounts: [{name: data, mountPath: /data}]
        - {name: SIDECAR, image: oliver006/redis_exporter}
      volumes: [{name: data, persistentVolumeClaim: {claimName: BROKER}}]
---
apiVersion: v1
kind: Service
metadata: {name: BROKER}
spec: {selector: {app: BROKER}, ports: [{name: redis, port: 6379}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: DATABASE}
spec:
  selector: {matchLabels: {app: DATABASE}}
  template:
    metadata: {labels: {app: DATABASE}}
    spec:
      terminationGracePeriodSeconds: 60
      containers:
        - name: MAIN
          image: postgres:18
          ports: [{containerPort: 5432}]
          volumeMounts: [{name: data, mountPath: /var/lib/postgresql}]
  volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce]}}]
---
apiVersion: v1
kind: Service
metadata: {name: DATABASE}
spec: {selector: {app: DATABASE}, ports: [{name: sql, port: 5432}]}
