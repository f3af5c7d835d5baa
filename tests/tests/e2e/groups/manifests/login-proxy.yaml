# nginx asks the member `login` before each request, as an ingress controller asks oauth2-proxy.
apiVersion: v1
kind: Service
metadata: {name: login-proxy}
spec:
  selector: {app: login-proxy}
  ports: [{port: 80, targetPort: 8000}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: login-proxy}
spec:
  selector: {matchLabels: {app: login-proxy}}
  template:
    metadata: {labels: {app: login-proxy}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: nginx
          image: host
          command: [sh, -c, 'echo "$CONFIG" >/tmp/nginx.conf; exec ${NGINX} -e stderr -p /tmp -c nginx.conf']
          env:
            - name: CONFIG
              value: |
                daemon off; master_process off; pid nginx.pid; events {}
                http {
                  access_log off;
                  client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
                  proxy_read_timeout 5m;
                  server {
                    listen 8000;
                    location / { auth_request /auth; proxy_pass http://${WEB}; }
                    location = /auth { internal; proxy_pass http://${LOGIN}; }
                  }
                }
          readinessProbe: {tcpSocket: {port: 8000}, periodSeconds: 2, timeoutSeconds: 10}
          securityContext: {runAsUser: 65534}
