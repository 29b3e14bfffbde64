# One PostgreSQL server, which accepts connections only from its own container, and notices deadlocks quickly.
name: postgres
image: postgres:15
args: [postgres, -c, deadlock_timeout=20ms, -c, listen_addresses=127.0.0.1]
env: {POSTGRES_PASSWORD: unused, PGUSER: postgres}
volumes: [{name: data, local: {name: data, per_allocation: true}}]
volumeMounts: [{name: data, mountPath: /var/lib/postgresql/data}]
terminationGracePeriodSeconds: 0
resources: {requests: {cpu: 100m, memory: 256Mi}}
