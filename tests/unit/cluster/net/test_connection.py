"""HTTP requests on one connection: pipelining, fragmentation, timeouts and disconnects."""

from __future__ import annotations

import asyncio
import gzip
import re
from typing import Any
from unittest.mock import patch

import pytest
from msgspec import Struct

from cluster.auth import Access, Authorizer, Scope
from cluster.http.server import Api, Call, Route
from cluster.net.interfaces import ListenLimits
from cluster.net.tcp import Listener, make_handler
from testbed.polling import eventually

BODY = b'{"text": "PUT /echo HTTP/1.1"}'
PUT = b"PUT /echo HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n"
WHOLE = PUT + b"Content-Length: %d\r\n\r\n%s" % (len(BODY), BODY)
CHUNKED = PUT + b"Transfer-Encoding: chunked\r\n\r\n%x\r\n%s\r\n0\r\n\r\n" % (len(BODY), BODY)
GET = b"GET /count?since=%d HTTP/1.1\r\nHost: x\r\n\r\n"
STREAM = b"GET /stream HTTP/1.1\r\nHost: x\r\n\r\n"


class Window(Struct, frozen=True):
    """Query parameters."""

    since: int = 0


class Wire(asyncio.Transport):
    """The client's side of a fake connection."""

    def __init__(self) -> None:
        super().__init__()
        self.got = b""
        self.ended = False
        self.protocol: Any = None
        self._sent: list[bytes] = []
        self._paused = False

    def send(self, data: bytes) -> None:
        self._sent.append(data)
        self._deliver()

    def write(self, data: Any) -> None:
        self._alive()
        self.got += data

    def pause_reading(self) -> None:
        self._paused = True

    def resume_reading(self) -> None:
        self._alive()
        if self._paused:
            self._paused = False
            asyncio.get_running_loop().call_soon(self._deliver)

    def is_closing(self) -> bool:
        return self.ended

    def close(self) -> None:
        if not self.ended:
            self.ended = True
            asyncio.get_running_loop().call_soon(self.protocol.connection_lost, None)

    abort = close

    def _alive(self) -> None:
        if self.ended:
            raise RuntimeError("the handler is closed")  # uvloop reports this before it calls connection_lost

    def _deliver(self) -> None:
        while self._sent and not self._paused and not self.ended:
            self.protocol.data_received(self._sent.pop(0))


class Served:
    """An HTTP application that is served over in-memory connections."""

    def __init__(self, limits: ListenLimits | None = None) -> None:
        self.entered = 0
        self.hold = asyncio.Event()
        self.hold.set()
        row = {"summary": "x", "access": Access(Scope.PUBLIC)}
        routes = [
            Route(method="PUT", path="/echo", handler=self._echo, body=dict[str, str], returns=dict[str, str], **row),
            Route(method="GET", path="/count", handler=self._count, query=Window, returns=int, **row),
            Route(method="GET", path="/stream", handler=self._stream, media="text/plain", stream=True, **row),
            Route(method="GET", path="/broken", handler=self._broken, media="text/plain", stream=True, **row),
            Route(method="GET", path="/lost", handler=self._lost, returns=int, **row),
            Route(method="DELETE", path="/nothing", handler=self._nothing, **row),
        ]
        api = Api(routes, title="x", version="1", authorizer=Authorizer({"x": Scope.READ}))
        self.listener = Listener(make_handler({}, api), limits or ListenLimits())

    def connect(self) -> Wire:
        wire = Wire()
        wire.protocol = self.listener._protocol()
        wire.protocol.connection_made(wire)
        return wire

    async def _echo(self, call: Call) -> Any:
        await self._schedule_retransmit()
        return call.body

    async def _count(self, call: Call) -> Any:
        await self._schedule_retransmit()
        return call.query.since + 1

    async def _stream(self, call: Call) -> None:
        flow = await call.request.begin(media="text/plain", headers={}, length=4)
        await flow.write(b"ab")
        await self._schedule_retransmit()
        await flow.write(b"cd")

    async def _broken(self, call: Call) -> None:
        flow = await call.request.begin(media="text/plain", headers={}, length=4)
        await flow.write(b"ab")
        await self._schedule_retransmit()
        raise ValueError("the rest cannot be read")

    async def _lost(self, call: Call) -> None:
        raise ConnectionError("to a peer")

    async def _nothing(self, call: Call) -> None:
        return None

    async def _schedule_retransmit(self) -> None:
        self.entered += 1
        await self.hold.wait()


async def turns() -> None:
    """Run all callbacks that are ready."""
    for _ in range(40):
        await asyncio.sleep(0)


def answers(got: bytes) -> list[tuple[int, bytes]]:
    """Return the status and body of each response."""
    found = []
    while got:
        head, _, rest = got.partition(b"\r\n\r\n")
        length = re.search(rb"Content-Length: (\d+)", head)
        assert length is not None, head
        found.append((int(head.split()[1]), rest[: int(length[1])]))
        got = rest[int(length[1]) :]
    return found


