"""A registry on a slow connection."""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

PIECES = 40
LARGE_BYTES = 100_000


@contextlib.contextmanager
def slow_image(layout: Path, duration_s: float, *, stalls: bool = False) -> Iterator[str]:
    """Serve a layout's image, and yield its name. A large layer takes `duration_s`, or stalls half way."""
    manifest = json.loads((layout / "index.json").read_text())["manifests"][0]
    closed = threading.Event()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            digest = self.path if "sha256:" in self.path else manifest["digest"]
            data = (layout / "blobs/sha256" / digest[-64:]).read_bytes()
            self.send_response(200)
            self.send_header("Content-Type", manifest["mediaType"])
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            size = len(data) // PIECES + 1
            with contextlib.suppress(ConnectionError):
                for piece in range(PIECES):
                    if len(data) > LARGE_BYTES:
                        closed.wait(None if stalls and piece == PIECES // 2 else duration_s / PIECES)
                    self.wfile.write(data[piece * size : (piece + 1) * size])

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"127.0.0.1:{server.server_port}/slow:1"
        finally:
            closed.set()
            server.shutdown()
