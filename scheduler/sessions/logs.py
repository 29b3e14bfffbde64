"""Read workload logs through whichever replica has the node's session, and merge them across allocations.

If this replica does not have the session, it queries all others in parallel. Cursors are opaque strings issued by the
agents, one per allocation.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

import msgspec
from msgspec import Struct

from raft.errors import Overloaded, SkerryError
from scheduler.errors import NodeUnreachable
from scheduler.model.agent_protocol import LogsReply
from scheduler.replication.proposals import Failure, Peers, RemoteError, decode_rpc

SESSION_LOGS = "session-logs"
RESPONSE_S = 2.0
WAIT_MS_MAX = 30_000
LINES_MAX = 10_000
READERS_MAX = 256
"""Maximum number of concurrent log reads."""
ALLOCATIONS_MAX = 64
"""Maximum number of allocations merged into one response."""


class PeerLogsRequest(Struct, frozen=True, array_like=True):
    """A request to read an allocation's logs, if the receiver has the session of `node`."""

    node: str
    allocation: str
    cursor: str
    lines_max: int
    wait_ms: int


class PeerLogsResponse(Struct, frozen=True, array_like=True):
    """The response. `connected` says whether the replica has the session; if so, `reply` or `failure` is set."""

    connected: bool
    reply: LogsReply | None = None
    failure: Failure | None = None


class Line(Struct, frozen=True):
    """One log line of an allocation. `t` is in Unix seconds."""

    t: float
    allocation: str
    stream: str
    text: str


class MergedLogs(Struct, frozen=True):
    """Merged log lines in time order, with the cursors to resume from.

    `ended` means that no more lines will come. `current` means that everything written so far has been read.
    """

    lines: list[Line]
    cursors: dict[str, str]
    ended: bool
    errors: dict[str, str]
    current: bool


class Session(Protocol):
    """An agent session that can serve logs."""

    async def logs(self, allocation: str, cursor: str, lines_max: int, wait_ms: int, *, timeout_s: float) -> LogsReply:
        """Request logs from the agent."""
        ...


class SessionLookup(Protocol):
    """This replica's agent sessions."""

    def get(self, node: str) -> Session | None:
        """Return the session of `node`, if any."""
        ...


_request_decoder = msgspec.msgpack.Decoder(PeerLogsRequest)
_response_decoder = msgspec.msgpack.Decoder(PeerLogsResponse)


class LogReader:
    """Read logs through the replica that has the node's session.

    Args:
        others: Returns the IDs of the other replicas.
        sessions: This replica's sessions.
        peers: The transport to the other replicas.
    """

    def __init__(self, *, others: Callable[[], Sequence[str]], sessions: SessionLookup, peers: Peers) -> None:
        self._others = others
        self._sessions = sessions
        self._peers = peers
        self._readers = 0

    async def serve(self, body: bytes) -> bytes:
        """Handle the ``session-logs`` RPC. Raises BadRpc."""
        request = decode_rpc(_request_decoder.decode, body)
        session = self._sessions.get(request.node)
        if session is None:
            return msgspec.msgpack.encode(PeerLogsResponse(False))
        try:
            reply = await session.logs(
                request.allocation, request.cursor, request.lines_max, request.wait_ms, timeout_s=RESPONSE_S
            )
        except SkerryError as error:
            failure = Failure(error.code, error.message, error.hint, error.retryable, error.outcome, {})
            return msgspec.msgpack.encode(PeerLogsResponse(True, None, failure))
        return msgspec.msgpack.encode(PeerLogsResponse(True, reply))

    async def read(
        self, nodes: Mapping[str, str], cursors: Mapping[str, str], *, lines_max: int, wait_ms: int
    ) -> MergedLogs:
        """Read the logs of the allocations in `nodes` (allocation to node), merged by time.

        If there are no new lines, wait up to `wait_ms` for some.

        Raises:
            NodeUnreachable: A single allocation was requested and its node does not respond.
            Overloaded: There are too many readers.
        """
        if self._readers >= READERS_MAX:
            raise Overloaded("too many concurrent log readers", hint="retry later")
        self._readers += 1
        try:
            output = await self._read_all(nodes, cursors, lines_max, 0)
            if not output.lines and not output.ended and wait_ms:
                output = await self._read_all(nodes, cursors, lines_max, min(wait_ms, WAIT_MS_MAX))
            return output
        finally:
            self._readers -= 1

    async def _read_all(
        self, nodes: Mapping[str, str], cursors: Mapping[str, str], lines_max: int, wait_ms: int
    ) -> MergedLogs:
        lines_each = max(1, lines_max // max(1, len(nodes)))
        tasks = {
            allocation: asyncio.ensure_future(
                self._read_one(PeerLogsRequest(node, allocation, cursors.get(allocation, ""), lines_each, wait_ms))
            )
            for allocation, node in nodes.items()
        }
        try:
            await _until_lines(list(tasks.values()))
        finally:
            for task in tasks.values():
                task.cancel()
        return _merged(tasks, cursors)

    async def _read_one(self, request: PeerLogsRequest) -> LogsReply:
        session = self._sessions.get(request.node)
        if session is not None:
            return await session.logs(
                request.allocation, request.cursor, request.lines_max, request.wait_ms, timeout_s=RESPONSE_S
            )
        body = msgspec.msgpack.encode(request)
        timeout_s = RESPONSE_S + request.wait_ms / 1000 + 0.5
        tasks = [asyncio.ensure_future(self._query_peer(peer, body, timeout_s)) for peer in self._others()]
        try:
            for completed in asyncio.as_completed(tasks):
                response = await completed
                if response.failure is not None:
                    raise RemoteError(response.failure)
                if response.reply is not None:
                    return response.reply
        finally:
            for task in tasks:
                task.cancel()
        raise NodeUnreachable(
            f"no reachable replica has a session with node {request.node}",
            hint="is its agent running?",
            node=request.node,
        )

    async def _query_peer(self, peer: str, body: bytes, timeout_s: float) -> PeerLogsResponse:
        try:
            return _response_decoder.decode(await self._peers.request(peer, SESSION_LOGS, body, timeout_s=timeout_s))
        except (SkerryError, msgspec.DecodeError, msgspec.ValidationError):
            return PeerLogsResponse(False)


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
    lines: list[Line] = []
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
        lines.extend(Line(line.t, allocation, line.stream, line.text) for line in reply.lines)
        next_cursors[allocation] = reply.cursor
        ended = ended and reply.ended
        current = current and (reply.current or reply.ended)
        if reply.error:
            errors[allocation] = reply.error
    lines.sort(key=lambda line: line.t)
    return MergedLogs(lines, next_cursors, ended, errors, current)
