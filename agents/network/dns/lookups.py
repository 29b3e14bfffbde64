"""Tell the agent which names its DNS server is asked for, so that it subscribes to them.

The DNS server connects to the agent's Unix socket and sends a line of topics by namespace, in JSON. The agent waits for
its replica, and responds with the topics for which its catalog file and its rules are current. Without an agent, the
server answers from the file at once.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Final

import msgspec

from agents.network.subscription import CONFIRM_S, PARTIAL_CONFIRM_S
from scheduler.model.networking.catalog_stream import TOPICS_MAX

UPDATE_S: Final = 0.25
"""How long the agent may take beyond its wait for the replica."""
REPEAT_S: Final = 5.0
"""How often a topic that is in use is reported again, because a restarted agent has forgotten it."""
INTERVAL_S: Final = 0.005
"""The pause between two reports, so that a flood of queries cannot keep the agent busy."""
PENDING_MAX: Final = 256
"""How many topics of one namespace may wait to be reported."""
REMEMBERED_MAX: Final = 4 * TOPICS_MAX
_LINE_BYTES_MAX: Final = 16 << 20

Lookups = dict[str, list[str]]
Follow = Callable[[Lookups], Awaitable[list[str]]]


class LookupReporter:
    """Reports the topics of queries to the agent. It runs in the DNS server.

    Attributes:
        is_partial: Whether the node's catalog is partial.
    """

    def __init__(self, socket_path: str) -> None:
        self.is_partial = False
        self._socket_path = socket_path
        self._reported: dict[tuple[str, str], tuple[float, bool]] = {}
        """By namespace and topic, when it was last reported and whether the agent followed it. Oldest first."""
        self._pending: dict[str, dict[str, asyncio.Event]] = {}
        self._has_pending = asyncio.Event()
        self._is_responsive = True

    def report(self, topics: Iterable[str], namespace: str) -> list[asyncio.Event]:
        """Report the topics of a query, and return the events that its answer must wait for."""
        events = []
        for topic in topics:
            age_s, _ = self._last_report(namespace, topic)
            if age_s <= REPEAT_S:
                continue
            pending = self._pending.setdefault(namespace, {})
            if topic not in pending and len(pending) >= PENDING_MAX:
                continue
            event = pending.setdefault(topic, asyncio.Event())
            self._has_pending.set()
            # A busy name is reported in the background. After a pause, a restarted agent may be far behind on it.
            if age_s > 2 * REPEAT_S and self._is_responsive:
                events.append(event)
        return events

    def is_followed(self, topics: Iterable[str], namespace: str) -> bool:
        """Return whether the agent has recently said that its catalog is current for these topics."""
        reports = (self._last_report(namespace, topic) for topic in topics)
        return all(is_followed and age_s <= 3 * REPEAT_S for age_s, is_followed in reports)

    def _last_report(self, namespace: str, topic: str) -> tuple[float, bool]:
        reported_s, is_followed = self._reported.get((namespace, topic), (-math.inf, False))
        return asyncio.get_running_loop().time() - reported_s, is_followed

    async def run(self) -> None:
        """Send the reports until cancelled."""
        while True:
            await self._has_pending.wait()
            lookups = {namespace: list(pending) for namespace, pending in self._pending.items()}
            followed = await self._send(lookups)
            for namespace, topics in lookups.items():
                for topic in topics:
                    self._reported.pop((namespace, topic), None)
                    self._reported[namespace, topic] = asyncio.get_running_loop().time(), topic in followed
                    self._pending[namespace].pop(topic).set()
                if not self._pending[namespace]:
                    del self._pending[namespace]
            while len(self._reported) > REMEMBERED_MAX:
                del self._reported[next(iter(self._reported))]
            if not self._pending:
                self._has_pending.clear()
            await asyncio.sleep(INTERVAL_S)

    async def _send(self, lookups: Lookups) -> frozenset[str]:
        try:
            async with asyncio.timeout((PARTIAL_CONFIRM_S if self.is_partial else CONFIRM_S) + UPDATE_S):
                reader, writer = await asyncio.open_unix_connection(self._socket_path)
                with contextlib.closing(writer):
                    writer.write(msgspec.json.encode(lookups) + b"\n")
                    followed = msgspec.json.decode(await reader.read(), type=frozenset[str])
        except (OSError, msgspec.MsgspecError) as error:
            # A missing agent costs no time, but a stalled one must not delay every new name.
            self._is_responsive = not isinstance(error, TimeoutError)
            return frozenset()
        self._is_responsive = True
        return followed


async def serve_lookups(path: Path, follow: Follow) -> asyncio.Server:
    """Start the agent's side. Raises OSError."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, ValueError, msgspec.MsgspecError):
            async with asyncio.timeout(PARTIAL_CONFIRM_S + 2 * UPDATE_S):
                followed = await follow(msgspec.json.decode(await reader.readline(), type=Lookups))
                if not writer.is_closing():
                    writer.write(msgspec.json.encode(followed))

    server = await asyncio.start_unix_server(serve, path, limit=_LINE_BYTES_MAX)
    await asyncio.to_thread(path.chmod, 0o600)
    return server
