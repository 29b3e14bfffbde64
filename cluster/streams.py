"""Streams of clients: many calls in flight on one WebSocket, answered in whatever order they are ready.

Owns: letting clients in, their credits, pace and patience, and one frame of answers a turn of the event loop.
Must not know: what a call does.  Whoever serves gets each call at once and answers it whenever it can
(`cluster.stream_requests` serves a route table).

A client that sends more than it has credit for, or anything that is no frame of calls, is told why and disconnected.
One that does not read what it asked for is cut.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from typing import Any

import structlog
from msgspec import Struct

from cluster.bell import Bell
from cluster.errors import BadRequest, TooManyRequests
from cluster.network import Answer, Channel, Knock, NotAnUpgrade, OnKnock
from cluster.problems import STATUSES, problem_answer, problem_of
from cluster.security import Authority, Scope
from cluster.stream_wire import (
    FRAME_BYTES,
    PROTOCOL_VERSION,
    STREAM_PATH,
    Asked,
    Welcome,
    decode_calls,
    encode_answers,
    encode_welcome,
)
from raft.errors import ProtocolViolation, SkerryError

CLOSE_S = 0.2
BURST_S = 0.1
"""A client may be ahead of its pace by this much."""
_TARGET_BYTES = 16 << 10


class StreamLimits(Struct, frozen=True):
    """Bounds of all streams of a port, and of each one."""

    streams_max: int = 256
    calls_max: int = 256
    """Calls of one stream without an answer: its credits."""
    calls_per_s_max: int = 20_000
    """Pace of one stream; a faster client is read more slowly."""
    body_bytes_max: int = 1 << 20
    idle_s: float = 75.0
    """A stream on which nothing happened for this long is closed."""
    write_s: float = 10.0
    """A client that takes nothing for this long is cut."""


class Stream:
    """One client's connection.

    Attributes:
        authorization: the client's header, checked once; a route may need more.
    """

    def __init__(
        self, channel: Channel, authorization: str, limits: StreamLimits, serve: Serve, leader: Callable[[], str | None]
    ) -> None:
        self.authorization = authorization
        self._channel = channel
        self._limits = limits
        self._serve = serve
        self._leader = leader
        self._told = leader() or ""
        self._bell = Bell()
        self._answers: list[tuple[int, int, bytes]] = []
        self._answers_bytes = 0
        self._calls = 0
        self._tasks: dict[asyncio.Task[None], None] = {}

    def answer(self, call_id: int, status: int, body: bytes) -> None:
        """Answer a call, once; goes nowhere when the client is gone."""
        self._answers.append((call_id, status, body))
        self._answers_bytes += len(body)
        if len(self._answers) == 1:
            self._bell.ring()

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Run what takes its time; it is cancelled when the client goes."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)

    def leader_changed(self) -> None:
        """Tell the client, unless it knows."""
        self._bell.ring()

    def cut(self) -> None:
        """End now."""
        self._channel.cut()

    async def run(self) -> None:
        """Serve until the client goes; raises ProtocolViolation or ConnectionError."""
        sender = asyncio.get_running_loop().create_task(self._send())
        try:
            await self._receive()
        finally:
            sender.cancel()
            for task in list(self._tasks):
                task.cancel()

    async def _receive(self) -> None:
        clock, channel, serve = asyncio.get_running_loop().time, self._channel, self._serve
        call_s, paid_until = 1 / self._limits.calls_per_s_max, 0.0
        while True:
            calls = decode_calls(await channel.receive())
            self._calls += len(calls)
            if not calls or self._calls > self._limits.calls_max:
                raise ProtocolViolation(
                    f"{self._calls} calls without an answer, at most {self._limits.calls_max} are allowed"
                    if calls
                    else "a frame without a call"
                )
            for asked in calls:
                serve(self, asked)
            now = clock()
            paid_until = max(paid_until, now) + len(calls) * call_s
            if paid_until > now + BURST_S:
                await asyncio.sleep(paid_until - now - BURST_S)

    async def _send(self) -> None:
        """Send what is ready, a frame at a time; ends the stream when the client is idle, or does not read."""
        try:
            while await self._bell.wait(self._limits.idle_s) or self._calls:
                while self._answers or self._told != (self._leader() or ""):
                    self._told = self._leader() or ""
                    frame = encode_answers(self._told, self._take())
                    if not self._channel.try_send(frame):
                        async with asyncio.timeout(self._limits.write_s):
                            await self._channel.send_bytes(frame)
        except (ConnectionError, TimeoutError):
            self._channel.cut()
        else:
            await self._channel.close("idle")

    def _take(self) -> list[tuple[int, int, bytes]]:
        """The answers of the next frame; their calls' credits go back with them."""
        taken, self._answers = self._answers, []
        if self._answers_bytes > FRAME_BYTES:
            end, size = 0, 0
            while end < len(taken) and size <= FRAME_BYTES:
                size += len(taken[end][2])
                end += 1
            taken, self._answers = taken[:end], taken[end:]
            self._answers_bytes -= size
        else:
            self._answers_bytes = 0
        self._calls -= len(taken)
        return taken


