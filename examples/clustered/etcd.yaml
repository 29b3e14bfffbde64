# Three etcd members that authenticate each other with certificates. See docs/guides/example-applications.md.
#   examples/clustered/etcd-certificates.sh etcd-peer
#   skerry secret put etcd-peer --from-file etcd-peer
#   skerry run examples/clustered/etcd.yaml --wait
apiVersion: v1
kind: Service
metadata: {name: etcd}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # members must find each other to become ready
  selector: {app: etcd}
  ports: [{name: client, port: 2379}, {name: peer, port: 2380}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: etcd}
spec:
  serviceName: etcd
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: etcd}}
  template:
    metadata: {labels: {app: etcd}}
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: etcd}}}
      containers:
        - name: etcd
          image: quay.io/coreos/etcd:v3.5.17
          command:
            - /usr/local/bin/etcd
            - --name=$(NAME)
            - --data-dir=/data/etcd
            - --listen-client-urls=http://0.0.0.0:2379
            - --advertise-client-urls=http://$(NAME).$(DOMAIN):2379
            - --listen-peer-urls=https://$(POD_IP):2380
            - --initial-advertise-peer-urls=https://$(NAME).$(DOMAIN):2380
            - "--initial-cluster=\
              etcd-0=https://etcd-0.$(DOMAIN):2380,\
              etcd-1=https://etcd-1.$(DOMAIN):2380,\
              etcd-2=https://etcd-2.$(DOMAIN):2380"
            - --peer-client-cert-auth
            - --peer-trusted-ca-file=/tls/ca.crt
            - --peer-cert-file=/tls/tls.crt
            - --peer-key-file=/tls/tls.key
          env:
            - {name: NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: DOMAIN, value: etcd.default.svc.cluster.local}
          ports: [{name: client, containerPort: 2379}, {name: peer, containerPort: 2380}]
          readinessProbe:
            httpGet: {path: /health, port: client}
            timeoutSeconds: 5
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - {name: tls, secret: {secretName: etcd-peer}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
