# A Redis Cluster of three shards with one replica each, and a Job that forms it.
# See docs/guides/example-applications.md.
#   openssl rand -hex 16 | tr -d '\n' | skerry secret put redis --from-file password=-
#   skerry run examples/clustered/redis-cluster.yaml --wait
apiVersion: v1
kind: Service
metadata: {name: redis-cluster}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # no member is ready until the Job has found them all
  selector: {app: redis-cluster}
  ports: [{name: redis, port: 6379}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: redis-cluster}
spec:
  serviceName: redis-cluster
  replicas: 6
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: redis-cluster}}
  template:
    metadata: {labels: {app: redis-cluster}}
    spec:
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector: {matchLabels: {app: redis-cluster}}
      containers:
        - name: redis
          image: redis:7
          command:
            - sh
            - -c
            - |
              cat >/tmp/redis.conf <<EOF
              dir /data
              appendonly yes
              cluster-enabled yes
              cluster-node-timeout 5000
              repl-diskless-sync-delay 0
              requirepass $REDISCLI_AUTH
              masterauth $REDISCLI_AUTH
              EOF
              exec redis-server /tmp/redis.conf
          env:
            - {name: REDISCLI_AUTH, valueFrom: {secretKeyRef: {name: redis, key: password}}}
          ports: [{name: redis, containerPort: 6379}]
          readinessProbe:
            exec:
              command:
                - sh
                - -c
                - redis-cli cluster info | grep -q cluster_state:ok && redis-cli role | grep -qxE 'master|connected'
            timeoutSeconds: 5
          resources:
            requests: {cpu: 50m, memory: 64Mi}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: redis-cluster-create}
spec:
  template:
    spec:
      restartPolicy: Never
      containers:
        - name: create
          image: redis:7
          command:
            - sh
            - -c
            - |
              for index in 0 1 2 3 4 5; do
                name=redis-cluster-$index.redis-cluster
                until timeout 3 redis-cli -h $name ping | grep -q PONG; do sleep 1; done
                host=$(getent hosts $name)
                members="$members ${host%% *}:6379"
              done
              exec redis-cli --cluster create $members --cluster-replicas 1 --cluster-yes
          env:
            - {name: REDISCLI_AUTH, valueFrom: {secretKeyRef: {name: redis, key: password}}}
