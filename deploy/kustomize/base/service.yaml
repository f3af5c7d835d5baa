# Client traffic: HTTP/1.1 and cleartext HTTP/2 (h2c) on the same port.
apiVersion: v1
kind: Service
metadata: {name: slimfaas}
spec:
  selector: {app.kubernetes.io/name: slimfaas}
  ports:
    - {name: http, port: 5000, targetPort: http}
---
# The dashboard is for operators, so it stays ClusterIP regardless of the Service above:
# kubectl port-forward service/slimfaas-dashboard 5001
apiVersion: v1
kind: Service
metadata: {name: slimfaas-dashboard}
spec:
  selector: {app.kubernetes.io/name: slimfaas}
  ports:
    - {name: dashboard, port: 5001, targetPort: dashboard}
---
# Headless Service for peer traffic, including pods that are not ready yet.
apiVersion: v1
kind: Service
metadata: {name: slimfaas-peers}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: slimfaas}
  ports:
    - {name: peer, port: 3262, targetPort: peer}
