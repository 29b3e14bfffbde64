# A Dask scheduler and three workers. Start them and a computation with:
#   skerry run examples/dask/*.yaml --wait --wait-timeout 600
#   skerry logs dask-primes
name: dask-scheduler
image: daskdev/dask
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
replicas: 3
depends_on: [dask-scheduler]
# Workers fetch results from each other. A workload's own address is valid only on its node, so each worker advertises
# its virtual IP, which forwards the declared port.
args:
  - dask
  - worker
  - tcp://dask-scheduler:8786
  - --listen-address=tcp://0.0.0.0:9000
  - --contact-address=tcp://$(POD_IP):9000
  - --nthreads=1
  - --no-nanny
  - --no-dashboard
env:
  POD_IP: {fieldRef: {fieldPath: status.podIP}}
ports: [{containerPort: 9000}]
resources:
  requests: {cpu: 200m, memory: 256Mi}
readinessProbe:
  tcpSocket: {port: 9000}
