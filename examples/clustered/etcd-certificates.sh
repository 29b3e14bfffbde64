#!/bin/sh
# Write ca.crt, tls.crt and tls.key for the members of etcd.yaml into a new directory. They are valid for a year.
set -eu
umask 077
mkdir "${1:?usage: $0 DIRECTORY}"
cd "$1"

certificate() {
  openssl req -x509 -days 365 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc "$@"
}

certificate -subj /CN=etcd-ca -keyout ca.key -out ca.crt
# etcd accepts a peer only if the reverse lookup of its source address matches this wildcard.
certificate -subj /CN=etcd-peer -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key \
  -addext 'subjectAltName=DNS:*.etcd.default.svc.cluster.local' \
  -addext extendedKeyUsage=serverAuth,clientAuth \
  -addext basicConstraints=CA:FALSE
rm ca.key # it must not end up in the secret
