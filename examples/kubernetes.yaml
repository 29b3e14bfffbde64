# A web server as Kubernetes manifests. Run it with: skerry run examples/kubernetes.yaml --wait
apiVersion: v1
kind: ConfigMap
metadata: {name: site}
data:
  index.html: |
    Hello from Skerry
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: site}
spec:
  replicas: 2
  selector:
    matchLabels: {app: site}
  template:
    metadata:
      labels: {app: site}
    spec:
      containers:
        - name: nginx
          image: nginx:1
          readinessProbe:
            httpGet: {path: /, port: 80}
          volumeMounts:
            - {name: pages, mountPath: /usr/share/nginx/html}
      volumes:
        - name: pages
          configMap: {name: site}
---
apiVersion: v1
kind: Service
metadata: {name: www}
spec:
  selector: {app: site}
  ports:
    - {port: 8080, targetPort: 80}
