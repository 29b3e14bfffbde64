"""Reconstruct each replica's Raft state from a trace: its store, configuration, durable log and snapshots.

If a trace has no configuration events, checkers skip the membership rules and treat every replica as a voter.
"""

from __future__ import annotations

from collections.abc import Collection

from msgspec import Struct

from chaos.trace.events import Event, Incarnation

Stores = dict[str, str]
"""Store IDs by replica ID."""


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
    voters = event.f.get("voters")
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
