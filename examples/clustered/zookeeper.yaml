# A ZooKeeper ensemble of three servers. See docs/guides/example-applications.md.
#   skerry run examples/clustered/zookeeper.yaml --wait
apiVersion: v1
kind: ConfigMap
metadata: {name: zookeeper}
data:
  zoo.cfg: |
    dataDir=/data
    clientPort=2181
    tickTime=2000
    initLimit=10
    syncLimit=5
    admin.enableServer=false
    server.1=zookeeper-0.zookeeper:2888:3888
    server.2=zookeeper-1.zookeeper:2888:3888
    server.3=zookeeper-2.zookeeper:2888:3888
---
apiVersion: v1
kind: Service
metadata: {name: zookeeper}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # servers must find each other to become ready
  selector: {app: zookeeper}
  ports: [{name: client, port: 2181}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: zookeeper}
spec:
  serviceName: zookeeper
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: zookeeper}}
  template:
    metadata: {labels: {app: zookeeper}}
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: zookeeper}}}
      containers:
        - name: zookeeper
          image: zookeeper:3.8
          command:
            - sh
            - -c
            - |
              expr "${NAME##*-}" + 1 >/data/myid
              exec zkServer.sh start-foreground /config/zoo.cfg
          env:
            - {name: NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: SERVER_JVMFLAGS, value: -Xmx128m}
          ports: [{name: client, containerPort: 2181}]
          readinessProbe:
            exec: {command: [sh, -c, "echo srvr | nc 127.0.0.1 2181 | grep -qE 'Mode: (leader|follower)'"]}
            timeoutSeconds: 5
          resources:
            requests: {cpu: 200m, memory: 384Mi}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /config}
      volumes:
        - {name: config, configMap: {name: zookeeper}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
