# Three etcd members. The tags cover amd64 and arm64 since 3.5.0.
name: etcd
image: quay.io/coreos/etcd:v${version}
replicas: 3
env:
  NAME: {fieldRef: {fieldPath: metadata.name}}
command:
  - etcd
  - --name=$(NAME)
  - --data-dir=/data/etcd
  - --listen-client-urls=http://0.0.0.0:2379
  - --advertise-client-urls=http://$(NAME).etcd:2379
  - --listen-peer-urls=http://0.0.0.0:2380
  - --initial-advertise-peer-urls=http://$(NAME).etcd:2380
  - --initial-cluster=etcd-0=http://etcd-0.etcd:2380,etcd-1=http://etcd-1.etcd:2380,etcd-2=http://etcd-2.etcd:2380
  - --pre-vote=${pre_vote}
volumes: [{name: data, emptyDir: {}}]  # a member that a kill leaves without its log cannot rejoin
volumeMounts: [{name: data, mountPath: /data}]
readinessProbe: {httpGet: {path: /health, port: 2379}, periodSeconds: 1, timeoutSeconds: 5}
terminationGracePeriodSeconds: 0
resources: {requests: {cpu: 100m, memory: 128Mi}}
