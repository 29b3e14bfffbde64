"""A server for a function to call, which records what reaches it."""

from __future__ import annotations

import contextlib
import socket
import socketserver
import ssl
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

from cluster.identity.certificates import CA, CERTIFICATE, KEY, Authority, Role

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
Reply = bytes | Callable[[socket.socket], object]


class Upstream(socketserver.ThreadingTCPServer):
    """Send `reply` for each request, or call it with the connection, and then close the connection."""

    daemon_threads = True

    def __init__(self, reply: Reply, address: tuple[str, int], tls: ssl.SSLContext | None) -> None:
        super().__init__(address, socketserver.BaseRequestHandler)
        self.reply, self._tls = reply, tls
        self.port = self.server_address[1]
        self.origin = f"{'https' if tls else 'http'}://{address[0]}:{self.port}"
        self.connections = 0
        self.requests: list[bytes] = []

    def finish_request(self, request, client_address) -> None:
        self.connections += 1
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            if self._tls:
                request = stack.enter_context(self._tls.wrap_socket(request, server_side=True))
            stream, head, length = stack.enter_context(request.makefile("rb")), b"", 0
            while (line := stream.readline()).strip():
                head += line
                if line.startswith(b"Content-Length:"):
                    length = int(line.partition(b":")[2])
            self.requests.append(head + line + stream.read(length))
            if callable(self.reply):
                self.reply(request)
            else:
                request.sendall(self.reply)


@contextlib.contextmanager
def upstream(reply: Reply = OK, address=("127.0.0.1", 0), tls: ssl.SSLContext | None = None) -> Iterator[Upstream]:
    with Upstream(reply, address, tls) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server
        finally:
            server.shutdown()


def never_reply(connection: socket.socket) -> None:
    connection.recv(1)


def redirect_to(url: str) -> bytes:
    return f"HTTP/1.1 302 Found\r\nLocation: {url}\r\nContent-Length: 5\r\n\r\nmoved".encode()


def certify(directory: Path, name: str) -> tuple[ssl.SSLContext, str]:
    """Return a server's context with a certificate for `name`, and the file of its new CA."""
    Authority.create(directory, "test").provision(directory, Role.REPLICA, "n1", 3600, hosts=[name])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / CERTIFICATE, directory / KEY)
    return context, str(directory / CA)
