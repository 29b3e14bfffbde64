# A master and a volume server in one process.
name: seaweedfs
command:
  - sh
  - -c
  - |
    if ${fix}; then weed fix /data; fi
    exec weed server -dir=/data -ip=127.0.0.1 -master.peers=none -master.telemetry=false -volume.max=1
network: bridge
volumes: [{name: data, local: {name: data}}]
volumeMounts: [{name: data, mountPath: /data}]
terminationGracePeriodSeconds: 0
