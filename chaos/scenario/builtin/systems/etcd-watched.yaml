# Three etcd members that keep their data. Beside each, a watch writes the events below log/ to a file.
name: etcd
image: quay.io/coreos/etcd:v${version}
replicas: 3
env:
  NAME: {fieldRef: {fieldPath: metadata.name}}
  ETCD_DATA_DIR: /data/etcd
  ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  ETCD_INITIAL_CLUSTER: etcd-0=http://etcd-0.etcd:2380,etcd-1=http://etcd-1.etcd:2380,etcd-2=http://etcd-2.etcd:2380
command:
  - sh
  - -c
  - |
    # etcdctl ends a watch when the member has no leader. With a long timeout, etcd-0 never notices a short cut.
    [ $NAME = etcd-0 ] && patience="--election-timeout=50000 --initial-election-tick-advance=false"
    (until etcdctl get log; do :; done; etcdctl watch log/ --prefix --rev=1 >/tmp/events) &
    exec etcd --name=$NAME --snapshot-count=${snapshot_count} $patience \
      --advertise-client-urls=http://$NAME.etcd:2379 --initial-advertise-peer-urls=http://$NAME.etcd:2380
volumes: [{name: data, local: {name: etcd-watched, per_allocation: true}}]
volumeMounts: [{name: data, mountPath: /data}]
readinessProbe: {exec: {command: [sh, -c, "[ -e /tmp/events ]"]}, periodSeconds: 1}
terminationGracePeriodSeconds: 0
resources: {requests: {cpu: 100m, memory: 128Mi}}
