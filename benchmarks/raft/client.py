"""Generate closed-loop load over one HTTP connection per caller.

``python -m benchmarks.raft.client WHAT ADDRESS TOKEN OUTSTANDING SECONDS WARM_SECONDS`` prints one JSON object. The
HTTP client also loads etcd's JSON gateway. It sends prepared requests and barely parses responses, so that the server
is the bottleneck even on two cores.
"""

from __future__ import annotations

import asyncio
import base64
import gc
import json
import re
import sys
from collections.abc import Callable
from random import Random
from time import perf_counter
from typing import Any, cast

import uvloop

from benchmarks.raft.api import PREFIX
from benchmarks.raft.replica import KEYS, VALUE_BYTES
from cluster.runtime.compat import patch_asyncio_timeout

VALUE = b"x" * VALUE_BYTES
_OK, _NOT_FOUND = b"HTTP/1.1 200", b"HTTP/1.1 404"
_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)\r\n", re.IGNORECASE)


class Window:
    """The measurement window of a load and the latencies recorded in it."""

    def __init__(self, seconds: float, warm_s: float) -> None:
        self.start = perf_counter() + warm_s
        self.end = self.start + seconds
        self._seconds = seconds
        self.latencies_s: list[float] = []

    def figures(self) -> dict[str, float]:
        """Return throughput and latency quantiles."""
        self.latencies_s.sort()
        return {
            "per_s": len(self.latencies_s) / self._seconds,
            "p50_ms": self.latencies_s[len(self.latencies_s) // 2] * 1e3,
            "p99_ms": self.latencies_s[len(self.latencies_s) * 99 // 100] * 1e3,
        }


class Caller(asyncio.Protocol):
    """One HTTP connection that sends the next request as soon as a response arrives."""

    def __init__(self, clock: Window, request: Callable[[], bytes], accepted: tuple[bytes, ...]) -> None:
        self.finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._clock = clock
        self._request = request
        self._accepted = accepted
        self._response = b""
        self._begun = 0.0
        self._transport: asyncio.WriteTransport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the first request."""
        self._transport = cast(asyncio.WriteTransport, transport)
        self._send()

    def data_received(self, data: bytes) -> None:
        """Buffer a response and record its latency once it is complete."""
        self._response += data
        head, found, body = self._response.partition(b"\r\n\r\n")
        if not found:
            return
        length = _LENGTH.search(head + b"\r\n")
        if length is not None and len(body) < int(length[1]):
            return
        if length is None or not head.startswith(self._accepted):
            self._finish(ConnectionError(self._response.decode(errors="replace")))
            return
        if self._begun >= self._clock.start:
            self._clock.latencies_s.append(perf_counter() - self._begun)
        self._send()

    def connection_lost(self, error: Exception | None) -> None:
        """Fail the load unless it has finished."""
        self._finish(error or ConnectionError("the server closed the connection"))

    def _send(self) -> None:
        self._response = b""
        self._begun = perf_counter()
        if self._begun < self._clock.end:
            self._transport.write(self._request())
        else:
            self._finish(None)

    def _finish(self, error: Exception | None) -> None:
        if not self.finished.done():
            self.finished.set_result(None) if error is None else self.finished.set_exception(error)
            self._transport.close()


def requests(what: str, address: str, token: str) -> Callable[[], bytes]:
    """Return a factory of requests: 100-byte writes (``http`` for Skerry, ``gateway`` for etcd), or reads (``get``)."""
    choice, value = Random(0), VALUE.decode()  # noqa: S311  keys, no secrets

    def ours() -> bytes:
        return f"PUT {PREFIX}k{choice.randrange(KEYS):08d} HTTP/1.1\r\n".encode() + rest

    def gateway() -> bytes:
        key = base64.b64encode(b"k%08d" % choice.randrange(KEYS))
        return start + b'{"key":"' + key + b'","value":"' + encoded + b'"}'

    def read() -> bytes:
        path = f"{PREFIX}k{choice.randrange(KEYS):08d}"
        return f"GET {path} HTTP/1.1\r\nHost: {address}\r\nAuthorization: Bearer {token}\r\n\r\n".encode()

    if what == "get":
        return read
    head = f"Host: {address}\r\nContent-Type: application/json\r\nContent-Length: "
    if what == "http":
        head = f"Authorization: Bearer {token}\r\n{head}"
        body = json.dumps({"value": value})
        rest = f"{head}{len(body)}\r\n\r\n{body}".encode()
        return ours
    encoded = base64.b64encode(VALUE)
    length = len(b'{"key":"","value":""}') + len(base64.b64encode(b"k00000000")) + len(encoded)
    start = f"POST /v3/kv/put HTTP/1.1\r\n{head}{length}\r\n\r\n".encode()
    return gateway


async def load_http(what: str, address: str, token: str, outstanding: int, clock: Window) -> None:
    """Run one connection per caller, with one request in flight on each."""
    loop, request = asyncio.get_running_loop(), requests(what, address, token)
    host, _, port = address.rpartition(":")
    accepted = (_OK, _NOT_FOUND) if what == "get" else (_OK,)  # a key may not have been written yet
    callers = [
        (await loop.create_connection(lambda: Caller(clock, request, accepted), host, int(port)))[1]
        for _ in range(outstanding)
    ]
    await asyncio.gather(*(caller.finished for caller in callers))


async def main(what: str, address: str, token: str, outstanding: str, seconds: str, warm_s: str) -> dict[str, Any]:
    """Run one load and return its results."""
    gc.freeze()
    clock = Window(float(seconds), float(warm_s))
    await load_http(what, address, token, int(outstanding), clock)
    return clock.figures()


if __name__ == "__main__":
    patch_asyncio_timeout()
    print(json.dumps(uvloop.run(main(*sys.argv[1:]))))