Serve = Callable[[Stream, Asked], None]
"""Takes one call, at once, and has `Stream.answer` called for it, now or later."""


class Streams:
    """Accepts clients at ``/v1/stream``.

    Args:
        node: who answers.
        serve: takes each call.
        authority: knows the tokens.
        leader: who leads, as far as this replica knows.
        limits: bounds.
    """

    def __init__(
        self,
        *,
        node: str,
        serve: Serve,
        authority: Authority,
        leader: Callable[[], str | None],
        limits: StreamLimits | None = None,
        statuses: Mapping[str, int] = STATUSES,
    ) -> None:
        self._node = node
        self._serve = serve
        self._authority = authority
        self._leader = leader
        self._limits = limits or StreamLimits()
        self._statuses = statuses
        self._open: dict[Stream, None] = {}
        self._log = structlog.get_logger("streams")

    def sockets(self) -> dict[str, OnKnock]:
        """Who answers knocks, by path."""
        return {STREAM_PATH: self.handle}

    def leader_changed(self) -> None:
        """To be called whenever the known leader changed."""
        for stream in self._open:
            stream.leader_changed()

    def close(self) -> None:
        """Cut all streams."""
        for stream in list(self._open):
            stream.cut()

    async def handle(self, knock: Knock) -> Answer | None:
        """The upgrade: check the token, then serve the stream to its end."""
        limits, authorization = self._limits, knock.header("Authorization")
        try:
            self._authority.check(authorization, Scope.READ)
            if len(self._open) >= limits.streams_max:
                raise TooManyRequests("too many streams are open here", hint="close some, or ask another replica")
            channel = await knock.accept(
                frame_bytes_max=limits.body_bytes_max + FRAME_BYTES + _TARGET_BYTES, close_s=CLOSE_S
            )
        except NotAnUpgrade:
            return self._refused(BadRequest("a stream begins with a WebSocket upgrade", hint="see docs/client.md"))
        except SkerryError as error:
            return self._refused(error)
        except ConnectionError:  # the client gave up meanwhile
            return Answer(400)
        stream = Stream(channel, authorization, limits, self._serve, self._leader)
        self._open[stream] = None
        try:
            leader = self._leader() or ""
            welcome = Welcome(PROTOCOL_VERSION, self._node, leader, limits.calls_max, limits.body_bytes_max)
            await channel.send_bytes(encode_welcome(welcome))
            await stream.run()
        except ConnectionError:
            pass
        except ProtocolViolation as error:
            self._log.warning("a client broke the protocol of streams", why=error.message, ip=knock.remote)
            await channel.close(error.message)
        finally:
            del self._open[stream]
            await channel.hang_up()
        return None

    def _refused(self, error: SkerryError) -> Answer:
        return problem_answer(problem_of(error, self._leader(), self._statuses))
