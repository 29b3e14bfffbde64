# One Redis server that keeps an append-only file on a volume.
name: redis
image: redis:7
command: [redis-server, --dir, /data, --save, "", --appendonly, "yes", --appendfsync, "${appendfsync}"]
volumes: [{name: data, local: {name: data}}]
volumeMounts: [{name: data, mountPath: /data}]
terminationGracePeriodSeconds: 0
resources: {requests: {cpu: 100m, memory: 64Mi}}
