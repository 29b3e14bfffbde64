"""Tell the agent which names its DNS server is asked for, so that it subscribes to them.

The DNS server connects to the agent's Unix socket and sends a line of topics in JSON. The agent closes the connection
once its catalog file and its rules are current for them. Without an agent, the server answers from the file at once.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Iterable
from itertools import islice
from pathlib import Path
from typing import Final

import msgspec

from agents.network.subscription import CONFIRM_S, KEPT_S
from scheduler.model.networking.catalog_stream import EVERYTHING, TOPICS_MAX, Topics

TIMEOUT_S: Final = CONFIRM_S + 0.25
REPEAT_S: Final = 5.0
"""How often a topic that is in use is reported again, because a restarted agent has forgotten it."""
INTERVAL_S: Final = 0.005
"""The pause between two reports, so that a flood of queries cannot keep the agent busy."""
_LINE_BYTES_MAX: Final = 1 << 20


class LookupReporter:
    """Reports the topics of queries to the agent. It runs in the DNS server."""

    def __init__(self, socket_path: str) -> None:
        self._socket_path = socket_path
        self._reported_s: dict[str, float] = {}
        """When each topic was last reported, oldest first."""
        self._pending: dict[str, asyncio.Event] = {}
        self._has_pending = asyncio.Event()
        self._is_responsive = True

    def report(self, topics: Iterable[str]) -> list[asyncio.Event]:
        """Report the topics of a query, and return the events that its answer must wait for."""
        now_s, reported_s = asyncio.get_running_loop().time(), self._reported_s
        while reported_s and next(iter(reported_s.values())) < now_s - KEPT_S / 2:
            del reported_s[next(iter(reported_s))]
        events = []
        for wanted in topics:
            has_room = wanted in reported_s or len(reported_s) + len(self._pending) < TOPICS_MAX
            topic = wanted if has_room else EVERYTHING
            age_s = now_s - reported_s.get(topic, -math.inf)
            if age_s > REPEAT_S:
                self._pending.setdefault(topic, asyncio.Event())
                self._has_pending.set()
            # A busy name is reported in the background. After a pause, a restarted agent may be far behind on it.
            if age_s > 2 * REPEAT_S and self._is_responsive:
                events.append(self._pending[topic])
        return events

    async def run(self) -> None:
        """Send the reports until cancelled."""
        while True:
            await self._has_pending.wait()
            topics = list(islice(self._pending, TOPICS_MAX))
            await self._send(topics)
            for topic in topics:
                self._reported_s.pop(topic, None)
                self._reported_s[topic] = asyncio.get_running_loop().time()
                self._pending.pop(topic).set()
            if not self._pending:
                self._has_pending.clear()
            await asyncio.sleep(INTERVAL_S)

    async def _send(self, topics: list[str]) -> None:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                reader, writer = await asyncio.open_unix_connection(self._socket_path)
                with contextlib.closing(writer):
                    writer.write(msgspec.json.encode(topics) + b"\n")
                    await reader.read(1)
        except OSError as error:
            # A missing agent costs no time, but a stalled one must not delay every new name.
            self._is_responsive = not isinstance(error, TimeoutError)
        else:
            self._is_responsive = True


async def serve_lookups(path: Path, follow: Callable[[Topics], Awaitable[None]]) -> asyncio.Server:
    """Start the agent's side. `follow` returns once the node is current for some topics. Raises OSError."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, ValueError, msgspec.MsgspecError):
            async with asyncio.timeout(TIMEOUT_S):
                await follow(msgspec.json.decode(await reader.readline(), type=Topics))

    server = await asyncio.start_unix_server(serve, path, limit=_LINE_BYTES_MAX)
    await asyncio.to_thread(path.chmod, 0o600)
    return server
