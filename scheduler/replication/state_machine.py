"""The adapter between Raft and the state machine: apply committed entries, then publish events and notify listeners.

An entry that cannot be decoded or applied ends the process. Skipping it would lose an acknowledged write, and a
half-applied command must be neither served nor snapshotted. So does a command from a newer version. Entries of an older
version are not applied here: see `scheduler.replication.upgrade`.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from msgspec import Struct

from cluster import compatibility
from cluster.constant_functions import always_zero
from cluster.errors import SkerryError
from cluster.serialization.decoding import DECODE_ERRORS
from cluster.telemetry.log import Logger
from raft.messages import COMMAND, Entry
from raft.protocols import Observer
from scheduler.errors import BadCommand, CommandTooNew, EntryFailed, LogReverted, Upgrading
from scheduler.model import commands
from scheduler.replication import snapshot_policy
from scheduler.replication.events import EventBroker
from scheduler.replication.failed_entries import describe_failure
from scheduler.replication.history import freeze_with_history, restore_with_history
from scheduler.replication.upgrade.parts import PartCollector, UpgradedSnapshot
from scheduler.state import ClusterState
from scheduler.state.results import Result
from scheduler.state.snapshot import FrozenState

BATCH_NS_MAX: Final = 15_000_000
"""A batch ends after this much elapsed time, which is a tenth of the default election timeout.

