# A small shop that knows nothing of SlimFaas. `web` puts orders into Redis, and `worker` ships them.
apiVersion: v1
kind: Namespace
metadata: {name: staging}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: staging}
spec:
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: http}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: staging}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata:
      labels: {app: web}
    spec:
      containers:
        - name: web
          image: python:3.15-slim
          command: [python3, -u, /app/web.py]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {tcpSocket: {port: http}, periodSeconds: 2, timeoutSeconds: 10}
          resources: {requests: {cpu: 50m, memory: 32Mi}}
          volumeMounts: [{name: code, mountPath: /app}]
      volumes: [{name: code, configMap: {name: code}}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: worker, namespace: staging}
spec:
  selector: {matchLabels: {app: worker}}
  template:
    metadata:
      labels: {app: worker}
    spec:
      containers:
        - name: worker
          image: python:3.15-slim
          command: [python3, -u, /app/worker.py]
          resources: {requests: {cpu: 50m, memory: 32Mi}}
          volumeMounts: [{name: code, mountPath: /app}]
      volumes: [{name: code, configMap: {name: code}}]
---
apiVersion: v1
kind: Service
metadata: {name: redis, namespace: staging}
spec:
  selector: {app: redis}
  ports: [{name: redis, port: 6379}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: redis, namespace: staging}
spec:
  serviceName: redis
  selector: {matchLabels: {app: redis}}
  template:
    metadata:
      labels: {app: redis}
    spec:
      containers:
        - name: redis
          image: redis:8
          args: [redis-server, --dir, /data, --appendonly, "yes", --protected-mode, "no"]
          ports: [{name: redis, containerPort: 6379}]
          # Redis listens before it has loaded its data.
          readinessProbe: {exec: {command: [redis-cli, -e, ping]}, periodSeconds: 2, timeoutSeconds: 10}
          resources: {requests: {cpu: 50m, memory: 32Mi}}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
# The programs use only Python's standard library, so there is no image to build.
apiVersion: v1
kind: ConfigMap
metadata: {name: code, namespace: staging}
data:
  web.py: |
    """POST /orders places an order, and GET /orders lists those that have been shipped."""
    import json
    import signal
    import socket
    import sys
    from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

    from store import redis


    class Orders(BaseHTTPRequestHandler):
        def do_POST(self):
            item = self.rfile.read(int(self.headers["Content-Length"])).decode()
            redis("RPUSH", "ordered", item)
            self.reply(f"ordered {item}")

        def do_GET(self):
            self.reply(json.dumps({"shipped": redis("LRANGE", "shipped", "0", "-1")}))

        def reply(self, text):
            body = f"{text}\n".encode()
            self.send_response(200)
            self.send_header("Content-Length", len(body))
            self.end_headers()
            self.wfile.write(body)


    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    if socket.has_dualstack_ipv6():
        ThreadingHTTPServer.address_family = socket.AF_INET6
    ThreadingHTTPServer(("", 8080), Orders).serve_forever()
  worker.py: |
    """Ships orders. After SIGTERM, it finishes the current one and exits."""
    import signal
    import threading

    from store import redis

    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())

    while not stopping.is_set():
        item = redis("BLMOVE", "ordered", "shipped", "LEFT", "RIGHT", "1")
        if item is not None:
            print("shipped", item)
  store.py: |
    """A minimal Redis client."""
    import socket
    import time


    def redis(*words):
        with connect() as connection:
            request = f"*{len(words)}\r\n"
            for word in words:
                request += f"${len(word.encode())}\r\n{word}\r\n"
            connection.sendall(request.encode())
            return read_reply(connection.makefile("rb"))


    def connect():
        """Waits for Redis, which may still be starting after the first deployment."""
        while True:
            try:
                return socket.create_connection(("redis", 6379))
            except OSError:
                time.sleep(0.5)


    def read_reply(stream):
        line = stream.readline().decode()
        if not line.startswith((":", "$", "*")):
            raise RuntimeError(f"Redis answered {line!r}")

        number = int(line[1:])
        if line[0] == ":":
            return number
        if number < 0:
            return None
        if line[0] == "$":
            return stream.read(number + 2)[:-2].decode()
        return [read_reply(stream) for _ in range(number)]
---
# A caller outside of the namespace, in place of your ingress controller.
apiVersion: v1
kind: Pod
metadata: {name: client, namespace: default}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: client
      image: curlimages/curl:8.11.1
      command: [sleep, infinity]
      resources: {requests: {cpu: 25m, memory: 16Mi}}
