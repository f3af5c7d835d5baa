apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: slimfaas
  namespace: default
  labels: {app.kubernetes.io/name: slimfaas}
  annotations:
    # The gateway streams and has limits of its own; ingress-nginx would buffer, cut at 1 MB and give up after a minute.
    nginx.ingress.kubernetes.io/proxy-body-size: "0"
    nginx.ingress.kubernetes.io/proxy-buffering: "off"
    nginx.ingress.kubernetes.io/proxy-request-buffering: "off"
    nginx.ingress.kubernetes.io/proxy-read-timeout: "3600"
    nginx.ingress.kubernetes.io/proxy-send-timeout: "3600"
spec:
  rules:
    - host: slimfaas.example.com
      http:
        # Client routes only: /metrics, /health and /ready are not exposed.
        paths:
          - {path: /function, pathType: Prefix, backend: &gateway {service: {name: slimfaas, port: {name: http}}}}
          - {path: /async-function, pathType: Prefix, backend: *gateway}
          - {path: /async-calls, pathType: Prefix, backend: *gateway}
          - {path: /wake-function, pathType: Prefix, backend: *gateway}
          - {path: /wake-functions, pathType: Exact, backend: *gateway}
          - {path: /status-function, pathType: Prefix, backend: *gateway}
          - {path: /status-functions, pathType: Exact, backend: *gateway}
