# A Redis primary and its replica, without Sentinels.
name: redis
image: redis:7
replicas: 2
env:
  NAME: {fieldRef: {fieldPath: metadata.name}}
command:
  - sh
  - -c
  - |
    [ $NAME = redis-0 ] || follow="--replicaof redis-0.redis 6379"
    exec redis-server $follow --protected-mode no --save "" --repl-diskless-sync-delay 0
terminationGracePeriodSeconds: 0
resources: {requests: {cpu: 100m, memory: 64Mi}}
