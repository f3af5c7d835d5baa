# Servers that ask for others before they start, none of which can be running yet.
apiVersion: v1
kind: Service
metadata: {name: ring}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: ring}
  ports: [{port: 6379}]
---
# The second pod is created once the first is ready.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: ring}
spec:
  serviceName: ring
  replicas: 2
  selector: {matchLabels: {app: ring}}
  template:
    metadata: {labels: {app: ring}}
    spec:
      containers:
        - name: ring
          image: host
          command: [sh, peer.sh, ring, ring-0.ring, ring-1.ring]
          ports: [{containerPort: 6379}]
          readinessProbe: {tcpSocket: {port: 6379}, periodSeconds: 2, timeoutSeconds: 10}
---
apiVersion: v1
kind: Service
metadata: {name: left}
spec:
  selector: {app: left}
  ports: [{port: 6379}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: left}
spec:
  selector: {matchLabels: {app: left}}
  template:
    metadata: {labels: {app: left}}
    spec:
      # Any HTTP response, even an error, fails this container.
      initContainers: [{name: ask, image: host, command: [sh, -c, "! curl http://left:6379/"]}]
      containers:
        - name: left
          image: host
          command: [sh, peer.sh, right, dependent]
          ports: [{containerPort: 6379}]
          readinessProbe: {tcpSocket: {port: 6379}, periodSeconds: 2, timeoutSeconds: 10}
---
apiVersion: v1
kind: Service
metadata: {name: right}
spec:
  selector: {app: right}
  ports: [{port: 6379}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: right}
spec:
  selector: {matchLabels: {app: right}}
  template:
    metadata: {labels: {app: right}}
    spec:
      containers:
        - name: right
          image: host
          command: [sh, peer.sh, left]
          ports: [{containerPort: 6379}]
          readinessProbe: {tcpSocket: {port: 6379}, periodSeconds: 2, timeoutSeconds: 10}
---
apiVersion: v1
kind: Service
metadata: {name: dependent}
spec:
  selector: {app: dependent}
  ports: [{port: 6379}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: dependent}
spec:
  selector: {matchLabels: {app: dependent}}
  template:
    metadata: {labels: {app: dependent}, annotations: {SlimFaas/DependsOn: left}}
    spec:
      containers:
        - name: dependent
          image: host
          command: [sh, peer.sh]
          ports: [{containerPort: 6379}]
          readinessProbe: {tcpSocket: {port: 6379}, periodSeconds: 2, timeoutSeconds: 10}
