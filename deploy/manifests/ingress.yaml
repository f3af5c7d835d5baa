# Rendered from the Helm chart by deploy/manifests/render.sh. docs/operations/kubernetes.md explains how to apply it.
---
# Source: slimfaas/templates/ingress.yaml
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: slimfaas
  namespace: "slimfaas"
  labels:
    app.kubernetes.io/name: slimfaas
    app.kubernetes.io/instance: "slimfaas"
    app.kubernetes.io/version: "0.1.0"
  annotations:
    # The gateway streams and has limits of its own; ingress-nginx would buffer, cut at 1 MB and give up after a minute.
    nginx.ingress.kubernetes.io/proxy-body-size: "0"
    nginx.ingress.kubernetes.io/proxy-buffering: "off"
    nginx.ingress.kubernetes.io/proxy-read-timeout: "3600"
    nginx.ingress.kubernetes.io/proxy-request-buffering: "off"
    nginx.ingress.kubernetes.io/proxy-send-timeout: "3600"
spec:
  rules:
    - host: "slimfaas.example.com"
      http:
        paths:
          - path: "/function"
            pathType: Prefix
            backend: {service: {name: slimfaas, port: {name: http}}}
          - path: "/async-function"
            pathType: Prefix
            backend: {service: {name: slimfaas, port: {name: http}}}
          - path: "/async-calls"
            pathType: Prefix
            backend: {service: {name: slimfaas, port: {name: http}}}
          - path: "/publish-event"
            pathType: Prefix
            backend: {service: {name: slimfaas, port: {name: http}}}
          - path: "/events"
            pathType: Exact
            backend: {service: {name: slimfaas, port: {name: http}}}
          - path: "/job/"
            pathType: Prefix
            backend: {service: {name: slimfaas, port: {name: http}}}
          - path: "/job-schedules"
            pathType: Prefix
            backend: {service: {name: slimfaas, port: {name: http}}}
          - path: "/wake-function"
            pathType: Prefix
            backend: {service: {name: slimfaas, port: {name: http}}}
          - path: "/wake-functions"
            pathType: Exact
            backend: {service: {name: slimfaas, port: {name: http}}}
          - path: "/status-function"
            pathType: Prefix
            backend: {service: {name: slimfaas, port: {name: http}}}
          - path: "/status-functions"
            pathType: Exact
            backend: {service: {name: slimfaas, port: {name: http}}}
