name: store
image: store:dev
network: bridge  # it listens on all addresses, so never fall back to the host network
replicas: 3
env: {COPIES_MIN: "${copies}"}
terminationGracePeriodSeconds: 0
