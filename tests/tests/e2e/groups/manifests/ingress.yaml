# The callers outside of all groups: Traefik, and a pod in which tests run command-line clients.
apiVersion: v1
kind: ServiceAccount
metadata: {name: traefik}
---
apiVersion: v1
kind: Service
metadata: {name: traefik}
spec:
  selector: {app: traefik}
  ports: [{port: 80}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: traefik}
spec:
  selector: {matchLabels: {app: traefik}}
  template:
    metadata: {labels: {app: traefik}}
    spec:
      serviceAccountName: traefik
      enableServiceLinks: false
      containers:
        - name: traefik
          image: host
          command:
            - traefik
            - --global.checknewversion=false
            # Only this level has the cause of a 502.
            - --log.level=DEBUG
            - --accesslog.filters.statuscodes=500-599
            - --entrypoints.web.address=:80
            - --serverstransport.forwardingtimeouts.idleconntimeout=${IDLE_SECONDS}s
            - --providers.kubernetesingress.disableclusterscoperesources=true
            - --providers.kubernetesingress.namespaces=${SERVED}
          resources: {requests: {cpu: 100m}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: client}
spec:
  selector: {matchLabels: {app: client}}
  template:
    metadata: {labels: {app: client}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: client
          image: host
          command: [sleep, "infinity"]
