"""Count visits in Redis, and keep notes in PostgreSQL. It speaks both protocols itself, so it needs no packages."""

import http.server
import os
import signal
import socket
import struct
import sys
from pathlib import Path

TIMEOUT_S = 1
PASSWORD = Path("/run/secrets/db-password").read_bytes().strip()


def count_visit():
    """Return the number of this visit."""
    with socket.create_connection(("redis", 6379), TIMEOUT_S) as redis, redis.makefile("rb") as replies:
        redis.sendall(b"INCR visits\r\n")
        return int(replies.readline()[1:])


def query(sql, timeout_s=TIMEOUT_S):
    """Run `sql`, and return its only column. Raises OSError."""
    with socket.create_connection(("db", 5432), timeout_s) as db, db.makefile("rb") as replies:

        def exchange(kind, body, until):
            db.sendall(kind + struct.pack("!i", len(body) + 4) + body)
            rows = []
            while header := replies.read(5):
                kind, size = struct.unpack("!ci", header)
                body = replies.read(size - 4)
                if kind == b"E":
                    raise OSError(body)
                if kind == b"D":
                    rows.append(body[6:].decode())
                if kind == until:
                    return rows
            raise OSError("the connection was closed")

        exchange(b"", b"\0\3\0\0user\0postgres\0\0", until=b"R")
        exchange(b"p", PASSWORD + b"\0", until=b"Z")
        return exchange(b"Q", sql.encode() + b"\0", until=b"Z")


class Handler(http.server.BaseHTTPRequestHandler):
    """``GET /`` greets, ``GET /notes`` lists the notes, and ``POST /notes`` adds one."""

    def do_GET(self):
        """Answer a GET request."""
        if self.path == "/notes":
            self.reply(lambda: "\n".join(query("SELECT note FROM notes")))
        elif self.path == "/healthz":
            self.reply(lambda: "ok")
        else:
            self.reply(lambda: f"{os.environ['GREETING']} from {socket.gethostname()}, visit {count_visit()}")

    def do_POST(self):
        """Store the request's body as a note."""
        note = self.rfile.read(min(abs(int(self.headers["Content-Length"])), 1000))
        sql = f"INSERT INTO notes VALUES (convert_from(decode('{note.hex()}', 'hex'), 'UTF8')) RETURNING note"  # noqa: S608
        self.reply(lambda: query(sql)[0])

    def reply(self, compute):
        """Send the text that `compute` returns, or status 503 if a database fails."""
        try:
            status, text = 200, compute()
        except OSError as error:
            status, text = 503, str(error)
        self.send_response(status)
        self.end_headers()
        self.wfile.write(f"{text}\n".encode())


signal.signal(signal.SIGTERM, lambda *_: sys.exit())
query("SELECT pg_advisory_xact_lock(1); CREATE TABLE IF NOT EXISTS notes (note text NOT NULL)", timeout_s=30)
http.server.ThreadingHTTPServer(("", 8000), Handler).serve_forever()
