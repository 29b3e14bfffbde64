"""A Raft core with the production write queue, for tests that decide when each step and write happens.

`ManualCluster`, the transcripts and the random schedules all step their cores through `SteppedReplica`. They therefore
hold and release messages with the `WriteQueue` that a server runs. A copy of that rule in each harness would let the
tests pass while the server's rule is wrong.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TypeVar, cast

from raft.core.core import Core
from raft.core.events import Effect, Event, Persist, Persisted, Send
from raft.core.log import EMPTY_BASE
from raft.core.state import Recovered
from raft.messages import Base, Entry, HardState, Snapshot
from raft.node.workers import WriteQueue
from raft.storage.log_store import LogStore

Result = TypeVar("Result")


@dataclass
class MemoryStore:
    """A replica's durable state, in memory. It survives a restart and is never full."""

    hard_state: HardState = field(default_factory=lambda: HardState(0, None))
    entries: tuple[Entry, ...] = ()
    base: Base = EMPTY_BASE
    snapshot: Snapshot | None = None
    full = False

    def recovered(self) -> Recovered:
        return Recovered(self.hard_state, self.entries, self.base, self.snapshot)

    def write(self, persist: Persist, now_ns: int) -> Persisted:
        """Make the write durable and return the event that reports it."""
        self.hard_state = persist.hard_state or self.hard_state
        if persist.base is not None:
            self.base, self.entries = persist.base, ()
        if persist.entries:
            kept = persist.entries[0].index - self.base.index - 1
            self.entries = self.entries[:kept] + persist.entries
        last = self.entries[-1] if self.entries else self.base
        return Persisted(now_ns, persist.write, last.term, last.index)


class SteppedReplica:
    """One process of a replica. Pending writes and held messages are lost with it.

    Args:
        core: The core to step.
        store: The store, which the write queue asks for free space.
        send: Called with each message at the moment when it may leave the replica.
    """

    def __init__(self, core: Core, store: LogStore | MemoryStore, send: Callable[[Send], None]) -> None:
        self.core = core
        self.write_queue = WriteQueue(cast(LogStore, store))
        self._send = send

    @property
    def pending_writes(self) -> list[Persist]:
        """The writes that have not been submitted yet, oldest first."""
        return self.write_queue.persists

    def step(self, event: Event, handle: Callable[[Effect], None] = lambda effect: None) -> list[Effect]:
        """Step the core, queue its writes, send or hold its messages, and return its effects.

        `handle` is called in order with every effect except the messages that were sent at once.
        """
        effects = self.core.step(event)
        for effect in effects:
            if isinstance(effect, Persist):
                self.write_queue.persist(effect)
            elif isinstance(effect, Send) and not self.write_queue.hold(effect):
                self._send(effect)
                continue
            handle(effect)
        return effects

    def finish_write(self, persisted: Persisted, step: Callable[[Event], Result]) -> Result:
        """Report a durable write to the core with the harness's `step`, then send the messages that waited for it."""
        self.write_queue.written(persisted.write)
        result = step(persisted)
        for message in self.write_queue.released():
            self._send(message)
        return result

    def finish_oldest_write(self, store: MemoryStore, now_ns: int, step: Callable[[Event], Result]) -> Result:
        """Complete the oldest pending write without merging it with later ones, so a test can act between the two."""
        return self.finish_write(store.write(self.pending_writes.pop(0), now_ns), step)
