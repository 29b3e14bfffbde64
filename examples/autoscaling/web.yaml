# A service that scales between 0 and 4 allocations with its request rate. See docs/guides/autoscaling.md.
name: elastic
command:
  - python3
  - -c
  - |
    import http.server, os

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            body = os.environ["SKERRY_ALLOCATION"].encode()
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    http.server.ThreadingHTTPServer.request_queue_size = 128
    address = os.environ["SKERRY_LISTEN_IP"], int(os.environ["SKERRY_PORT_HTTP"])
    http.server.ThreadingHTTPServer(address, Handler).serve_forever()
ports: [{name: http, containerPort: 8000}]
readinessProbe: {tcpSocket: {port: http}, periodSeconds: 1}
shutdown_delay_seconds: 1  # lets the gateways stop sending requests first
autoscaling:
  minReplicas: 0
  maxReplicas: 4
  metrics:
    - {name: requests, averageValue: 5}  # per second and allocation
  behavior:
    scaleDown: {stabilizationWindowSeconds: 3}  # short, to watch it work; the default is 300
