# A counter in a virtual machine's memory. Start the cluster with `skerry dev --driver microvm`.
# See docs/guides/runtimes.md.
name: counter
image: busybox:1
network: bridge  # it listens on all addresses, so never fall back to the host network
runtimeClassName: microvm
command:
  - sh
  - -c
  - |
    trap 'echo stopping; exit 0' TERM
    httpd -p 80 -h /dev/shm
    while :; do
      count=$((count + 1))
      echo $count | tee /dev/shm/next && mv /dev/shm/next /dev/shm/index.html
      sleep 1
    done
ports: [{name: http, containerPort: 80}]
readinessProbe: {httpGet: {port: http}, periodSeconds: 1, timeoutSeconds: 5}
resources:
  requests: {cpu: 500m, memory: 32Mi}  # Skerry adds the memory of the guest's kernel and QEMU
