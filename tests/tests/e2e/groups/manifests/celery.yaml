# The background jobs of the shop: a worker and a scheduler without ports.
#
# Neither runs as PID 1, which ignores SIGTERM until it has a handler. On a busy machine, Python takes longer to install
# that than the tests' inactivity timeout lasts.
apiVersion: apps/v1
kind: Deployment
metadata: {name: worker}
spec:
  selector: {matchLabels: {app: worker}}
  template:
    metadata: {labels: {app: worker}}
    spec:
      shareProcessNamespace: true
      containers:
        - name: worker
          image: host
          command: [python-groups, -m, celery, --app=jobs, worker, --concurrency=2, --loglevel=INFO]
          securityContext: {runAsUser: 65534}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: beat}
spec:
  selector: {matchLabels: {app: beat}}
  template:
    metadata: {labels: {app: beat}}
    spec:
      shareProcessNamespace: true
      containers:
        - name: beat
          image: host
          command: [python-groups, -m, celery, --app=jobs, beat, --schedule=/tmp/schedule]
          securityContext: {runAsUser: 65534}
