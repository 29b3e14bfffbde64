"""Validate HTTP requests, and rewrite message headers for the next hop (RFC 9110, section 7.6; RFC 9112).

Headers stay bytes, so values that are not UTF-8 pass unchanged. Framing headers are never copied: the gateway writes
its own, so the two sides cannot disagree on where a message ends.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address
from typing import Final
from urllib.parse import unquote

from msgspec import Struct
from msgspec.structs import replace

Headers = Sequence[tuple[bytes, bytes]]
Networks = Sequence[IPv4Network | IPv6Network]

HEAD_BYTES_MAX: Final = 64 << 10
"""The headers of a request or response, as they arrive. One header may use all of it."""
URL_BYTES_MAX: Final = 32 << 10
HEADERS_MAX: Final = 256
FORWARDED_BYTES_MAX: Final = URL_BYTES_MAX + HEAD_BYTES_MAX + (4 << 10)
"""A whole request head, with room for the headers that the gateway and a filter add."""
IDEMPOTENT: Final = frozenset(("GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE"))
HOP_BY_HOP: Final = frozenset(
    (
        b"connection",
        b"keep-alive",
        b"proxy-connection",
        b"proxy-authenticate",
        b"proxy-authorization",
        b"te",
        b"trailer",
        b"transfer-encoding",
        b"upgrade",
        b"content-length",
    )
)
_NOT_COPIED: Final = HOP_BY_HOP | {b"host", b"expect", b"proxy"}  # CGI turns Proxy into HTTP_PROXY (CVE-2016-5385)
_FORWARDING: Final = (b"x-forwarded-", b"forwarded", b"x-real-ip")
_AUTHORITY: Final = re.compile(rb"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]{0,254})(?::[0-9]{0,5})?")
_ABSOLUTE: Final = re.compile(r"https?://([^/?]*)/?(.*)", re.IGNORECASE)
_NEEDS_DECODING: Final = re.compile(r"[%;\\]|/[/.]")
UPGRADE: Final = b"Connection: Upgrade\r\nUpgrade: websocket\r\n"

ERRORS: Final = {
    "bad-request": (400, "send a valid HTTP/1.1 request (RFC 9112)"),
    "unknown-tenant": (403, "send the header that names your tenant"),
    "no-route": (404, "check the host and the path against `skerry route ls`"),
    "request-timeout": (408, "send the body without long pauses"),
    "body-too-large": (413, "send a smaller body, or raise the route's body_bytes_max"),
    "url-too-long": (414, f"send a URL of at most {URL_BYTES_MAX} bytes"),
    "rate-limited": (429, "retry after the time in Retry-After"),
    "headers-too-large": (431, f"send at most {HEADERS_MAX} headers, with {HEAD_BYTES_MAX} bytes in all"),
    "internal": (500, "see the gateway's log"),
    "filter-failed": (500, "see the gateway's log"),
    "endpoint-unreachable": (502, "check that the service listens on its port"),
    "bad-response": (502, "see the service's log; it may have processed the request"),
    "not-ready": (503, "check that the gateway reaches the replicas"),
    "filter-unavailable": (503, "see the gateway's log"),
    "overloaded": (503, "retry after the time in Retry-After"),
    "queue-full": (503, "retry after the time in Retry-After"),
    "no-endpoints": (503, "see `skerry service ls`"),
    "circuit-open": (503, "retry after the time in Retry-After"),
    "response-timeout": (504, "see the service's log; it may have processed the request"),
}
"""The status and the hint of each response that the gateway makes itself."""


class Rejected(Exception):
    """The gateway answers a request itself. `code` is a key of `ERRORS`."""

    def __init__(self, code: str, message: str, retry_after_s: float = 1.0) -> None:
        super().__init__(message)
        self.code = code
        self.status, self.hint = ERRORS[code]
        self.retry_after_s = retry_after_s


class Incoming(Struct, frozen=True, gc=False):
    """A validated request, without its body."""

    method: str
    host: str
    """In lowercase, without a port or a final dot."""
    path: str
    """The path that routes match; see `routing_path`."""
    fields: dict[bytes, bytes]
    """The headers that are forwarded, by lowercase name. Repeated ones are joined with commas."""
    client: str
    """The client's IP address."""
    length: int | None
    """The size of the body, or None if it is chunked."""
    websocket: bool
    head: bytes
    """The request line and headers to send to an endpoint."""

    def header(self, name: str) -> str:
        """Return the value of a forwarded header, or ""."""
        return self.fields.get(name.lower().encode(), b"").decode("latin-1")


