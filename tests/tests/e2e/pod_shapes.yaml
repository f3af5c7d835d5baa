# Shapes of pods and Services that common Helm charts render, with the example function in every container.
#
# `pod` is the pod spec, without images. `ports` are those of the workload's Service, of which the test calls port 80;
# by default it targets 8080. `services` are further Services of the same pods, and `doubt` is part of the expected
# problem. A container that is loading answers 500, except at /health and /redirect. Where only time protects a pod,
# that time is far longer than the loading. `selector` replaces the selector of the Services.

# helm create
name: scaffold
pod:
  containers:
    - name: app
      args: [--loading-ms=3000]
      ports: [{name: http, containerPort: 8080, protocol: TCP}]
      livenessProbe: {httpGet: {path: /health, port: http}, failureThreshold: 12}
      readinessProbe: {httpGet: {path: /, port: http}}
ports: [{name: http, port: 80, targetPort: http}]
---
name: tcp-probe-with-delay
pod:
  containers:
    - name: app
      args: [--loading-ms=4000]
      readinessProbe: {tcpSocket: {port: 8080}, initialDelaySeconds: 15, periodSeconds: 1}
---
name: startup-probe-with-delay
pod:
  containers:
    - name: app
      args: [--loading-ms=4000]
      startupProbe: {tcpSocket: {port: 8080}, initialDelaySeconds: 15, periodSeconds: 1, failureThreshold: 120}
---
name: success-threshold
pod:
  containers:
    - name: app
      args: [--loading-ms=3000]
      readinessProbe: {httpGet: {path: /health, port: 8080}, periodSeconds: 1, successThreshold: 12}
---
name: post-start-hook
pod:
  containers:
    - name: app
      args: [--loading-ms=4000]
      lifecycle: {postStart: {exec: {command: [/usr/bin/slimfaas, example-job, --pause-ms=15000, warm]}}}
  # With an init container, the pod's address is known before the hook ends.
  initContainers:
    - {name: migrate, command: [/usr/bin/slimfaas, example-job, migrated]}
---
name: exec-startup-probe
pod:
  containers:
    - name: app
      args: [--loading-ms=4000]
      startupProbe:
        exec: {command: [/usr/bin/slimfaas, example-job, --pause-ms=15000, started]}
        periodSeconds: 1
        timeoutSeconds: 60
      readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
---
name: startup-probe
pod:
  containers:
    - name: app
      args: [--loading-ms=4000]
      startupProbe: {httpGet: {port: 8080}, periodSeconds: 1, failureThreshold: 120}
---
# Keycloak
name: three-probes
kind: StatefulSet
pod:
  containers:
    - name: app
      args: ["--port=8080,9000,7800", --loading-ms=4000]
      ports: [{name: management, containerPort: 9000}, {name: http, containerPort: 8080}]
      startupProbe: {httpGet: {port: management}, periodSeconds: 1, failureThreshold: 120}
      readinessProbe: {httpGet: {path: /health, port: management}, periodSeconds: 1}
      livenessProbe: {tcpSocket: {port: http}, failureThreshold: 12}
services:
  discovery: {clusterIP: None, publishNotReadyAddresses: true, ports: [{port: 7800}]}
---
# WordPress
name: redirected-probe
pod:
  containers:
    - name: app
      args: [--loading-ms=4000]
      readinessProbe: {httpGet: {path: /redirect, port: 8080}, periodSeconds: 1}
---
# Nextcloud
name: probe-with-headers
pod:
  containers:
    - name: app
      args: [--loading-ms=3000]
      readinessProbe: {httpGet: {port: 8080, httpHeaders: [{name: Host, value: example.com}]}, periodSeconds: 1}
---
name: grpc-probe
pod:
  containers:
    - name: app
      args: [--loading-ms=3000]
      readinessProbe: {grpc: {port: 8080}, periodSeconds: 1}
ports: [{port: 80, targetPort: 8080, appProtocol: kubernetes.io/h2c}]
---
# AWS Load Balancer Controller. The test opens the gate once the pod has loaded.
name: readiness-gate
pod:
  readinessGates: [{conditionType: example.com/registered}]
  containers:
    - {name: app, args: [--loading-ms=4000]}
---
# nginx in front of an application server
name: probe-in-second-container
pod:
  containers:
    - {name: app, args: [--port=9000], ports: [{containerPort: 9000}]}
    - name: nginx
      args: [--loading-ms=4000]
      ports: [{containerPort: 8080}]
      readinessProbe: {httpGet: {port: 8080}, periodSeconds: 1}
---
name: native-sidecar
pod:
  initContainers:
    - name: envoy
      restartPolicy: Always
      args: [--port=10000, --loading-ms=6000]
      ports: [{name: ingress, containerPort: 10000}]
      readinessProbe: {httpGet: {port: ingress}, periodSeconds: 1}
  containers:
    - {name: app, ports: [{name: http, containerPort: 8080}]}
ports: [{port: 80, targetPort: 10000}]
---
name: late-listener
pod:
  containers:
    - {name: app, args: [--start-delay-ms=3000], ports: [{containerPort: 8080}]}
