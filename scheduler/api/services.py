"""What the handlers of the API work with.

Owns: the read barrier's policy and what several nouns share.
Must not know: any noun.
"""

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
from scheduler.held_session import Door
from scheduler.members import Members
from scheduler.output import OutputReader
from scheduler.proposals import Applied
from scheduler.roster import Roster, Row
from scheduler.session_wire import Trace
from scheduler.state import State
from scheduler.state.jobs import JobRecord
from scheduler.state.submission import can_quarantine

READ_S = 3.0
WRITE_S = 6.0
NAMESPACES_NAMED = 3
PART = 64
"""Items of a list that are worked out at a time: a millisecond."""
ROWS_S = 0.4
"""How long other replicas are waited for when they are asked about themselves."""


class ReadQuery(Struct, frozen=True):
    """What every read may ask for."""

    stale: bool = False
    """Answer from what this replica has applied, without asking a quorum."""


class OnceQuery(Struct, frozen=True):
    """What a change may be named by: a client session, and the client's number of it there.

    Asked again under the same name it has its first answer, and no other effect.
    """

    session: Annotated[str, Meta(max_length=253)] = ""
    serial: Serial = 0


class Leader(Protocol):
    """Names the leader."""

    def __call__(self) -> str | None:
        """The leader as far as known."""
        ...


class Snapshots(Protocol):
    """Gives durable snapshots of this replica's state."""

    async def __call__(self, index: int, *, timeout_s: float) -> tuple[Snapshot, File]:
        """One that has everything up to `index`, and its file, to be closed."""
        ...


class Services:
    """One replica, as its API sees it.

    Args:
        node: this replica's id.
        state: replicated state, read-only here.
        door: proposals and barriers.
        wall_ms: Unix milliseconds.
        usable: raises StateDiverged while the state here is not to be used.
        clients: the client sessions here.
        quarantine: commits the quarantine of a job.
        generation: of the cluster; every restore raises it.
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
        """Take a read barrier, unless the caller asked for stale data.

        Raises:
            NoQuorum, NotLeader: nobody could confirm in time.
        """
        if not query.stale:
            await self.door.barrier(timeout_s=READ_S)

    def no_job(self, key: str) -> JobNotFound:
        """The error for a job that is not there; names the namespaces that have such a one."""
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
        """Have a command applied: once, if the caller named it, however often it is asked.

        Raises:
            RefusedByState: the state refused it.
            SkerryError: as `ClientSessions.ask` and `Proposals.propose`.
        """
        if query.session:
            return await self.clients.ask(query.session, query.serial, command, timeout_s=WRITE_S)
        applied = await self.door.propose(command, timeout_s=WRITE_S)
        applied.granted()
        return applied

    async def rows(self, *, digest: bool = False) -> list[Row]:
        """What the replicas say of themselves, shortly."""
        return await self.roster.gather(timeout_s=ROWS_S, digest=digest)


def holders(rows: list[Row]) -> dict[str, tuple[str, tuple[int, int]]]:
    """Node to (replica that holds its session, usage)."""
    return {node: (row.id, usage) for row in rows for node, usage in row.sessions.items()}


async def in_parts(
    shown: Iterator[dict[str, Any]], wanted: Callable[[dict[str, Any]], bool] = lambda _: True
) -> msgspec.Raw:
    """A JSON array of what is `wanted`, of any length: others get the event loop after every few items."""
    parts = list[bytes]()
    while part := list(islice(shown, PART)):
        if kept := list(filter(wanted, part)):
            parts.append(msgspec.json.encode(kept)[1:-1])
        await asyncio.sleep(0)
    return msgspec.Raw(b"[" + b",".join(parts) + b"]")


def missing(state: State, held: Mapping[str, object]) -> list[str]:
    """Registered nodes whose session nobody holds, sorted."""
    return [node for node in sorted(state.books.nodes.slot_of) if node not in held]