def routing_path(path: str) -> str:
    """Return a path as the most lenient server reads it: decoded, without ``;parameters`` and repeated slashes.

    Raises:
        Rejected: It has a ``.`` or ``..`` segment, with which it could match one route and name another's resource.
    """
    if not _NEEDS_DECODING.search(path):
        return path
    segments = [segment.partition(";")[0] for segment in unquote(path).replace("\\", "/").split("/")]
    if "." in segments or ".." in segments:
        raise Rejected("bad-request", "the path has a . or .. segment")
    return re.sub("//+", "/", "/".join(segments))


def join_fields(headers: Headers) -> dict[bytes, bytes]:
    """Return headers by lowercase name, joining repeated ones with commas (RFC 9110, section 5.3)."""
    fields: dict[bytes, bytes] = {}
    for name, value in headers:
        name = name.lower()
        fields[name] = fields[name] + b", " + value if name in fields else value
    return fields


def _connection_options(fields: dict[bytes, bytes]) -> set[bytes]:
    value = fields.get(b"connection")
    return {token.strip() for token in value.lower().split(b",")} if value else set()


def _is_trusted(address: str, trusted: Networks) -> bool:
    try:
        return any(ip_address(address) in network for network in trusted)
    except ValueError:
        return False


def _lines(headers: Iterable[tuple[bytes, bytes]]) -> bytes:
    return b"".join([b"%b: %b\r\n" % header for header in headers])


def _body_length(fields: dict[bytes, bytes], version: tuple[int, int]) -> int | None:
    """Return the body's size, or None if it is chunked. The parser has rejected conflicting and invalid lengths."""
    if (coding := fields.get(b"transfer-encoding")) is None:
        return int(fields.get(b"content-length", 0))
    if coding.lower() != b"chunked" or version != (1, 1):
        raise Rejected("bad-request", "the only supported Transfer-Encoding is chunked, in HTTP/1.1")
    return None


def _drop_unforwarded(fields: dict[bytes, bytes], connection_options: set[bytes], *, behind_proxy: bool) -> None:
    """Delete the headers that apply only to this hop, and forwarding headers that the client could have forged."""
    for name in tuple(fields):
        # CGI and WSGI servers read X_Forwarded_For as X-Forwarded-For. Even a trusted proxy may pass the first on.
        dashed = name.replace(b"_", b"-")
        forged = dashed.startswith(_FORWARDING) and not (behind_proxy and dashed == name)
        if forged or dashed in _NOT_COPIED or name in connection_options:
            del fields[name]


def _original_client(forwarded_for: bytes, trusted: Networks) -> str:
    """Return the last address in ``X-Forwarded-For`` that is not a trusted proxy. Earlier ones may be forged."""
    hops = [hop.strip() for hop in forwarded_for.decode("latin-1").split(",")]
    return next((hop for hop in reversed(hops) if not _is_trusted(hop, trusted)), hops[0])


