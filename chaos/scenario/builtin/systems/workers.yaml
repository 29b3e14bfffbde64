# Two allocations in which only clients run, with the node's Python.
name: worker
replicas: 2
command: [sleep, infinity]
network: bridge
terminationGracePeriodSeconds: 0
resources: {requests: {cpu: 100m, memory: 64Mi}}