@pytest.mark.parametrize("size", [1, 2, 5, 23, len(WHOLE), len(WHOLE) + 9, 10_000])
@pytest.mark.parametrize("first", [WHOLE, CHUNKED, GET % 6, STREAM])
async def test_responses_are_ordered_however_requests_are_fragmented(first: bytes, size: int) -> None:
    served = Served()
    wire = served.connect()
    sent = first + WHOLE + GET % 1 + WHOLE + STREAM + GET % 2 + CHUNKED + WHOLE + GET % 3
    for start in range(0, len(sent), size):
        wire.send(sent[start : start + size])
        await turns()
    echo = (200, BODY.replace(b" ", b"", 1))
    firsts = {WHOLE: echo, CHUNKED: echo, GET % 6: (200, b"7"), STREAM: (200, b"abcd")}
    others = [echo, (200, b"2"), echo, (200, b"abcd"), (200, b"3"), echo, echo, (200, b"4")]
    assert answers(wire.got) == [firsts[first], *others]
    assert not wire.ended


@pytest.mark.parametrize("first", [WHOLE, GET % 0, STREAM])
async def test_pipelined_request_waits_for_the_previous_response(first: bytes) -> None:
    served = Served()
    served.hold.clear()
    wire = served.connect()
    for request in (first, GET % 1, GET % 2):
        wire.send(request)
        await turns()
    assert served.entered == 1
    served.hold.set()
    await turns()
    assert [body for _, body in answers(wire.got)][1:] == [b"2", b"3"]


async def test_a_bad_request_after_good_ones_is_refused_and_ends_the_connection() -> None:
    wire = Served().connect()
    for request in (WHOLE, WHOLE, b"GET / HTTP/1.1\r\nHost : x\r\n\r\n"):
        wire.send(request)
        await turns()
    assert [status for status, _ in answers(wire.got)] == [200, 200, 400]
    assert wire.ended


async def test_the_last_request_of_a_connection_ends_it() -> None:
    wire = Served().connect()
    wire.send(WHOLE)
    await turns()
    wire.send(WHOLE.replace(b"Host: x", b"Host: x\r\nConnection: close"))
    await turns()
    assert [status for status, _ in answers(wire.got)] == [200, 200]
    assert b"Connection: close" in wire.got
    assert wire.ended


async def test_handler_finishes_after_its_client_disconnects() -> None:
    served = Served()
    served.hold.clear()
    wire = served.connect()
    wire.send(GET % 1)
    await turns()
    wire.close()
    await turns()
    assert served.listener.connections == 1
    served.hold.set()
    await turns()
    assert (served.listener.connections, wire.got) == (0, b"")


@pytest.mark.parametrize("in_time", [True, False])
async def test_closing_a_port_gives_responses_a_bounded_time_to_finish(in_time: bool) -> None:
    served = Served()
    served.hold.clear()
    wire = served.connect()
    wire.send(GET % 1)
    await turns()
    closing = asyncio.ensure_future(served.listener.close())
    await turns()
    if in_time:
        served.hold.set()
    await closing
    assert answers(wire.got) == ([(200, b"2")] if in_time else [])
    assert wire.ended


async def test_client_that_does_not_read_gets_no_further_responses() -> None:
    served = Served()
    wire = served.connect()
    wire.protocol.pause_writing()
    for _ in range(2):
        wire.send(GET % 1)
        await turns()
    assert (served.entered, len(answers(wire.got))) == (1, 1)
    assert wire.protocol in served.listener._web.idle, "the listener would never cut it"
    wire.protocol.resume_writing()
    await turns()
    assert len(answers(wire.got)) == 2


async def test_idle_connections_are_closed_but_active_ones_are_not() -> None:
    served = Served(ListenLimits(idle_timeout_s=0.1))
    await served.listener.start("127.0.0.1:0", "k")
    idle, waiting = served.connect(), served.connect()
    idle.send(GET % 1)
    await turns()
    served.hold.clear()
    waiting.send(GET % 1)
    await eventually(lambda: idle.ended, "the idle connection is cut")
    assert not waiting.ended
    served.hold.set()
    await turns()
    assert (answers(idle.got), answers(waiting.got)) == ([(200, b"2")], [(200, b"2")])
    await served.listener.close()


def put(lines: bytes, body: bytes = BODY) -> bytes:
    """Return a PUT request with these header lines."""
    return PUT + lines + b"\r\n" + body


def get(target: bytes, lines: bytes = b"") -> bytes:
    """Return a GET request with these header lines."""
    return b"GET %s HTTP/1.1\r\nHost: x\r\n%s\r\n" % (target, lines)