def read_request(
    method: str, target: str, version: tuple[int, int], headers: Headers, peer: str, *, tls: bool, trusted: Networks
) -> Incoming:
    """Validate a parsed request from the address `peer`, and build the request to forward.

    The endpoint must read the request exactly as the gateway did, or a client could bypass a route's rules or smuggle
    a second request. So ambiguous input is rejected or normalised, and the head is rebuilt. Forwarding headers,
    such as ``X-Forwarded-For``, are kept only if `peer` is a proxy in `trusted`.

    Raises:
        Rejected: The request is malformed or ambiguous, or its headers are too large.
    """
    head_bytes = sum([len(name) + len(value) for name, value in headers]) + len(b": \r\n") * len(headers)
    if head_bytes > HEAD_BYTES_MAX:
        raise Rejected("headers-too-large", "the headers are too large")
    fields = join_fields(headers)

    authority = fields.get(b"host", b"")
    if not target.startswith("/") and (absolute := _ABSOLUTE.fullmatch(target)):
        # The host in an absolute URL overrides the Host header (RFC 9112, section 3.2.2).
        authority, target = absolute[1].encode(errors="replace"), f"/{absolute[2]}"
    if not target.startswith("/") or "#" in target or method == "CONNECT" or version[0] != 1:
        raise Rejected("bad-request", "the request line is not supported")
    if target.startswith(("//", "/\\")):  # URL parsers read //public/admin as the path /admin of the host public
        target = "/" + target.lstrip("/\\")
    if (host := _AUTHORITY.fullmatch(authority)) is None:
        raise Rejected("bad-request", "the host is not valid")

    length = _body_length(fields, version)
    options = _connection_options(fields)
    websocket = b"upgrade" in options and fields.get(b"upgrade", b"").lower() == b"websocket"
    if websocket and (method != "GET" or length != 0 or version != (1, 1)):
        raise Rejected("bad-request", "a WebSocket handshake must be an HTTP/1.1 GET request without a body")
    if length is None:
        framing = b"Transfer-Encoding: chunked\r\n"
    else:
        framing = b"Content-Length: %d\r\n" % length if b"content-length" in fields else b""

    _drop_unforwarded(fields, options, behind_proxy=bool(trusted) and _is_trusted(peer, trusted))
    # Any forwarding header that is left comes from a trusted proxy.
    client, chain = peer, peer.encode()
    if earlier_hops := fields.pop(b"x-forwarded-for", None):
        chain = earlier_hops + b", " + chain
        client = _original_client(earlier_hops, trusted)
    scheme = fields.pop(b"x-forwarded-proto", b"https" if tls else b"http")
    public_host = fields.pop(b"x-forwarded-host", authority)
    head = (
        b"%b %b HTTP/1.1\r\nHost: %b\r\n%b%b%b"
        b"X-Forwarded-For: %b\r\nX-Forwarded-Proto: %b\r\nX-Forwarded-Host: %b\r\nVia: 1.%d skerry\r\n\r\n"
    ) % (
        method.encode(),
        target.encode(errors="surrogateescape"),
        authority,
        _lines(header for header in headers if header[0].lower() in fields),  # in their original case and order
        framing,
        UPGRADE if websocket else b"",
        chain,
        scheme,
        public_host,
        version[1],
    )
    path = routing_path(target.partition("?")[0])
    host_name = host[1].decode().lower().removesuffix(".")
    return Incoming(method, host_name, path, fields, client, length, websocket, head)


def with_headers(request: Incoming, headers: Headers) -> Incoming:
    """Return a request in which `headers` replace the headers of the same names. An empty value only removes a header.

    Raises:
        ValueError: One of them belongs to the gateway, or the head gets too large.
    """

    def canonical(name: bytes) -> bytes:
        return name.lower().replace(b"_", b"-")

    names = [canonical(name) for name, _ in headers]
    for name in names:
        if name in _NOT_COPIED or name.startswith(_FORWARDING):
            raise ValueError(f"only the gateway can set the header {name.decode()}")
    added = [header for header in headers if header[1]]
    first, *lines = request.head.splitlines(keepends=True)[:-1]
    head = b"".join([first, *(line for line in lines if canonical(line.partition(b":")[0]) not in names)])
    head += _lines(added) + b"\r\n"
    if len(head) > FORWARDED_BYTES_MAX:
        raise ValueError(f"the request line and headers are larger than {FORWARDED_BYTES_MAX} bytes")
    fields = {name: value for name, value in request.fields.items() if canonical(name) not in names}
    return replace(request, head=head, fields=fields | join_fields(added))


def response_head(status: int, reason: bytes, headers: Headers, fields: dict[bytes, bytes], own: bytes) -> bytes:
    """Build the head of a response from an endpoint's. `own` holds the framing and connection header lines."""
    options = _connection_options(fields)
    kept = (header for header in headers if (name := header[0].lower()) not in HOP_BY_HOP and name not in options)
    return b"HTTP/1.1 %d %b\r\n%b%b\r\n" % (status, reason, _lines(kept), own)
