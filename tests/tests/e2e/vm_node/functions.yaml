# Without a probe, which would thaw the pod.
apiVersion: apps/v1
kind: Deployment
metadata: {name: frozen}
spec:
  selector: {matchLabels: {app: frozen}}
  template:
    metadata:
      labels: {app: frozen}
      annotations:
        SlimFaas/Function: "true"
        SlimFaas/FreezeSeconds: "86400"
        SlimFaas/TimeoutSecondBeforeSetReplicasMin: "1"
    spec:
      nodeSelector: {kubernetes.io/hostname: node-vm}
      containers:
        - name: main
          image: slimfaas-example:dev
          env: [{name: PORT, value: "8080"}]
          ports: [{containerPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: private}
spec:
  selector: {matchLabels: {app: private}}
  template:
    metadata:
      labels: {app: private}
      annotations:
        SlimFaas/Function: "true"
        SlimFaas/DefaultVisibility: Private
        SlimFaas/ReplicasMin: "1"
    spec:
      nodeSelector: {kubernetes.io/hostname: node-vm}
      # The pod stays on its node however long the reboot takes.
      tolerations: [{operator: Exists}]
      containers:
        - name: main
          image: slimfaas-example:dev
          env: [{name: PORT, value: "8081"}]
          ports: [{containerPort: 8081}]
          readinessProbe: {tcpSocket: {port: 8081}, timeoutSeconds: 10}
