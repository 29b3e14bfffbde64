# A web app that counts visits in Redis and keeps notes in PostgreSQL. See docs/guides/example-applications.md.
name: web
image: python:3
network: bridge  # it listens on all addresses, so never fall back to the host network
command: [python3, /app/app.py]
replicas: 2
labels: {app: web}
depends_on: [postgres, redis]
env:
  GREETING: Hello
  PGPASSWORD: {secretKeyRef: {name: postgres, key: password}}
ports: [{name: http, containerPort: 8000}]
securityContext: {runAsUser: 1000}
volumes: [{name: app, configMap: {name: web}}]
volumeMounts: [{name: app, mountPath: /app}]
readinessProbe:
  httpGet: {path: /healthz, port: http}
livenessProbe:
  httpGet: {path: /healthz, port: http}
  initialDelaySeconds: 10
strategy:
  rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: web}
data:
  # It speaks both wire protocols itself, so that the stock Python image is enough.
  app.py: |
    import base64, hashlib, hmac, http.server, json, os, signal, socket, struct, threading


    def count_visit():
        with socket.create_connection(("redis", 6379), 10) as redis, redis.makefile("rb") as replies:
            redis.sendall(b"INCR visits\r\n")
            return int(replies.readline()[1:])


    def query(sql):
        """Log in with SCRAM-SHA-256 (RFC 5802), run `sql`, and return its only column."""
        with socket.create_connection(("postgres", 5432), 10) as postgres, postgres.makefile("rb") as replies:

            def exchange(kind, body, until):
                postgres.sendall(kind + struct.pack("!i", len(body) + 4) + body)
                received = []
                while not received or received[-1][0] != until:
                    kind, size = struct.unpack("!ci", replies.read(5))
                    received.append((kind, replies.read(size - 4)))
                    if kind == b"E":
                        raise OSError(received[-1][1])
                return received

            exchange(b"", b"\0\3\0\0user\0postgres\0\0", until=b"R")
            hello = b"n=,r=" + os.urandom(16).hex().encode()
            first = b"SCRAM-SHA-256\0" + struct.pack("!i", len(hello) + 3) + b"n,," + hello
            challenge = exchange(b"p", first, until=b"R")[-1][1][4:]
            nonce, salt, rounds = (part[2:] for part in challenge.split(b","))
            salted = hashlib.pbkdf2_hmac("sha256", os.environb[b"PGPASSWORD"], base64.b64decode(salt), int(rounds))
            key, final = hmac.digest(salted, b"Client Key", "sha256"), b"c=biws,r=" + nonce
            signature = hmac.digest(hashlib.sha256(key).digest(), b",".join([hello, challenge, final]), "sha256")
            proof = base64.b64encode(bytes(a ^ b for a, b in zip(key, signature)))
            exchange(b"p", final + b",p=" + proof, until=b"Z")
            rows = exchange(b"Q", sql.encode() + b"\0", until=b"Z")
            postgres.sendall(b"X\0\0\0\4")
            return [body[6:].decode() for kind, body in rows if kind == b"D"]


    class Handler(http.server.BaseHTTPRequestHandler):
        timeout = 10

        def do_GET(self):
            if self.path == "/healthz":
                return self.reply({})
            self.reply({
                "message": f"{os.environ['GREETING']} from {socket.gethostname()} on {os.environ['SKERRY_NODE']}",
                "visits": count_visit(),
                "notes": query("SELECT note FROM notes"),
            })

        def do_POST(self):
            note = self.rfile.read(min(abs(int(self.headers["Content-Length"])), 1000))
            query(f"INSERT INTO notes VALUES (convert_from(decode('{note.hex()}', 'hex'), 'UTF8'))")
            self.do_GET()

        def reply(self, value):
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(value).encode() + b"\n")


    query("SELECT pg_advisory_xact_lock(1); CREATE TABLE IF NOT EXISTS notes (note text NOT NULL)")
    with http.server.ThreadingHTTPServer(("", 8000), Handler) as server:
        server.daemon_threads = False  # finish the open requests before exiting
        signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
        server.serve_forever()
