name: ovsdb
replicas: 3
command: [/scripts/start.sh]
network: bridge  # it listens on all addresses, so never fall back to the host network
volumes: [{name: data, local: {name: data, per_allocation: true}}]
volumeMounts: [{name: data, mountPath: /data}]
terminationGracePeriodSeconds: 0
