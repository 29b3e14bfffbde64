"""Send a function's outbound HTTP requests, within its list of hosts and its limits.

The client runs in the workload's main process, so a request leaves from the allocation's network namespace. Network
policies and network faults apply to it as to any other workload's traffic.

It does as little as it can. It follows no redirect, uses no proxy, decompresses nothing and reuses no connection.
llhttp parses the response. `http.client` and `requests` would limit each read rather than the whole exchange, look up
the name again after the check, and accept a response that ends within its headers.
"""

from __future__ import annotations

import encodings.idna  # noqa: F401 - socket and ssl would import it on first use
import re
import socket
import ssl
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from enum import IntEnum
from typing import Final

import httptools

from agents.wasm import cgi
from scheduler.model.networking.allowed_hosts import AllowedHosts, Origin

METHODS: Final = (b"GET", b"HEAD", b"POST", b"PUT", b"PATCH", b"DELETE", b"OPTIONS")
ADDRESSES_MAX: Final = 4
"""How many of a name's addresses are tried."""
READ_BYTES: Final = 64 << 10
_URL: Final = re.compile(rb"(?P<scheme>(?i:https?))://(?P<authority>[^/?#*]+)(?P<target>[/?][^#]*)?(#.*)?")
_VISIBLE_ASCII: Final = re.compile(rb"[!-~]+")
_OWN_HEADERS: Final = (b"host", *cgi.FRAMING)
"""Another Host could select an unlisted site on a shared server, and other framing could smuggle a second request."""


class Code(IntEnum):
    """The results of the calls of ``wasi_experimental_http``."""

    SUCCESS = 0
    INVALID_HANDLE = 1
    MEMORY_NOT_FOUND = 2
    MEMORY_ACCESS_ERROR = 3
    BUFFER_TOO_SMALL = 4
    HEADER_NOT_FOUND = 5
    DESTINATION_NOT_ALLOWED = 7
    INVALID_METHOD = 8
    INVALID_ENCODING = 9
    INVALID_URL = 10
    REQUEST_ERROR = 11
    RUNTIME_ERROR = 12
    TOO_MANY_SESSIONS = 13


class CallFailed(Exception):
    """A call failed. The module gets `code`, and the log gets the message, which never has a path or a header."""

    def __init__(self, code: Code, message: str = "") -> None:
        super().__init__(message)
        self.code = code


class Response:
    """A response, which httptools fills in through the ``on_`` methods.

    Attributes:
        status: The final status, or 0 until the headers are complete.
        headers: A line ``name:value`` for each header, with the name in lower case.
    """

    def __init__(self, method: bytes) -> None:
        self.status = 0
        self.headers, self.body = bytearray(), bytearray()
        self.is_complete = False
        self._method = method
        self._has_framing = False

    def receive(self, connection: socket.socket, bytes_max: int, deadline_s: float) -> None:
        """Read at most `bytes_max`, counted as they were sent. Raises OSError."""
        self._parser = httptools.HttpResponseParser(self)
        received = 0
        try:
            while not self.is_complete:
                connection.settimeout(_time_left_s(deadline_s))
                data = connection.recv(READ_BYTES)
                received += len(data)
                if received > bytes_max:
                    raise OSError(f"the response is larger than the {bytes_max} bytes left of function.bodyBytesMax")
                if not data and (self._has_framing or not self.status):
                    raise OSError("the connection closed before the end of the response")
                self.is_complete = not data
                self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade):
            if not self.is_complete:
                raise OSError("the response is not valid HTTP") from None
        finally:
            del self._parser  # the cycle would keep the body in memory until the next garbage collection

    def on_header(self, name: bytes, value: bytes) -> None:
        """Add a header. Trailers are dropped."""
        if not self.status:
            self.headers += b"%b:%b\n" % (name.lower(), value.strip())
            self._has_framing |= name.lower() in (b"content-length", b"transfer-encoding")

    def on_headers_complete(self) -> None:
        """Note the status, or skip an interim response such as 103 Early Hints."""
        if self.status:
            return
        status = self._parser.get_status_code()
        if status < 200:
            self.headers.clear()
            self._has_framing = False
            return
        self.status = status
        self.is_complete = self._method == b"HEAD"

    def on_body(self, data: bytes) -> None:
        """Add a part of the body."""
        if not self.is_complete:
            self.body += data

    def on_message_complete(self) -> None:
        """End the response, unless it was an interim one."""
        self.is_complete = bool(self.status)


