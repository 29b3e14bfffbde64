# Three servers of examples/own-program/store.py, which run with the node's Python.
name: store
replicas: 3
command: [python3, /scripts/store.py]
network: bridge  # it listens on all addresses, so never fall back to the host network
env: {COPIES_MIN: "${copies}"}
terminationGracePeriodSeconds: 0
