# A web service with five allocations. An update replaces one of them, the canary, and waits for `skerry job promote`.
# See docs/guides/gateway.md. The nodes need root, so that each allocation has its own port.
name: web
replicas: 5
env: {VERSION: v1}
command:
  - python3
  - -c
  - |
    import http.server, os

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            body = f"{os.environ['VERSION']} on {os.environ['SKERRY_NODE']}\n".encode()
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    http.server.ThreadingHTTPServer((os.environ["SKERRY_LISTEN_IP"], 8000), Handler).serve_forever()
ports: [{name: http, containerPort: 8000}]
readinessProbe: {tcpSocket: {port: 8000}, periodSeconds: 1}
shutdown_delay_seconds: 1  # lets the gateways stop sending requests first
strategy: {canary: 1}
resources:
  requests: {cpu: 100m, memory: 32Mi}
