# Redis from its stock image. See docs/guides/images.md.
name: redis
image: redis:7
network: bridge  # it listens on all addresses, so never fall back to the host network
args: [--appendonly, "yes"]
resources:
  requests: {cpu: 100m, memory: 64Mi}
  limits: {memory: 128Mi}
