"""The dependencies, query types and helpers that the API handlers share."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from itertools import islice
from typing import Annotated, Any, Protocol

import msgspec
from msgspec import Meta, Struct

from raft.messages import Snapshot
from raft.protocols import File
from scheduler.changelog import Changelog
from scheduler.client_sessions import ClientSessions
from scheduler.commands import NodeChange, Serial
from scheduler.errors import JobError, JobNotFound
from scheduler.explain import quarantine_reason
from scheduler.members import Members
from scheduler.output import OutputReader
from scheduler.proposals import Applied, Door
from scheduler.protocols import Trace
from scheduler.roster import Roster, Row
from scheduler.state import State
from scheduler.state.jobs import JobRecord
from scheduler.state.submission import can_quarantine

READ_S = 3.0
WRITE_S = 6.0
NAMESPACES_NAMED = 3
PART = 64
"""List items to serialise before yielding to the event loop: about a millisecond of work."""
ROWS_S = 0.4
"""Timeout for collecting status from the other replicas."""


class ReadQuery(Struct, frozen=True):
    """Query parameters that every read accepts."""

    stale: bool = False
    """Read this replica's applied state without a quorum check."""


class OnceQuery(Struct, frozen=True):
    """Query parameters that make a write idempotent: a client session and a serial number within it.

    A retry with the same pair returns the original result and has no further effect.
    """

    session: Annotated[str, Meta(max_length=253)] = ""
    serial: Serial = 0


class Leader(Protocol):
    """A source of the current leader's ID."""

    def __call__(self) -> str | None:
        """Return the leader, if one is known."""
        ...


class Snapshots(Protocol):
    """A source of durable snapshots of this replica's state."""

    async def __call__(self, index: int, *, timeout_s: float) -> tuple[Snapshot, File]:
        """Return a snapshot that covers `index`, and its open file. The caller closes the file."""
        ...


class Services:
    """The parts of a replica that the API handlers use.

    Args:
        node: This replica's ID.
        state: The replicated state. Handlers only read it.
        proposer: Proposes commands and takes read barriers.
        wall_ms: Returns Unix time in milliseconds.
        check_usable: Raises StateDiverged while the local state must not be used.
        clients: Client sessions and locks.
        quarantine: Commits the quarantine of a job.
        generation: Returns the cluster generation, which every restore increments.
    """

    def __init__(
        self,
        *,
        node: str,
        state: State,
        door: Door,
        roster: Roster,
        output: OutputReader,
        members: Members,
        snapshot: Snapshots,
        changelog: Changelog,
        trace: Trace,
        leader: Leader,
        wall_ms: Callable[[], int],
        usable: Callable[[], None],
        clients: ClientSessions,
        quarantine: Callable[[JobError], Awaitable[None]],
        generation: Callable[[], int],
    ) -> None:
        self.node = node
        self.usable = usable
        self.state = state
        self.door = door
        self.roster = roster
        self.output = output
        self.members = members
        self.snapshot = snapshot
        self.changelog = changelog
        self.trace = trace
        self.leader = leader
        self.wall_ms = wall_ms
        self.clients = clients
        self._quarantine = quarantine
        self.generation = generation

    async def fresh(self, query: ReadQuery) -> None:
        """Wait for a read barrier, unless the query allows stale data.

        Raises:
            NoQuorum, NotLeader: No leader confirmed the read in time.
        """
        if not query.stale:
            await self.door.barrier(timeout_s=READ_S)

    def no_job(self, key: str) -> JobNotFound:
        """Build the error for a missing job. The hint lists other namespaces that have a job of that name."""
        others = sorted(job.namespace for job in self.state.books.jobs if job.name == key.partition("/")[2])
        hint = f"there is one in namespace {', '.join(others[:NAMESPACES_NAMED])}" if others else "see `skerry job ls`"
        return JobNotFound(f"there is no job {key}", hint=hint, job=key)

    async def quarantine(self, error: JobError, key: str) -> tuple[JobRecord, str]:
        """Quarantine the job that a read of job `key` failed on. Return job `key` and the reason to show.

        Raises:
            JobNotFound: job `key` has been garbage collected.
        """
        failed = self.state.books.jobs.get(error.job)
        if failed is not None and can_quarantine(self.state.books, failed):
            await self._quarantine(error)
        job = self.state.books.jobs.get(key)
        if job is None:
            raise self.no_job(key)
        return job, quarantine_reason(job) if job.quarantine else str(error)

    async def change(self, query: OnceQuery, command: NodeChange) -> Applied:
        """Propose a node change and wait until it is applied. With a session in `query`, it applies at most once.

        Raises:
            RefusedByState: The state machine rejected the command.
            SkerryError: The proposal failed, or its outcome is unknown.
        """
        if query.session:
            return await self.clients.ask(query.session, query.serial, command, timeout_s=WRITE_S)
        applied = await self.door.propose(command, timeout_s=WRITE_S)
        applied.granted()
        return applied

    async def rows(self, *, digest: bool = False) -> list[Row]:
        """Collect the status of every replica, with a short timeout."""
        return await self.roster.gather(timeout_s=ROWS_S, digest=digest)


def holders(rows: list[Row]) -> dict[str, tuple[str, tuple[int, int]]]:
    """Return (replica that holds its session, resource usage) by node."""
    return {node: (row.id, usage) for row in rows for node, usage in row.sessions.items()}


async def in_parts(
    shown: Iterator[dict[str, Any]], wanted: Callable[[dict[str, Any]], bool] = lambda _: True
) -> msgspec.Raw:
    """Serialise the matching items as a JSON array, yielding to the event loop between chunks."""
    parts = list[bytes]()
    while part := list(islice(shown, PART)):
        if kept := list(filter(wanted, part)):
            parts.append(msgspec.json.encode(kept)[1:-1])
        await asyncio.sleep(0)
    return msgspec.Raw(b"[" + b",".join(parts) + b"]")


def missing(state: State, held: Mapping[str, object]) -> list[str]:
    """Return the registered nodes that have no agent session, sorted."""
    return [node for node in sorted(state.books.nodes.slot_of) if node not in held]