Raft sizes it by the CPU time of earlier entries, which says nothing about the next ones or about waits for a CPU.
"""
FREED_PER_BATCH: Final = 50
"""How many parts of a replaced store are freed after each batch. Freeing a large store at once takes over 100 ms."""


class Loaded(Struct, frozen=True):
    """A decoded snapshot. `events` is for `EventBroker.restore`."""

    state: ClusterState
    events: Sequence[bytes]


class RaftStateMachine:
    """The state machine that Raft drives. Implements `raft.protocols.StateMachine`.

    Args:
        now_ns: Monotonic nanoseconds.
        charge: Is told the namespace of each command that has one, and the nanoseconds that it took.
        is_tracing: Whether `observer` records anything. If not, it is spared an event for every change.

    Attributes:
        state: The replicated state, read-only for all other components.
        event_broker: Receives the changes.
        on_applied: Listeners, called once per batch with the last applied index.
    """

    def __init__(
        self,
        state: ClusterState,
        *,
        observer: Observer,
        event_broker: EventBroker,
        log: Logger,
        now_ns: Callable[[], int] = always_zero,
        charge: Callable[[str, int], None] = lambda namespace, duration_ns: None,
        is_tracing: bool = True,
    ) -> None:
        self._is_tracing = is_tracing
        self._now_ns = now_ns
        self._charge = charge
        self.state = state
        self.event_broker = event_broker
        self.on_applied: list[Callable[[int], None]] = []
        self._observer = observer
        self._log = log
        self._garbage: list[object] = []
        self._upgrade: PartCollector | None = None
        """Set while the state waits to be replaced by one under the current rules."""

    @property
    def is_usable(self) -> bool:
        """Whether entries are being applied. During an upgrade, the state stays where it was."""
        return self._upgrade is None

    def apply(self, entries: Sequence[Entry]) -> list[Result | SkerryError | None]:
        """Apply committed entries in order and return one result each, None for entries without a command.

        There are fewer results than entries if the batch took longer than `BATCH_NS_MAX`, or `is_usable` changed.

        Raises:
            CommandTooNew: The log holds a command from a newer version of Skerry.
            EntryFailed: An entry cannot be decoded.
            Exception: Applying failed. The state must not be used any more.
        """
        results: list[Result | SkerryError | None] = []
        began_ns = now_ns = self._now_ns()
        was_usable = self.is_usable
        for entry in entries:
            result = self._apply_one(entry)
            results.append(result)
            before_ns, now_ns = now_ns, self._now_ns()
            if isinstance(result, Result) and self.state.command_namespace:
                self._charge(self.state.command_namespace, now_ns - before_ns)
            if now_ns - began_ns >= BATCH_NS_MAX or self.is_usable != was_usable:
                break
        del self._garbage[-FREED_PER_BATCH:]
        self.event_broker.wake()
        for listener in self.on_applied:
            listener(self.state.index)
        return results

    def is_snapshot_due(self, entries: int, log_bytes: int, snapshot_bytes: int) -> bool:
        """Return whether replaying these entries would take much longer than writing a snapshot."""
        return snapshot_policy.is_snapshot_due(self.state.store, entries, log_bytes, snapshot_bytes)

    def freeze(self) -> FrozenState:
        """Return a point-in-time snapshot that later entries do not change."""
        return freeze_with_history(self.state, self.event_broker)

    def load(self, index: int, term: int, chunks: Iterable[bytes]) -> Loaded:
        """Return a new state with the snapshot taken at `index`. May run in a thread.

        Raises:
            ValueError: `chunks` is not a complete snapshot of that index and term.
            SnapshotTooNew, SnapshotTooOld: This version does not read the snapshot's format.
        """
        state = self.state.empty()
        return Loaded(state, restore_with_history(state, index, term, chunks))

    def install(self, loaded: Loaded) -> None:
        """Replace the state and the recent events with loaded ones.

        The snapshot may be older than a diverged state that it replaces. Event subscribers then see a gap, and entries
        that are applied again are not published again.
        """
        index = loaded.state.index
        self._garbage.clear()  # a replica that keeps falling behind applies too few batches to free an earlier store
        # Readers may still use the old store, so it cannot be taken apart. Instead, its bulk outlives it.
        weakref.finalize(self.state.store, self._garbage.extend, self.state.store.bulk())
        self.state.replace_with(loaded.state)
        self._upgrade = PartCollector() if 0 < self.state.store.rules < compatibility.RULES else None
        published = self.event_broker.last_index
        self.event_broker.restore(max(index, published), loaded.events if index >= published else ())
        self.event_broker.wake()
        for listener in self.on_applied:
            listener(index)

    def _apply_one(self, entry: Entry) -> Result | SkerryError | None:
        is_old = entry.kind == COMMAND and 0 < commands.rules_in(entry.data) < compatibility.RULES
        if is_old and self._upgrade is None and not self.state.store.rules:  # the old log was never snapshotted
            self._upgrade = PartCollector()
        if self._upgrade is not None:
            return self._await_upgrade(self._upgrade, entry) if entry.kind == COMMAND and not is_old else None
        published = entry.index <= self.event_broker.last_index  # by a state that has since been replaced
        # An old entry can follow an upgrade if an old version was started again. That replica stopped at the upgrade,
        # so it never applied or acknowledged its own entry.
        if entry.kind != COMMAND or is_old:
            self.state.advance(entry.index, entry.term)
            if not published:
                self.event_broker.add(entry.index, ())
            return None
        result = self._apply_command(entry)
        if not published:
            if self._is_tracing:
                for kind, fields in (*result.changes, *result.traced):
                    self._observer.emit(kind, **fields)
            if step_ms := self.state.step_ms:
                text = f"the time in the log steps by {step_ms / 1000:+,.0f} s"
                self._log.warning(text, index=entry.index, hint="a clock was set, or there was no leader meanwhile")
                self._observer.emit("note", text=text, step_ms=step_ms, step_index=entry.index)
            self.event_broker.add(entry.index, result.changes, self.state.command_time_ms)
        if result.code == LogReverted.code:
            # The leader appended it before it had applied the `RecordRevert`. Its proposer gets the usual refusal.
            return LogReverted.seen_by(self.state.store.revert_witness)
        return result

    def _await_upgrade(self, collector: PartCollector, entry: Entry) -> Upgrading | None:
        """Collect the upgraded state. Any other command is refused: a new leader may not have known of the wait."""
        try:
            is_part = isinstance(commands.decode(entry.data), commands.UpgradeState)
        except DECODE_ERRORS as error:
            raise _undecodable(entry, error) from None
        if not is_part:
            return Upgrading.now()
        if (snapshot := collector.add(entry)) is not None:
            loaded = self._load_upgraded(snapshot)
            loaded.state.advance(entry.index, entry.term)
            self.install(loaded)
            rules = compatibility.RULES
            self._log.info("upgraded the state", index=entry.index, rules=rules)
            self._observer.emit("upgrade", do="install", index=entry.index, rules=rules, digest=self.state.digest())
        return None

    def _load_upgraded(self, snapshot: UpgradedSnapshot) -> Loaded:
        """Decode on the event loop, as at a start. All replicas pause together, and none is serving."""
        return self.load(snapshot.index, snapshot.term, [snapshot.data])

    def _apply_command(self, entry: Entry) -> Result:
        try:
            return self.state.apply(entry.index, entry.term, entry.data)
        except CommandTooNew as error:
            error.details["index"] = entry.index
            raise
        except BadCommand as error:
            raise _undecodable(entry, error) from None
        except Exception as error:
            failure = describe_failure(entry, error)
            hint = f"if every replica fails here, {failure.hint}"
            self._log.error(failure.message, index=entry.index, hint=hint)
            error.add_note(f"{failure.message}; {hint}")  # the traceback is the last thing that the replica logs
            self._observer.emit("inv", name="apply", ok=False, index=entry.index, why=failure.message)
            raise


def _undecodable(entry: Entry, error: Exception) -> EntryFailed:
    failure = describe_failure(entry, error)
    return EntryFailed(failure.message, hint=f"if every replica fails here, {failure.hint}", index=entry.index)