LENGTH = b"Content-Length: %d\r\n" % len(BODY)
HIDDEN = GET % 665
ODD = {
    "two lengths": put(LENGTH + b"Content-Length: 0\r\n"),
    "the same length twice": put(LENGTH * 2),
    "a list of lengths": put(b"Content-Length: 30, 30\r\n"),
    "a signed length": put(b"Content-Length: +30\r\n"),
    "a length with spaces": put(b"Content-Length: \t 30 \t\r\n"),
    "a space before the colon": put(b"Content-Length : 30\r\n"),
    "a folded length": put(b"Content-Length:\r\n 30\r\n"),
    "a length after a bare line feed": put(b"X-A: b\nContent-Length: %d\r\n" % len(HIDDEN), HIDDEN),
    "no length": put(b"", GET % 1),
    "a short length": put(b"Content-Length: 3\r\n"),
    "a request as a body": get(b"/count", b"Content-Length: %d\r\n" % len(HIDDEN)) + HIDDEN,
    "a body that looks like the end of a head": get(b"/count", b"Content-Length: 4\r\n") + b"\r\n\r\n",
    "chunks and a length": put(LENGTH + b"Transfer-Encoding: chunked\r\n", b"0\r\n\r\n" + HIDDEN),
    "another coding and a length": put(LENGTH + b"Transfer-Encoding: xchunked\r\n"),
    "compressed": put(
        b"Content-Encoding: gzip\r\nContent-Length: %d\r\n" % len(gzip.compress(BODY)), gzip.compress(BODY)
    ),
    "not compressed as it says": put(LENGTH + b"Content-Encoding: gzip\r\n"),
    "bare line feeds": b"GET /count HTTP/1.1\nHost: x\n\n",
    "lines before": b"\r\n\r\n" + GET % 0,
    "a line after": GET % 0 + b"\r\n",
    "no host": b"GET /count HTTP/1.1\r\n\r\n",
    "HTTP/1.0": b"GET /count HTTP/1.0\r\n\r\n",
    "HTTP/1.0 that stays": b"GET /count HTTP/1.0\r\nConnection: keep-alive\r\n\r\n",
    "HEAD": b"HEAD /count HTTP/1.1\r\nHost: x\r\n\r\n",
    "nothing to say": b"DELETE /nothing HTTP/1.1\r\nHost: x\r\n\r\n",
    "another protocol offered": get(b"/count", b"Connection: Upgrade\r\nUpgrade: h2c\r\n"),
    "the whole address": get(b"http://x/count?since=1"),
    "two slashes": get(b"//x/count"),
    "a fragment": get(b"/count?since=1#x"),
    "a fragment of a path": get(b"/count#x"),
    "a query with blanks": get(b"/count?&&since=+1&"),
    "a long line": get(b"/count?since=" + b"1" * 9000),
    "a long header": get(b"/count", b"X-A: %s\r\n" % (b"a" * 9000)),
    "many headers": get(b"/count", b"X-A: a\r\n" * 70),
    "a large body": put(b"Content-Length: 900030\r\n", b" " * 900_000 + BODY),
    "too large a body": put(b"Content-Length: 1100030\r\n", b" " * 1_100_000 + BODY),
    "a media type that is no text": WHOLE.replace(b"/json", b"/\xff"),
    "a lost connection": get(b"/lost"),
    "an answer that breaks off": get(b"/broken"),
}


async def test_failed_streamed_response_closes_the_connection() -> None:
    wire = Served().connect()
    wire.send(get(b"/broken"))
    await turns()
    assert wire.got.endswith(b"\r\n\r\nab")
    assert wire.ended, "the client would take the next answer for the rest of this one"


async def test_a_client_that_leaves_in_the_middle_of_its_body_is_no_error(caplog: pytest.LogCaptureFixture) -> None:
    wire = Served().connect()
    wire.send(WHOLE[:-3])
    await turns()
    wire.close()
    await turns()
    assert not caplog.records


async def test_expect_100_continue_is_honoured() -> None:
    wire = Served().connect()
    wire.send(put(LENGTH + b"Expect: 100-continue\r\n", b""))
    await turns()
    assert wire.got == b"HTTP/1.1 100 Continue\r\n\r\n"
    wire.send(BODY)
    await turns()
    assert wire.got.count(b"HTTP/1.1 200 OK") == 1


@pytest.mark.parametrize("coding", [b"gzip", b"br"])
async def test_compressed_body_is_rejected_without_decompression(coding: bytes) -> None:
    packed = gzip.compress(b" " * 1_000_000)
    wire = Served().connect()
    with patch("zlib.decompressobj", side_effect=AssertionError("nobody asked for a token yet")):
        wire.send(put(b"Content-Encoding: %s\r\nContent-Length: %d\r\n" % (coding, len(packed)), packed))
        await turns()
        wire.send(GET % 7)
        await turns()
    assert b"415 Unsupported Media Type" in wire.got
    assert b"send it without Content-Encoding" in wire.got
    assert wire.got.endswith(b"8"), "the connection goes on"


@pytest.mark.parametrize("odd", ODD.values(), ids=ODD)
async def test_unusual_requests_cause_no_server_error_or_request_smuggling(odd: bytes) -> None:
    wire = Served().connect()
    for sent in (WHOLE, odd, WHOLE):
        if not wire.ended:
            wire.send(sent)
            await turns()
    assert b" 500 " not in wire.got
    assert b"666" not in wire.got, "a smuggled request was served"
