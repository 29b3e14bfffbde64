"""A replicated set with a bug: by default, an element is acknowledged even if no other server has received it."""

import contextlib
import os
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

SERVERS = [f"http://store-{index}.store:8000" for index in range(3)]
COPIES_MIN = int(os.environ.get("COPIES_MIN", "1"))

elements: set[str] = set()


def replicate(element: str) -> int:
    """Send an element to every server, including this one. Return how many stored it."""
    copies = 0
    for server in SERVERS:
        with contextlib.suppress(OSError), urllib.request.urlopen(f"{server}/copy/{element}", timeout=0.3):  # noqa: S310
            copies += 1
    return copies


class Handler(BaseHTTPRequestHandler):
    """Serve /add/ELEMENT and /read for clients, and /copy/ELEMENT for the servers."""

    def do_GET(self) -> None:
        """Handle one request."""
        action, _, element = self.path[1:].partition("/")
        if action == "copy":
            elements.add(element)
        failed = action == "add" and replicate(element) < COPIES_MIN
        self.send_response(503 if failed else 200)
        self.end_headers()
        if action == "read":
            self.wfile.write(" ".join(elements).encode())


ThreadingHTTPServer(("", 8000), Handler).serve_forever()
