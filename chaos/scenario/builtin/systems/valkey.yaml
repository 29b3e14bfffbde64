# A Valkey Cluster of one node, which syncs every write before it acknowledges it.
name: valkey
image: valkey/valkey:9.1.0
command: [valkey-server, --dir, /data, --cluster-enabled, "yes", --appendonly, "yes", --appendfsync, always]
volumes: [{name: data, local: {name: data}}]
volumeMounts: [{name: data, mountPath: /data}]
terminationGracePeriodSeconds: 0
resources: {requests: {cpu: 100m, memory: 64Mi}}
