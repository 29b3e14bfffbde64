# A counter that lives in the memory of a shell, and continues after `skerry migrate counter.0`.
# Start the cluster with `skerry dev --driver gvisor`. See docs/guides/migration.md.
name: counter
image: busybox:1
network: bridge  # it listens on all addresses, so never fall back to the host network
runtimeClassName: gvisor
on_disconnect: stop  # never two copies
command:
  - sh
  - -c
  - |
    httpd -h /root
    while true; do
      let n=n+1
      echo $n | tee /root/next && mv /root/next /root/index.html
      sleep 1
    done
ports: [{name: http, containerPort: 80}]
terminationGracePeriodSeconds: 1
resources:
  requests: {cpu: 100m, memory: 128Mi}
  limits: {memory: 256Mi}
