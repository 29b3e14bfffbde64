# nginx in front of the web app, on port 8080 of its node. See docs/guides/example-applications.md.
name: nginx
image: nginx:1
network: bridge  # it listens on all addresses, so never fall back to the host network
depends_on: [web]  # nginx exits if it cannot resolve the name
ports: [{containerPort: 80, hostPort: 8080}]
volumes: [{name: config, configMap: {name: nginx}}]
volumeMounts: [{name: config, mountPath: /etc/nginx/conf.d}]
readinessProbe:
  tcpSocket: {port: 80}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: nginx}
data:
  default.conf: |
    server {
        listen 80;
        location / { proxy_pass http://web:8000; }
    }
