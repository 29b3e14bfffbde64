# One MariaDB server, which accepts connections only from its own container.
name: mariadb
image: mariadb:10.11
args: [mariadbd, --bind-address=127.0.0.1, "--innodb-snapshot-isolation=${snapshot_isolation}"]
env: {MARIADB_ALLOW_EMPTY_ROOT_PASSWORD: "1", MARIADB_INITDB_SKIP_TZINFO: "1"}
volumes: [{name: data, local: {name: data, per_allocation: true}}]
volumeMounts: [{name: data, mountPath: /var/lib/mysql}]
terminationGracePeriodSeconds: 0
resources: {requests: {cpu: 100m, memory: 256Mi}}
