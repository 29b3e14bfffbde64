# Three NATS servers with JetStream. The image has no client, so those run beside them with the node's Python.
name: nats
image: nats:2.9.10-alpine
replicas: 3
env:
  NAME: {fieldRef: {fieldPath: metadata.name}}
command:
  - nats-server
  - --name=$(NAME)
  - --jetstream
  - --store_dir=/data
  - --cluster_name=main
  - --cluster=nats://0.0.0.0:6222
  - --routes=nats://nats-0.nats:6222,nats://nats-1.nats:6222,nats://nats-2.nats:6222
volumes: [{name: data, local: {name: data, per_allocation: true}}]
volumeMounts: [{name: data, mountPath: /data}]
terminationGracePeriodSeconds: 0
resources: {requests: {cpu: 100m, memory: 128Mi}}
---
name: client
replicas: 3
command: [sleep, infinity]
terminationGracePeriodSeconds: 0
