# Redis, with its data on a local volume. See docs/guides/example-applications.md.
name: redis
image: redis:7
network: bridge  # it listens on all addresses, so never fall back to the host network
args: [--appendonly, "yes"]
ports: [{containerPort: 6379}]
ingress: [{labels: {app: web}}]
volumes: [{name: data, local: {name: redis}}]
volumeMounts: [{name: data, mountPath: /data}]
readinessProbe:
  exec: {command: [sh, -c, "redis-cli ping | grep PONG"]}
  timeoutSeconds: 5
