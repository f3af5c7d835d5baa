# A worker that needs five seconds for each of GitHub's push events. The gateway receives and queues them.
apiVersion: v1
kind: Namespace
metadata:
  name: builds
  # The gateway serves the functions of namespaces with this label.
  labels: {slimfaas.io/served-by: default}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: builder}
spec:
  selector: {matchLabels: {app: builder}}
  template:
    metadata:
      labels: {app: builder}
      annotations:
        SlimFaas/Function: "true"
        # One build at a time.
        SlimFaas/NumberParallelRequest: "1"
        # A build may take ten minutes. A delivery whose id the gateway has seen is ignored.
        SlimFaas/Configuration: |
          {"DefaultAsync": {"HttpTimeout": 600, "IdempotencyKeyHeader": "X-GitHub-Delivery", "IdempotencyKeyScope": "Function"}}
    spec:
      containers:
        - name: builder
          image: python:3.15-slim
          command: [python3, -u, /app/builder.py]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {tcpSocket: {port: http}, periodSeconds: 2, timeoutSeconds: 10}
          resources: {requests: {cpu: 50m, memory: 32Mi}}
          volumeMounts: [{name: code, mountPath: /app}]
      volumes: [{name: code, configMap: {name: builder}}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: builder}
data:
  builder.py: |
    """An ordinary HTTP server, which responds when its work is done."""
    import json
    import signal
    import socket
    import sys
    import time
    from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


    class Builder(BaseHTTPRequestHandler):
        def do_POST(self):
            push = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            print("building", push["after"])
            time.sleep(5)
            print("built", push["after"])

            self.send_response(204)
            self.end_headers()

        def log_request(self, *_):
            pass


    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    if socket.has_dualstack_ipv6():
        ThreadingHTTPServer.address_family = socket.AF_INET6
    ThreadingHTTPServer(("", 8080), Builder).serve_forever()
