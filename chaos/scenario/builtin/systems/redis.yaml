# A Redis primary and two replicas. Each has a Sentinel beside it, and two Sentinels replace a silent primary after 2 s.
name: redis
image: redis:7
replicas: 3
command:
  - sh
  - -c
  - |
    until first=$(getent hosts redis-0.redis); do sleep 0.2; done
    first=${first%% *}
    [ $first = $SKERRY_IP ] || follow="--replicaof $first 6379"
    redis-server $follow --protected-mode no --save "" --repl-diskless-sync-delay 0 \
      --min-replicas-to-write ${min_replicas} --min-replicas-max-lag 2 &

    # A Sentinel asks the primary for its replicas at once, and then only every 10 s.
    until [ "$(redis-cli -h $first info replication | grep -c state=online)" = 2 ]; do sleep 0.2; done
    cat >/tmp/sentinel.conf <<EOF
    sentinel monitor main $first 6379 2
    sentinel down-after-milliseconds main 2000
    sentinel failover-timeout main 2000
    EOF
    exec redis-server /tmp/sentinel.conf --sentinel
readinessProbe:
  exec:
    command: [sh, -c, "redis-cli -p 26379 info sentinel | grep -q status=ok.*slaves=2,sentinels=3"]
  periodSeconds: 1
  timeoutSeconds: 5
terminationGracePeriodSeconds: 0
resources: {requests: {cpu: 100m, memory: 64Mi}}
