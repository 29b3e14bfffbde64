# nginx on gVisor's kernel. Start the cluster with `skerry dev --driver gvisor`. See docs/guides/runtimes.md.
name: sandboxed
image: nginx:1
network: bridge  # it listens on all addresses, so never fall back to the host network
runtimeClassName: gvisor
ports: [{name: http, containerPort: 80}]
readinessProbe: {httpGet: {port: http}, periodSeconds: 1}
resources:
  requests: {cpu: 100m, memory: 128Mi}
  limits: {memory: 256Mi}
