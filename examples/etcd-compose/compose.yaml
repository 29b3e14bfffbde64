# Three etcd members, as many public Compose files have them: a service for each, and no volume or restart policy.
x-member: &member
  image: ${ETCD_IMAGE:-quay.io/coreos/etcd:v3.5.16}
  environment:
    ETCD_INITIAL_CLUSTER: etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
    ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
    ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  stop_grace_period: 1s

services:
  etcd1:
    <<: *member
    command: etcd --name etcd1 --initial-advertise-peer-urls http://etcd1:2380 --advertise-client-urls http://etcd1:2379
  etcd2:
    <<: *member
    command: etcd --name etcd2 --initial-advertise-peer-urls http://etcd2:2380 --advertise-client-urls http://etcd2:2379
  etcd3:
    <<: *member
    command: etcd --name etcd3 --initial-advertise-peer-urls http://etcd3:2380 --advertise-client-urls http://etcd3:2379