class Client:
    """The client of one allocation. Threads can share it.

    Args:
        allowed_hosts: The job's ``function.allowed_hosts``.
        lookups_max: How many names can be looked up at once.
        ca_file: The CA certificates to trust in place of the node's.

    Raises:
        OSError: `ca_file` cannot be loaded.
    """

    def __init__(self, allowed_hosts: Sequence[str], lookups_max: int, ca_file: str = "") -> None:
        self._allowed = AllowedHosts(allowed_hosts)
        # getaddrinfo cannot be interrupted, so a request abandons the thread that runs it at its deadline.
        self._lookups = ThreadPoolExecutor(lookups_max, "lookup")
        uses_tls = any(origin.scheme == "https" for origin in self._allowed.origins)
        self._tls = _tls_context(ca_file) if uses_tls else None

    def send(
        self, method: bytes, url: bytes, headers: bytes, body: bytes, response_bytes_max: int, deadline_s: float
    ) -> Response:
        """Send a request with a line ``name:value`` for each header. `deadline_s` is monotonic. Raises CallFailed."""
        origin, authority, target = _split(url)
        if not self._allowed.lists(origin):
            message = f"{origin.scheme}://{authority[:300]} is not in function.allowed_hosts"
            raise CallFailed(Code.DESTINATION_NOT_ALLOWED, message)
        head = _request_head(method, target, authority, headers, len(body))
        response = Response(method)
        try:
            with self._connect(origin, authority.partition(":")[0], deadline_s) as connection:
                for data in (head, body):
                    unsent = memoryview(data)
                    while unsent:
                        connection.settimeout(_time_left_s(deadline_s))
                        unsent = unsent[connection.send(unsent) :]
                response.receive(connection, response_bytes_max, deadline_s)
        except OSError as error:
            raise CallFailed(Code.REQUEST_ERROR, f"{origin.scheme}://{authority[:300]}: {error}") from None
        return response

    def _connect(self, origin: Origin, host: str, deadline_s: float) -> socket.socket:
        """Connect to an address that has passed the check. The name is not looked up again."""
        answers = self._resolve(origin, host, deadline_s) if isinstance(origin.host, str) else [host]
        addresses = [address for address in answers if self._allowed.permits(origin, address)][:ADDRESSES_MAX]
        if not addresses:
            message = f"{host} resolves to {answers[0]}, which is not in function.allowed_hosts"
            raise CallFailed(Code.DESTINATION_NOT_ALLOWED, message)
        while True:
            # An address that drops packets must leave time for the others.
            timeout_s = _time_left_s(deadline_s) / len(addresses)
            try:
                connection = socket.create_connection((addresses.pop(0), origin.port), timeout_s)
                break
            except OSError:
                if not addresses:
                    raise
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
        if origin.scheme == "http":
            return connection
        assert self._tls is not None, "the origin is listed"
        with connection:  # the TLS socket takes over its descriptor
            connection.settimeout(_time_left_s(deadline_s))
            return self._tls.wrap_socket(connection, server_hostname=host, suppress_ragged_eofs=False)

    def _resolve(self, origin: Origin, host: str, deadline_s: float) -> list[str]:
        """Return a name's IPv4 addresses. Raises OSError."""
        # Without the final dot, a resolver outside the cluster could answer for a service, under a search domain.
        name = f"{host}." if origin.is_service else host
        lookup = self._lookups.submit(socket.getaddrinfo, name, None, socket.AF_INET, socket.SOCK_STREAM)
        try:
            return [str(address[0]) for *_, address in lookup.result(_time_left_s(deadline_s))]
        except TimeoutError:
            raise TimeoutError("the DNS lookup timed out") from None
        finally:
            lookup.cancel()


def _split(url: bytes) -> tuple[Origin, str, bytes]:
    """Return a URL's origin, its host and port as they were written, and its path and query. Raises CallFailed."""
    parts = _URL.fullmatch(url) if _VISIBLE_ASCII.fullmatch(url) else None
    if parts is None:
        raise CallFailed(Code.INVALID_URL, "the URL must begin with http:// or https://, and be percent-encoded")
    authority = parts["authority"].decode().lower()
    try:
        origin = Origin.parse(f"{parts['scheme'].decode()}://{authority}")
    except ValueError as error:
        raise CallFailed(Code.INVALID_URL, f"invalid URL: {error}") from None
    return origin, authority, b"/" + (parts["target"] or b"").removeprefix(b"/")


def _request_head(method: bytes, target: bytes, authority: str, headers: bytes, body_bytes: int) -> bytes:
    """Return the request line and the headers (RFC 9112). Raises CallFailed."""
    if method not in METHODS:
        raise CallFailed(Code.INVALID_METHOD, f"the method must be one of {b', '.join(METHODS).decode()}")
    lines = [b"%b %b HTTP/1.1" % (method, target), b"Host: %b" % authority.encode(), b"Connection: close"]
    if body_bytes or method in (b"POST", b"PUT", b"PATCH"):
        lines.append(b"Content-Length: %d" % body_bytes)
    for number, line in enumerate(filter(None, headers.split(b"\n")), 1):
        if (field := cgi.FIELD.fullmatch(line)) is None:
            raise CallFailed(Code.INVALID_ENCODING, f"line {number} of the request's headers is not a header")
        if field[1].lower() not in _OWN_HEADERS:
            lines.append(b"%b: %b" % (field[1], field[2].strip()))
    return b"\r\n".join([*lines, b"", b""])


def _tls_context(ca_file: str) -> ssl.SSLContext:
    """Return a context that verifies the certificate and its name. Raises OSError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # Some versions of Python set this option, with which a response that was cut short looks complete.
    context.options &= ~getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)
    if not ca_file:
        context.load_default_certs()
        return context
    try:
        context.load_verify_locations(ca_file)
    except OSError as error:
        raise OSError(f"cannot load SSL_CERT_FILE: {error}; it must name a PEM file in a volume") from None
    return context


def _time_left_s(deadline_s: float) -> float:
    """Return a timeout for the next wait. Raises TimeoutError."""
    left_s = deadline_s - time.monotonic()
    if left_s <= 0:
        raise TimeoutError("timed out")
    return left_s
