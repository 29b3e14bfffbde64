# A Redis primary, and a replica that follows it. It needs Redis on the nodes; or add `image: redis:7`.
name: redis
replicas: 2
command:
  - sh
  - -c
  - |
    [ $(hostname) = redis-0 ] || follow="--replicaof redis-0.redis 6379"
    exec redis-server $follow --protected-mode no --save "" --repl-diskless-sync-delay 0
readinessProbe:
  exec:
    command: [sh, -c, "redis-cli role | grep -qxE 'master|connected'"]
  periodSeconds: 1
  timeoutSeconds: 5