---
name: metrics-port-first
pod:
  containers:
    - name: app
      args: ["--port=8080,9090"]
      ports: [{name: metrics, containerPort: 9090}, {name: http, containerPort: 8080}]
      readinessProbe: {httpGet: {path: /health, port: http}, periodSeconds: 1}
ports: [{name: metrics, port: 9090}, {name: http, port: 80, targetPort: http}]
---
# Bitnami charts with metrics.enabled
name: exporter-first
annotations: {kubectl.kubernetes.io/default-container: app}
pod:
  containers:
    - {name: exporter, args: [--port=9090], ports: [{name: metrics, containerPort: 9090}]}
    - name: app
      ports: [{name: http, containerPort: 8080}]
      readinessProbe: {httpGet: {port: http}, periodSeconds: 1}
services:
  metrics: {ports: [{name: http, port: 80, targetPort: metrics}]}
---
name: undeclared-port
pod:
  containers:
    - {name: app, args: [--port=3000]}
ports: [{port: 80, targetPort: 3000}]
---
name: stale-container-port
pod:
  containers:
    - {name: app, ports: [{name: http, containerPort: 80}]}
doubt: the pod declares port 80
---
# Spring Boot
name: management-port
annotations: {prometheus.io/port: "8081"}
pod:
  containers:
    - name: app
      args: ["--port=8080,8081", --loading-ms=3000]
      ports: [{containerPort: 8081}, {containerPort: 8080}]
      readinessProbe: {httpGet: {port: 8081}, periodSeconds: 1}
---
# oauth2-proxy
name: auth-proxy
annotations: {kubectl.kubernetes.io/default-container: app}
pod:
  containers:
    - name: app
      ports: [{name: http, containerPort: 8080}]
      readinessProbe: {httpGet: {port: http}, periodSeconds: 1}
    - {name: oauth2-proxy, args: [--port=4180, --start-delay-ms=3000], ports: [{name: proxy, containerPort: 4180}]}
ports: [{port: 80, targetPort: proxy}]
services:
  headless: {clusterIP: None, ports: [{name: http, port: 8080}]}
---
name: https-port-first
pod:
  containers:
    - name: app
      args: ["--port=8080,8443"]
      ports: [{containerPort: 8443}, {containerPort: 8080}]
ports: [{name: secure, port: 443, targetPort: 8443, appProtocol: https}, {name: plain, port: 80, targetPort: 8080}]
---
# Gitea
name: ssh-and-udp
pod:
  containers:
    - name: app
      args: ["--port=3000,2222,8125"]
      ports: [{containerPort: 8125, protocol: UDP}, {name: ssh, containerPort: 2222}, {containerPort: 3000}]
ports: [{name: statsd, port: 80, targetPort: 8125, protocol: UDP}, {name: ui, port: 80, targetPort: 3000}]
services:
  ssh: {ports: [{port: 22, targetPort: ssh}]}
---
# Loki
name: api-on-metrics-port
annotations: {SlimFaas/Port: "3100"}
pod:
  containers:
    - name: app
      args: ["--port=3100,9095,7946"]
      ports:
        - {name: grpc, containerPort: 9095}
        - {name: http-metrics, containerPort: 3100}
        - {name: http-memberlist, containerPort: 7946}
ports: [{name: grpc, port: 9095}, {name: http-metrics, port: 80, targetPort: http-metrics}]
---
name: canary-service
pod:
  containers:
    - name: app
      args: ["--port=8080,8081"]
      ports: [{name: preview, containerPort: 8081}, {name: stable, containerPort: 8080}]
services:
  canary: {ports: [{port: 80, targetPort: preview}]}
---
# MinIO
name: annotated-port
annotations: {SlimFaas/Port: admin}
pod:
  containers:
    - name: app
      args: ["--port=9000,9001"]
      ports: [{name: http, containerPort: 9000}, {name: admin, containerPort: 9001}]
ports: [{name: http, port: 9000}, {name: admin, port: 80, targetPort: admin}]
---
name: proxy-on-admin-port
pod:
  containers:
    - {name: app, ports: [{name: http, containerPort: 8080}]}
    - {name: oauth2-proxy, args: [--port=4180], ports: [{name: proxy, containerPort: 4180}]}
ports: [{name: http-admin, port: 80, targetPort: 4180}]
doubt: the best port is not named like
---
# RabbitMQ
name: broker-console
pod:
  containers:
    - name: app
      args: ["--port=5672,15672"]
      ports: [{name: amqp, containerPort: 5672}, {name: management, containerPort: 15672}]
ports: [{name: amqp, port: 5672}, {name: management, port: 80, targetPort: management}]
doubt: the best port is not named like
---
name: per-pod-service
kind: StatefulSet
selector: {statefulset.kubernetes.io/pod-name: per-pod-service-0}
pod:
  containers:
    - name: app
      args: ["--port=8080,4180"]
      ports: [{name: http, containerPort: 8080}, {name: proxy, containerPort: 4180}]
ports: [{port: 80, targetPort: proxy}]
