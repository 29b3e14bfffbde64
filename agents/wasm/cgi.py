"""The Common Gateway Interface (RFC 3875), by which functions and route filters get a request and respond."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final
from urllib.parse import unquote

HEAD_BYTES_MAX: Final = 62 << 10
"""The gateway's 64 KiB, less what the function's server adds."""
HEADERS_MAX: Final = 256
_END_OF_HEAD: Final = re.compile(rb"(?:^|\n)\r?\n")
FIELD: Final = re.compile(rb"([-!#$%&'*+.^_`|~0-9A-Za-z]+):([\t -~\x80-\xff]*)\r?")
_STATUS: Final = re.compile(rb"([2-5][0-9][0-9])( .*)?")
FRAMING: Final = (b"connection", b"content-length", b"keep-alive", b"te", b"trailer", b"transfer-encoding", b"upgrade")


class BadResponse(Exception):
    """A module's output is not a CGI response."""


@dataclass(frozen=True, slots=True)
class Response:
    """A parsed response. It has no headers that affect framing."""

    status: int
    headers: list[tuple[bytes, bytes]]
    body: bytes


def variables(
    method: str, target: str, headers: Iterable[tuple[str, str]], client: str, path: str = ""
) -> dict[str, str]:
    """Return the variables that describe a request, apart from its body's length (section 4.1).

    `path` is the decoded path, by default the path of `target`. Headers with ``_`` in their names are left out, because
    they could pose as headers with ``-``. So is ``Proxy`` (CVE-2016-5385).
    """
    raw_path, _, query = target.partition("?")
    env = {
        "GATEWAY_INTERFACE": "CGI/1.1",
        "SERVER_PROTOCOL": "HTTP/1.1",
        "SCRIPT_NAME": "",
        "REQUEST_METHOD": method,
        "REQUEST_URI": target,
        "PATH_INFO": path or unquote(raw_path),
        "QUERY_STRING": query,
        "REMOTE_ADDR": client,
    }
    for header, value in headers:
        if (
            re.fullmatch("[-A-Za-z0-9]+", header)
            and (name := f"HTTP_{header.upper().replace('-', '_')}") != "HTTP_PROXY"
        ):
            env[name] = f"{env[name]}, {value}" if name in env else value
    if "HTTP_CONTENT_TYPE" in env:
        env["CONTENT_TYPE"] = env["HTTP_CONTENT_TYPE"]
    # A NUL would cut a value short, and so hide its end from the module.
    return {name: value.replace("\0", "%00").encode(errors="replace").decode() for name, value in env.items()}


def parse_response(output: bytes) -> Response:
    """Parse header lines, an empty line and a body (section 6). Raises BadResponse."""
    end = _END_OF_HEAD.search(output, 0, HEAD_BYTES_MAX)
    lines = output[: end.start()].split(b"\n") if end else []
    if end is None or not end.start() or len(lines) > HEADERS_MAX:
        raise BadResponse(f"the module's output must begin with 1 to {HEADERS_MAX} header lines and an empty line")
    status, headers = 0, []
    for number, line in enumerate(lines, 1):
        if (field := FIELD.fullmatch(line)) is None:
            raise BadResponse(f"line {number} of the module's output is not a header")
        name, value = field[1], field[2].strip()
        if name.lower() == b"status":
            if status or (code := _STATUS.fullmatch(value)) is None:
                raise BadResponse("the module's output must have at most one Status, from 200 to 599")
            status = int(code[1])
        elif name.lower() not in FRAMING:
            headers.append((name, value))
    redirects = any(name.lower() == b"location" for name, _ in headers)
    return Response(status or (302 if redirects else 200), headers, output[end.end() :])
