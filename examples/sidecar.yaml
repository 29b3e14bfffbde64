# A Job whose sidecar serves it on localhost, and is stopped when the Job is done. See docs/guides/sidecars.md.
#   skerry run examples/sidecar.yaml --wait
apiVersion: batch/v1
kind: Job
metadata: {name: report}
spec:
  template:
    spec:
      restartPolicy: OnFailure
      initContainers:
        - name: files
          image: busybox
          restartPolicy: Always
          command: [sh, -c, "echo hello >/shared/greeting; trap 'echo bye; exit' TERM; httpd -f -p 8080 -h /shared & wait"]
          startupProbe:
            httpGet: {port: 8080, path: /greeting}
          resources:
            limits: {cpu: 100m, memory: 16Mi}
          volumeMounts: [{name: shared, mountPath: /shared}]
      containers:
        - name: fetch
          image: busybox
          command: [sh, -c, "wget -qO- http://127.0.0.1:8080/greeting && cat /shared/greeting"]
          volumeMounts: [{name: shared, mountPath: /shared}]
      volumes: [{name: shared, emptyDir: {}}]
