"""Event stream endpoint: committed changes as JSON lines.

Each line has a kind ``k`` and an ``index``. Four kinds describe the stream itself: ``heartbeat`` (idle), ``gap``
(earlier changes are no longer available), ``dropped`` (the client was too slow) and ``end`` (the replica is stopping).
A client resumes by passing the last index it saw as ``?since=``. A token that is limited to namespaces gets only
the changes of their jobs, allocations, services and volumes.
"""

from __future__ import annotations

import asyncio
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from cluster.auth import ANONYMOUS, Caller
from cluster.http.server import Call
from cluster.net.interfaces import BodyWriter
from raft.errors import Overloaded
from scheduler.api.common import Services
from scheduler.api.security.access import hide_others
from scheduler.model.responses.events import EventLine

STREAMS_MAX = 64
HEARTBEAT_S = 5.0
SEND_TIMEOUT_S = 10.0
"""Timeout for a client that stops reading."""
LINES_MAX = 256
NDJSON = "application/x-ndjson"
INDEX_MAX = 1 << 62
_SUBJECT_KEYS = ("alloc", "allocation", "job", "service", "volume")


class EventsQuery(Struct, frozen=True):
    """Query parameters of the event stream."""

    since: Annotated[int, Meta(ge=0, le=INDEX_MAX)] = 0
    """The last log index that the client has seen."""
    follow: bool = True
    """If false, the stream ends after the changes so far, with a heartbeat that has ``current``."""


class EventStreamHandler:
    """Handler for `/v1/events`."""

    def __init__(self, services: Services, *, heartbeat_s: float = HEARTBEAT_S) -> None:
        self._services = services
        self._open_streams = 0
        self._heartbeat_s = heartbeat_s
        self._stopping = False

    def close(self) -> None:
        """End all streams with an ``end`` line."""
        self._stopping = True
        self._services.event_broker.wake()

    async def stream(self, call: Call) -> None:
        """Stream the changes that this replica applied after ``?since=``."""
        query: EventsQuery = call.query
        if self._open_streams >= STREAMS_MAX:
            raise Overloaded(f"{STREAMS_MAX} event streams are already open", hint="try another replica")
        self._open_streams += 1
        try:
            stream = await call.request.begin(media=NDJSON, headers={"Cache-Control": "no-store"})
            await self._follow(stream, query.since, call.caller, follow=query.follow)
            await asyncio.wait_for(stream.end(), SEND_TIMEOUT_S)
        except (ConnectionError, TimeoutError):
            call.request.abort()  # the client disconnected or stopped reading
        finally:
            self._open_streams -= 1

    async def _follow(self, stream: BodyWriter, since: int, caller: Caller = ANONYMOUS, *, follow: bool = True) -> None:
        broker, clock = self._services.event_broker, asyncio.get_running_loop().time
        written_s = clock()
        position = min(since, broker.last_index)
        if since > broker.last_index:
            await self._write(stream, _encode(EventLine(k="gap", index=broker.last_index, why="ahead of this replica")))
        elif since < broker.dropped_index:
            position = broker.dropped_index
            await self._write(stream, _encode(EventLine(k="gap", index=position, since=since, why="no longer known")))
        while not self._stopping:
            if position < broker.dropped_index:
                hint = f"resume with ?since={position}"
                await self._write(stream, _encode(EventLine(k="dropped", index=position, why="too slow", hint=hint)))
                return
            position, count, data = broker.after(position, LINES_MAX)
            if count:
                data = self._visible(caller, data) if caller.namespaces else data
                if data or clock() >= written_s + self._heartbeat_s:
                    await self._write(stream, data or _encode(EventLine(k="heartbeat", index=position)))
                    written_s = clock()
                if count >= LINES_MAX:
                    await asyncio.sleep(0)  # writes may not yield, and the backlog may be long
                continue
            position = broker.last_index
            if not follow:
                await self._write(stream, _encode(EventLine(k="heartbeat", index=position, current=True)))
                return
            if not await broker.wait(position, self._heartbeat_s):
                await self._write(stream, _encode(EventLine(k="heartbeat", index=position)))
        await self._write(stream, _encode(EventLine(k="end", index=position, why="the replica stops")))

    def _visible(self, caller: Caller, lines: bytes) -> bytes:
        """Keep the lines about the caller's namespaces."""
        kept = []
        for event in map(msgspec.json.decode, lines.splitlines()):
            subject = next((event[key] for key in _SUBJECT_KEYS if isinstance(event.get(key), str)), "")
            if "/" in subject and caller.sees(subject.partition("/")[0]):
                kept.append(hide_others(caller, self._services.state.store, event, prose=True))
        return b"".join(map(_encode, kept))

    async def _write(self, stream: BodyWriter, data: bytes) -> None:
        async with asyncio.timeout(SEND_TIMEOUT_S):
            await stream.write(data)


def _encode(line: object) -> bytes:
    return msgspec.json.encode(line) + b"\n"
