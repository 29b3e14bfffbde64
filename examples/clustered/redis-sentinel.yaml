# A Redis primary with two replicas, and three Sentinels that replace a failed primary.
# See docs/guides/example-applications.md.
#   openssl rand -hex 16 | tr -d '\n' | skerry secret put redis --from-file password=-
#   skerry run examples/clustered/redis-sentinel.yaml --wait
apiVersion: v1
kind: Service
metadata: {name: redis}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # the Sentinels look up redis-0 while it waits for them
  selector: {app: redis}
  ports: [{name: redis, port: 6379}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: redis}
spec:
  serviceName: redis
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: redis}}
  template:
    metadata: {labels: {app: redis}}
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: redis}}}
      containers:
        - name: redis
          image: redis:7
          command:
            - sh
            - -c
            - |
              # Only the Sentinels know the current primary. If it is down, wait until they have replaced it.
              find_primary() {
                primary=$(timeout 3 redis-cli -h sentinel -p 26379 sentinel get-master-addr-by-name main | head -n 1)
                [ -n "$primary" ] || return 1
                [ "$primary" = "$POD_IP" ] || timeout 3 redis-cli -h "$primary" role | grep -qx master
              }
              until find_primary; do sleep 1; done

              cat >/tmp/redis.conf <<EOF
              dir /data
              appendonly yes
              repl-diskless-sync-delay 0
              requirepass $REDISCLI_AUTH
              masterauth $REDISCLI_AUTH
              EOF
              [ "$primary" = "$POD_IP" ] || echo "replicaof $primary 6379" >>/tmp/redis.conf
              exec redis-server /tmp/redis.conf
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: REDISCLI_AUTH, valueFrom: {secretKeyRef: {name: redis, key: password}}}
          ports: [{name: redis, containerPort: 6379}]
          readinessProbe:
            exec: {command: [sh, -c, "redis-cli role | grep -qxE 'master|connected'"]}
            timeoutSeconds: 5
          resources:
            requests: {cpu: 100m, memory: 64Mi}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Service
metadata: {name: sentinel}
spec:
  clusterIP: None
  selector: {app: sentinel}
  ports: [{name: sentinel, port: 26379}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: sentinel}
spec:
  serviceName: sentinel
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: sentinel}}
  template:
    metadata: {labels: {app: sentinel}}
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: sentinel}}}
      containers:
        - name: sentinel
          image: redis:7
          command:
            - sh
            - -c
            - |
              # Sentinel keeps its state in this file, so redis-0 is the primary only at first.
              if [ ! -s /data/sentinel.conf ]; then
                until first=$(getent hosts redis-0.redis); do sleep 1; done
                cat >/data/sentinel.conf <<EOF
              requirepass $REDISCLI_AUTH
              sentinel monitor main ${first%% *} 6379 2
              sentinel auth-pass main $REDISCLI_AUTH
              sentinel down-after-milliseconds main 5000
              sentinel failover-timeout main 10000
              EOF
              fi
              exec redis-server /data/sentinel.conf --sentinel
          env:
            - {name: REDISCLI_AUTH, valueFrom: {secretKeyRef: {name: redis, key: password}}}
          ports: [{name: sentinel, containerPort: 26379}]
          readinessProbe:
            tcpSocket: {port: sentinel}
          resources:
            requests: {cpu: 50m, memory: 32Mi}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Mi}}}
