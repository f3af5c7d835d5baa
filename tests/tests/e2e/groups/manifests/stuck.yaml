# A first release that does not become ready, and two servers that it has not called yet.
apiVersion: apps/v1
kind: Deployment
metadata: {name: stuck}
spec:
  selector: {matchLabels: {app: stuck}}
  template:
    metadata: {labels: {app: stuck}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: stuck
          image: host
          command: [sleep, "infinity"]
        - {name: sidecar, image: "absent:1", imagePullPolicy: Never}
---
apiVersion: v1
kind: Service
metadata: {name: needed}
spec:
  selector: {app: needed}
  ports: [{port: 6379}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: needed}
spec:
  selector: {matchLabels: {app: needed}}
  template:
    metadata: {labels: {app: needed}}
    spec:
      containers:
        - name: needed
          image: host
          command: [sh, peer.sh]
          ports: [{containerPort: 6379}]
          readinessProbe: {tcpSocket: {port: 6379}, periodSeconds: 2, timeoutSeconds: 10}
---
apiVersion: v1
kind: Service
metadata: {name: unrelated}
spec:
  selector: {app: unrelated}
  ports: [{port: 6379}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: unrelated}
spec:
  selector: {matchLabels: {app: unrelated}}
  template:
    metadata: {labels: {app: unrelated}}
    spec:
      containers:
        - name: unrelated
          image: host
          command: [sh, peer.sh]
          ports: [{containerPort: 6379}]
          readinessProbe: {tcpSocket: {port: 6379}, periodSeconds: 2, timeoutSeconds: 10}
