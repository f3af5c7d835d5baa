# The functions of the SlimFaas (.NET) walkthrough, with its annotations and image. They are ordinary Deployments and
# need no Service. `replicas` is omitted because each apply would reset the gateway's value. Each function starts with
# one replica and scales to zero when idle.
#
#   fibonacci1  one request at a time
#   fibonacci2  after fibonacci1 and mysql
#   fibonacci3  two replicas at once; subscribes to events
#   fibonacci4  private: only for other pods, apart from one public event
apiVersion: apps/v1
kind: Deployment
metadata: {name: fibonacci1}
spec:
  selector:
    matchLabels: {app: fibonacci1}
  template:
    metadata:
      labels: {app: fibonacci1}
      annotations:
        SlimFaas/Function: "true"
        SlimFaas/ReplicasMin: "0"
        SlimFaas/ReplicasAtStart: "1"
        SlimFaas/TimeoutSecondBeforeSetReplicasMin: "30"
        # Limits asynchronous calls; with SlimFaas/LimitSynchronousCalls: "true", synchronous ones too.
        SlimFaas/NumberParallelRequest: "1"
    spec:
      automountServiceAccountToken: false
      containers:
        - name: fibonacci1
          image: axaguildev/fibonacci:pr-77-815
          env:
            - {name: ASPNETCORE_URLS, value: "http://+:5000"}
          ports:
            - containerPort: 5000
          readinessProbe:
            httpGet: {path: /health, port: 5000}
            periodSeconds: 1
          livenessProbe:
            httpGet: {path: /health, port: 5000}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: {cpu: 10m, memory: 96Mi}
            limits: {memory: 96Mi}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: fibonacci2}
spec:
  selector:
    matchLabels: {app: fibonacci2}
  template:
    metadata:
      labels: {app: fibonacci2}
      annotations:
        SlimFaas/Function: "true"
        SlimFaas/TimeoutSecondBeforeSetReplicasMin: "30"
        SlimFaas/DependsOn: fibonacci1,mysql
    spec:
      automountServiceAccountToken: false
      containers:
        - name: fibonacci2
          image: axaguildev/fibonacci:pr-77-815
          env:
            - {name: ASPNETCORE_URLS, value: "http://+:5000"}
          ports:
            - containerPort: 5000
          readinessProbe:
            httpGet: {path: /health, port: 5000}
            periodSeconds: 1
          livenessProbe:
            httpGet: {path: /health, port: 5000}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: {cpu: 10m, memory: 96Mi}
            limits: {memory: 96Mi}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: fibonacci3}
spec:
  selector:
    matchLabels: {app: fibonacci3}
  template:
    metadata:
      labels: {app: fibonacci3}
      annotations:
        SlimFaas/Function: "true"
        SlimFaas/ReplicasAtStart: "2"
        SlimFaas/TimeoutSecondBeforeSetReplicasMin: "30"
        SlimFaas/SubscribeEvents: "Public:fibo-public,Private:fibo-private"
    spec:
      automountServiceAccountToken: false
      containers:
        - name: fibonacci3
          image: axaguildev/fibonacci:pr-77-815
          env:
            - {name: ASPNETCORE_URLS, value: "http://+:5000"}
          ports:
            - containerPort: 5000
          readinessProbe:
            httpGet: {path: /health, port: 5000}
            periodSeconds: 1
          livenessProbe:
            httpGet: {path: /health, port: 5000}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: {cpu: 10m, memory: 96Mi}
            limits: {memory: 96Mi}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: fibonacci4}
spec:
  selector:
    matchLabels: {app: fibonacci4}
  template:
    metadata:
      labels: {app: fibonacci4}
      annotations:
        SlimFaas/Function: "true"
        SlimFaas/TimeoutSecondBeforeSetReplicasMin: "30"
        SlimFaas/DefaultVisibility: Private
        SlimFaas/SubscribeEvents: "Public:fibo-public"
    spec:
      automountServiceAccountToken: false
      containers:
        - name: fibonacci4
          image: axaguildev/fibonacci:pr-77-815
          env:
            - {name: ASPNETCORE_URLS, value: "http://+:5000"}
          ports:
            - containerPort: 5000
          readinessProbe:
            httpGet: {path: /health, port: 5000}
            periodSeconds: 1
          livenessProbe:
            httpGet: {path: /health, port: 5000}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: {cpu: 10m, memory: 96Mi}
            limits: {memory: 96Mi}
