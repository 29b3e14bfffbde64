"""Reconstruct each replica's Raft state from a trace: its store, configuration, durable log and snapshots.

If a trace has no configuration events, checkers skip the membership rules and treat every replica as a voter.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterator

from msgspec import Struct

from chaos.trace.events import Event, Incarnation, Trace

Stores = dict[str, str]
"""Store IDs by replica ID."""

SNAPSHOT_INSTALL, SNAPSHOT_WRITE = "snapshot-install", "snapshot-write"
STATE_REFETCH = "state-refetch"
"""A diverged state is replaced by a snapshot and later entries are applied again. The log is unchanged."""
STATE_REBUILD = "state-rebuild"
"""An upgrade replaces the state instead of applying the entries up to there. The log is unchanged."""
STATE_REPLACED = (SNAPSHOT_INSTALL, STATE_REFETCH, STATE_REBUILD)


class Configuration(Struct, frozen=True):
    """A Raft configuration and the event that traced it. `outgoing` holds the old voters of a joint one (§6)."""

    index: int
    voters: Stores
    outgoing: Stores
    learners: Stores
    event: Event

    def has_quorum(self, nodes: Collection[str]) -> bool:
        """Return whether these replicas form a majority of both the new and the outgoing voters."""
        return all(_majority(half, nodes) for half in (self.voters, self.outgoing) if half)

    def may_vote(self, node: str, store: str) -> bool:
        """Return whether this store of this replica is a voter."""
        return store in (self.voters.get(node), self.outgoing.get(node))

    @property
    def all_voters(self) -> list[str]:
        """All voters, outgoing and new, sorted."""
        return sorted({*self.voters, *self.outgoing})


def _majority(half: Stores, nodes: Collection[str]) -> bool:
    return 2 * sum(node in nodes for node in half) > len(half)


def configuration_of(event: Event) -> Configuration | None:
    """Return the configuration in a `note` event, if it has one."""
    voters = event.get("voters")
    if not isinstance(voters, dict) or not voters:
        return None
    return Configuration(event.number("index"), voters, event.mapping("outgoing"), event.mapping("learners"), event)


class ConfigurationTracker:
    """Track the store and configuration of every incarnation."""

    def __init__(self) -> None:
        self.stores: dict[Incarnation, str] = {}
        self._current: dict[Incarnation, Configuration] = {}
        self._previous: dict[Incarnation, Configuration] = {}

    def store(self, event: Event) -> None:
        """Process a `store` event."""
        self.stores[event.n, event.inc] = event.text("id")

    def note(self, event: Event) -> Configuration | None:
        """Process a `note` event and return its configuration, if it has one."""
        config = configuration_of(event)
        if config is not None:
            incarnation = (event.n, event.inc)
            if incarnation in self._current:
                self._previous[incarnation] = self._current[incarnation]
            self._current[incarnation] = config
        return config

    def of(self, event: Event) -> Configuration | None:
        """Return the current configuration of the event's incarnation."""
        return self._current.get((event.n, event.inc))

    def recent(self, event: Event) -> list[Configuration]:
        """Return the current and previous configuration. An action is traced slightly after it is decided."""
        incarnation = (event.n, event.inc)
        return [
            config for config in (self._current.get(incarnation), self._previous.get(incarnation)) if config is not None
        ]

    def store_key(self, event: Event) -> tuple[str, str]:
        """Return (replica, store ID) for the event. The ID is "" if the trace does not record it."""
        return event.n, self.stores.get((event.n, event.inc), "")


class DurableLogs:
    """The durable log of every store, as the (index, prefix hash, event) marks of its `append` events."""

    def __init__(self) -> None:
        self._configs = ConfigurationTracker()
        self._logs: dict[tuple[str, str], list[tuple[int, str, Event]]] = {}

    def store(self, event: Event) -> list[tuple[int, str, Event]]:
        """Process a `store` event. Return the marks that the store lost in the restart."""
        self._configs.store(event)
        return self._truncate(self._of(event), event.number("index") + 1)

    def append(self, event: Event) -> list[tuple[int, str, Event]]:
        """Process an `append` event. Return the marks that it overwrote."""
        log = self._of(event)
        replaced = self._truncate(log, event.number("first"))
        log += [(index, ph, event) for index, ph in event.marks]
        return replaced

    def last(self, event: Event) -> int:
        """Return the last index in the store of the event's incarnation."""
        log = self._of(event)
        return log[-1][0] if log else 0

    def down_from(self, event: Event, index: int) -> Iterator[tuple[int, str]]:
        """Yield the store's marks at or below `index`, highest first."""
        for at, ph, _ in reversed(self._of(event)):
            if at <= index:
                yield at, ph

    def all(self) -> Iterator[tuple[int, str, Event]]:
        """Yield the current marks of all stores."""
        for log in self._logs.values():
            yield from log

    def _of(self, event: Event) -> list[tuple[int, str, Event]]:
        return self._logs.setdefault(self._configs.store_key(event), [])

    @staticmethod
    def _truncate(log: list[tuple[int, str, Event]], first: int) -> list[tuple[int, str, Event]]:
        """Remove and return the marks at `first` and above."""
        at = len(log)
        while at and log[at - 1][0] >= first:
            at -= 1
        removed = log[at:]
        del log[at:]
        return removed


def snapshot_installs(trace: Trace) -> dict[Incarnation, list[Event]]:
    """Return the events in which a snapshot replaced the state, by incarnation."""
    found: dict[Incarnation, list[Event]] = {}
    for event in sorted(trace.kind("disk"), key=lambda e: e.i):
        if event.get("op") in STATE_REPLACED:
            found.setdefault((event.n, event.inc), []).append(event)
    return found


class AppliedRanges:
    """The indexes that each incarnation applied entry by entry. Incarnations with trace gaps are omitted."""

    def __init__(self, trace: Trace) -> None:
        self._ranges: dict[Incarnation, list[tuple[int, int]]] = {}
        for event in trace.kind("apply"):
            incarnation = (event.n, event.inc)
            if not trace.incarnations[incarnation].gap:
                self._ranges.setdefault(incarnation, []).append((event.number("first"), event.number("index")))
        for ranges in self._ranges.values():
            ranges.sort()

    def applied_by(self, incarnation: Incarnation, index: int) -> bool:
        """Return whether this incarnation applied `index`."""
        ranges = self._ranges.get(incarnation, [])
        position = bisect_right(ranges, (index, 1 << 62)) - 1
        return position >= 0 and ranges[position][1] >= index

    def applied_by_any(self, index: int) -> bool:
        """Return whether any incarnation applied `index`."""
        return any(self.applied_by(incarnation, index) for incarnation in self._ranges)
