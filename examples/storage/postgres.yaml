# The node's own PostgreSQL, with its data on a local volume. See docs/guides/storage.md.
name: postgres
command: [/bin/sh, -ec]
args:
  - |
    PATH=$(ls -d /usr/lib/postgresql/*/bin | tail -1):$PATH
    [ -e /data/PG_VERSION ] || initdb --auth=trust --username=postgres /data
    exec postgres -D /data -k /run
securityContext: {runAsUser: 999}
resources: {requests: {memory: 256Mi}}
volumes: [{name: data, local: {name: postgres}}]
volumeMounts: [{name: data, mountPath: /data}]
