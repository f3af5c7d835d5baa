# Gitea with SQLite, and one Service for HTTP and SSH.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: gitea}
spec:
  rules:
    - host: ${NAMESPACE}.example
      http:
        paths: [{path: /, pathType: Prefix, backend: {service: {name: gitea, port: {number: 80}}}}]
---
apiVersion: v1
kind: Service
metadata: {name: gitea}
spec:
  selector: {app: gitea}
  ports: [{name: http, port: 80, targetPort: http}, {name: ssh, port: 22, targetPort: ssh}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: gitea}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: gitea, annotations: {SlimFaas/SafeToStop: "true"}}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: gitea}}
  template:
    metadata: {labels: {app: gitea}}
    spec:
      volumes: [{name: data, persistentVolumeClaim: {claimName: gitea}}]
      containers:
        - name: gitea
          image: host
          command: [sh, gitea.sh]
          securityContext: {runAsUser: 65534}
          ports: [{name: http, containerPort: 3000}, {name: ssh, containerPort: 2222}]
          readinessProbe: {httpGet: {path: /api/healthz, port: 3000}, periodSeconds: 2, timeoutSeconds: 10}
          volumeMounts: [{name: data, mountPath: /data}]
