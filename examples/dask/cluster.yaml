# A Dask scheduler and three workers. Start them and a computation with:
#   skerry run examples/dask/*.yaml --wait --wait-timeout 600
#   skerry logs dask-primes
name: dask-scheduler
image: daskdev/dask
network: bridge  # it listens on all addresses, so never fall back to the host network
args: [dask, scheduler, --no-dashboard]
env:
  DASK_DISTRIBUTED__SCHEDULER__WORKER_TTL: 15s  # give up on a silent worker; the default is 5 minutes
ports: [{containerPort: 8786}]
resources:
  requests: {cpu: 100m, memory: 256Mi}
readinessProbe:
  tcpSocket: {port: 8786}
---
name: dask-worker
image: daskdev/dask
network: bridge  # it listens on all addresses, so never fall back to the host network
replicas: 3
depends_on: [dask-scheduler]
args: [dask, worker, "tcp://dask-scheduler:8786", --worker-port=9000, --nthreads=1, --no-nanny, --no-dashboard]
resources:
  requests: {cpu: 200m, memory: 256Mi}
readinessProbe:
  tcpSocket: {port: 9000}
