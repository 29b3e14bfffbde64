# The node's beanstalkd, with a sync after every write (-f 0). -z is the largest job, in bytes.
name: beanstalkd
command: [beanstalkd, -b, /data, -f, "0", -s, "${log_bytes}", -z, "10000"]
network: bridge  # it listens on all addresses, so never fall back to the host network
volumes: [{name: data, local: {name: data}}]
volumeMounts: [{name: data, mountPath: /data}]
readinessProbe: {tcpSocket: {port: 11300}, periodSeconds: 1}
