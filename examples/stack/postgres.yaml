# PostgreSQL, with its password in a secret and its data on a local volume. See docs/guides/example-applications.md.
apiVersion: v1
kind: Secret
metadata: {name: postgres}
stringData: {password: only-an-example}  # for a real one, use `skerry secret put`
---
name: postgres
image: postgres:15
network: bridge  # it listens on all addresses, so never fall back to the host network
env:
  POSTGRES_PASSWORD: {secretKeyRef: {name: postgres, key: password}}
ports: [{containerPort: 5432}]
ingress: [{labels: {app: web}}]
resources:
  requests: {cpu: 200m, memory: 256Mi}
volumes: [{name: data, local: {name: postgres}}]
volumeMounts: [{name: data, mountPath: /var/lib/postgresql/data}]
readinessProbe:
  exec: {command: [pg_isready, --host, 127.0.0.1]}
  timeoutSeconds: 5
