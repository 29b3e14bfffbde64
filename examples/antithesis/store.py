"""A store of lines with a planted bug: unless FLUSH is 1, it acknowledges an entry that is only in its buffer."""

import os
import socketserver


class Handler(socketserver.StreamRequestHandler):
    """Serve one request: ``add ENTRY`` or ``list``."""

    timeout = 1

    def handle(self) -> None:
        """Respond with lines, of which the last is ``ok``."""
        request = self.rfile.readline()
        if request.startswith(b"add "):
            log.write(request.removeprefix(b"add "))
            if os.environ["FLUSH"] == "1":
                log.flush()
        else:
            log.seek(0)
            self.wfile.write(log.read())
        self.wfile.write(b"ok\n")


socketserver.TCPServer.allow_reuse_address = True
with open("/entries", "a+b") as log:
    socketserver.TCPServer(("", 7000), Handler).serve_forever()
