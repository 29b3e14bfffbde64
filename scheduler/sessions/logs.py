"""Read workload logs from the agents, and merge them across allocations.

Cursors are opaque strings issued by the agents, one per allocation.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Mapping, Sequence

from msgspec import Struct
from msgspec.structs import asdict, replace

from cluster.errors import SkerryError
from raft.errors import Overloaded
from scheduler.model.agent_protocol import LogsReply, LogsRequest
from scheduler.model.responses.logs import Line
from scheduler.sessions.relay import AgentRelay

WAIT_MS_MAX = 30_000
LINES_MAX = 10_000
READERS_MAX = 256
"""Maximum number of concurrent log reads."""
ALLOCATIONS_MAX = 64
"""Maximum number of allocations merged into one response."""


class MergedLogs(Struct, frozen=True):
    """Merged log lines in time order, with the cursors to resume from.

    `ended` means that no more lines will come. `current` means that everything written so far has been read.
    """

    lines: list[Line]
    cursors: dict[str, str]
    ended: bool
    errors: dict[str, str]
    current: bool


class LogReader:
    """Read and merge the logs of several allocations."""

    def __init__(self, agents: AgentRelay) -> None:
        self._agents = agents
        self._readers = 0

    async def read(
        self,
        nodes: Mapping[str, str],
        cursors: Mapping[str, str],
        *,
        lines_max: int,
        wait_ms: int,
        runs: Mapping[str, tuple[int, int | None]] | None = None,
        raw: bool = False,
    ) -> MergedLogs:
        """Read the logs of the allocations in `nodes` (allocation to node), merged by time.

        If there are no new lines, wait up to `wait_ms` for some. `runs` selects an (epoch, run) for each allocation,
        as in `LogsRequest`.

        Raises:
            NodeUnreachable: A single allocation was requested and its node does not respond.
            Overloaded: There are too many readers.
        """
        if self._readers >= READERS_MAX:
            raise Overloaded("too many concurrent log readers", hint="retry later")
        lines_each = max(1, lines_max // max(1, len(nodes)))
        requests = []
        for name, node in nodes.items():
            epoch, run = runs[name] if runs else (0, None)
            request = LogsRequest(0, name, cursors.get(name, ""), lines_each, 0, epoch=epoch, raw=raw, run=run)
            requests.append((node, request))
        self._readers += 1
        try:
            output = await self._read_all(requests, 0, cursors)
            if not output.lines and not output.ended and wait_ms:
                output = await self._read_all(requests, min(wait_ms, WAIT_MS_MAX), cursors)
            return output
        finally:
            self._readers -= 1

    async def _read_all(
        self, requests: Sequence[tuple[str, LogsRequest]], wait_ms: int, cursors: Mapping[str, str]
    ) -> MergedLogs:
        tasks = {
            request.allocation: asyncio.ensure_future(self._read_one(node, replace(request, wait_ms=wait_ms)))
            for node, request in requests
        }
        try:
            await _until_lines(list(tasks.values()))
        finally:
            for task in tasks.values():
                task.cancel()
        return _merged(tasks, cursors)

    async def _read_one(self, node: str, request: LogsRequest) -> LogsReply:
        reply = await self._agents.request(node, request)
        assert isinstance(reply, LogsReply), "a session matches the type of each reply"
        return reply


async def _until_lines(tasks: Sequence[asyncio.Future[LogsReply]]) -> None:
    """Wait until all tasks are done or one has lines, so that a client following the logs gets them promptly."""
    pending = set(tasks)
    while pending:
        done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        if any(task.exception() is None and task.result().lines for task in done):
            if pending:  # give the others a moment to join this response
                await asyncio.wait(pending, timeout=0.02)
            return


def _merged(tasks: Mapping[str, asyncio.Future[LogsReply]], cursors: Mapping[str, str]) -> MergedLogs:
    streams: dict[tuple[str, str], list[Line]] = {}
    next_cursors = dict(cursors)
    errors: dict[str, str] = {}
    ended = current = True
    for allocation, task in tasks.items():
        if not task.done() or task.cancelled():
            ended = current = False
            continue
        error = task.exception()
        if error is not None:
            if len(tasks) == 1 or not isinstance(error, SkerryError):
                raise error
            errors[allocation] = error.code
            ended = False
            continue
        reply = task.result()
        for line in reply.lines:
            streams.setdefault((allocation, line.stream), []).append(Line(allocation=allocation, **asdict(line)))
        next_cursors[allocation] = reply.cursor
        ended = ended and reply.ended
        current = current and (reply.current or reply.ended)
        if reply.error:
            errors[allocation] = reply.error
    # Unlike sorting, merging keeps the order of a stream even if its node's clock was set back.
    lines = list(heapq.merge(*streams.values(), key=lambda line: line.t))
    return MergedLogs(lines, next_cursors, ended, errors, current)
