"""The queue of moves: allocations that are to be migrated to another node as soon as they may.

A *move* is a request, and a *migration* carries it out. A job has one migration at a time, and a node only a few, so a
requester with several moves cannot start them all at once. It queues them as one batch instead::

    live drain ──┐                  AdvanceMoves
    a feature ───┴─> MoveQueue ──(leader's controller)──┐
    skerry migrate ─────────────────────────────────────┴─> `apply.migrations.migrate`

A queued move holds no capacity. Every rule is checked in the log entry that starts it, because the cluster may have
changed since the move was planned. The requester's `MovePolicy` decides what an obstacle means: wait, skip the move, or
give up the batch. `skerry migrate` is a single move that may not wait, so the entry that requests it also starts it.

A loop in the client would be simpler, but would leave a node half drained when the client dies. The queue is
replicated, so it also survives a change of leader. An ordinary drain does not use it: stopping and replacing moves many
allocations of one job at once, which migrations cannot.

The queue is bounded. A requester has one batch for each scope, and limits its scopes and the size of a batch.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from enum import Enum
from typing import ClassVar

from msgspec import Struct

from scheduler.model.migration import BatchState, Move, MoveOutcome
from scheduler.state.pages import NamedRows, Section
from scheduler.state.results import Change
from scheduler.state.tables.migrations import MigrationTable


class Batch(Struct, frozen=True, kw_only=True):
    """The moves of one request. A batch that has ended is kept until its requester replaces or removes it.

    Attributes:
        id: The log index at which the batch was queued.
        requester: Names the `MovePolicy`. It also appears in explanations.
        scope: What the batch is about, such as a node or a pool.
        purpose: Free for the requester's use.
        beneficiary: The pending allocation that the moves make room for on their common source, or "".
        time_ms: When the batch was queued or last started a move, in Unix milliseconds.
        waiting: The moves that have been neither started nor skipped.
        outcomes: What happened to the other moves, oldest first.
        code, error: Why the batch failed.
    """

    id: int
    requester: str
    scope: str
    purpose: str = ""
    beneficiary: str = ""
    time_ms: int
    moves: tuple[Move, ...]
    waiting: tuple[Move, ...]
    outcomes: tuple[MoveOutcome, ...] = ()
    state: BatchState = BatchState.RUNNING
    code: str = ""
    error: str = ""


class Reaction(Enum):
    """What to do about an obstacle."""

    WAIT = "wait"
    SKIP = "skip"
    """Drop the move, and continue with the others."""
    FAIL = "fail"
    """Drop all waiting moves."""


class Obstacle(Struct, frozen=True):
    """Why a move or a whole batch cannot proceed now."""

    reaction: Reaction
    code: str
    why: str


class BatchStep(Struct, frozen=True):
    """What one log entry does to a batch. `skipped` holds the reason for each move that is dropped."""

    skipped: dict[Move, str]
    start: Move | None = None
    failure: Obstacle | None = None


class MovePolicy(ABC):
    """A requester's rules for its batches. They run inside apply. Times are Unix milliseconds.

    Attributes:
        live_only: Whether a migration fails rather than restart the workload.
        awaits_migrations: Whether a batch ends only in a later step than the one that starts its last move.
    """

    live_only: ClassVar[bool] = False
    awaits_migrations: ClassVar[bool] = False

    @abstractmethod
    def check_batch(self, batch: Batch, time_ms: int) -> Obstacle | None:
        """Return why the whole batch must wait or fail, or None."""

    @abstractmethod
    def check_move(self, batch: Batch, move: Move, time_ms: int) -> Obstacle | None:
        """Return why a waiting move cannot start, or None."""

    @abstractmethod
    def stepped(self, index: int, batch: Batch, step: BatchStep) -> list[Change]:
        """React to a step, whose effect `batch` already shows, and return the trace events."""


class MoveQueue:
    """The latest batch of each requester and scope."""

    def __init__(self, migrations: MigrationTable) -> None:
        self.named: NamedRows[Batch] = NamedRows(Batch, lambda batch: _key(batch.requester, batch.scope))
        self._migrations = migrations
        self._running: dict[str, None] = {}

    def get(self, requester: str, scope: str) -> Batch | None:
        """Return the requester's latest batch for a scope, if any."""
        return self.named.get(_key(requester, scope))

    @property
    def has_running(self) -> bool:
        """Whether any batch has not ended."""
        return bool(self._running)

    def running(self) -> list[Batch]:
        """Return the batches that have not ended, oldest first."""
        batches = (self.named.rows[self.named.number_of[key]] for key in self._running)
        return sorted(batches, key=lambda batch: batch.id)

    def is_moving(self, batch: Batch) -> bool:
        """Return whether a move of the batch is waiting, or its allocation is being migrated."""
        return bool(batch.waiting) or any(self._migrations.of(move.allocation, move.epoch) for move in batch.moves)

    def vacating(self, node: str) -> Batch | None:
        """Return the newest batch that moves allocations off a node for a beneficiary, if any."""
        batches = [batch for _, batch in self.named.rows.items() if batch.beneficiary and batch.moves[0].source == node]
        return max(batches, key=lambda batch: batch.id, default=None)

    def put(self, batch: Batch) -> None:
        """Add or replace a batch."""
        self.named.put(batch)
        key = _key(batch.requester, batch.scope)
        if batch.state is BatchState.RUNNING:
            self._running[key] = None
        else:
            self._running.pop(key, None)

    def discard(self, requester: str, scope: str) -> None:
        """Remove a batch if it exists. Its migrations in progress continue."""
        key = _key(requester, scope)
        if key in self.named:
            self.named.remove(key)
            self._running.pop(key, None)

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"moves/batches": self.named.rows}

    def rebuild(self) -> None:
        """Rebuild the indexes after loading."""
        self.named.rebuild()
        running = (batch for batch in self.named if batch.state is BatchState.RUNNING)
        self._running = {_key(batch.requester, batch.scope): None for batch in running}


def _key(requester: str, scope: str) -> str:
    return f"{requester}/{scope}"
