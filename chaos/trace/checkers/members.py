"""Reconstruct each replica's Raft state from a trace: its store, configuration, durable log and snapshots.

If a trace has no configuration events, checkers skip the membership rules and treat every replica as a voter.
"""

from __future__ import annotations

from collections.abc import Collection

from msgspec import Struct

from chaos.trace.events import Event, Life

Stores = dict[str, str]
"""Store IDs by replica ID."""


class Roster(Struct, frozen=True):
    """A Raft configuration and the event that traced it. `outgoing` holds the old voters of a joint one (§6)."""

    index: int
    voters: Stores
    outgoing: Stores
    learners: Stores
    told: Event

    def majority_of(self, nodes: Collection[str]) -> bool:
        """Return whether these replicas form a majority of both the new and the outgoing voters."""
        return all(_majority(half, nodes) for half in (self.voters, self.outgoing) if half)

    def may_vote(self, node: str, store: str) -> bool:
        """Return whether this store of this replica is a voter."""
        return store in (self.voters.get(node), self.outgoing.get(node))

    @property
    def electorate(self) -> list[str]:
        """All voters, outgoing and new, sorted."""
        return sorted({*self.voters, *self.outgoing})


def _majority(half: Stores, nodes: Collection[str]) -> bool:
    return 2 * sum(node in nodes for node in half) > len(half)


def roster_of(event: Event) -> Roster | None:
    """Return the configuration in a `note` event, if it has one."""
    voters = event.f.get("voters")
    if not isinstance(voters, dict) or not voters:
        return None
    return Roster(event.number("index"), voters, event.part("outgoing"), event.part("learners"), event)


class Rosters:
    """Track the store and configuration of every incarnation."""

    def __init__(self) -> None:
        self.stores: dict[Life, str] = {}
        self._of: dict[Life, Roster] = {}
        self._before: dict[Life, Roster] = {}

    def store(self, event: Event) -> None:
        """Process a `store` event."""
        self.stores[event.n, event.inc] = event.text("id")

    def note(self, event: Event) -> Roster | None:
        """Process a `note` event and return its configuration, if it has one."""
        roster = roster_of(event)
        if roster is not None:
            life = (event.n, event.inc)
            if life in self._of:
                self._before[life] = self._of[life]
            self._of[life] = roster
        return roster

    def of(self, event: Event) -> Roster | None:
        """Return the current configuration of the event's incarnation."""
        return self._of.get((event.n, event.inc))

    def recent(self, event: Event) -> list[Roster]:
        """Return the current and previous configuration. An action is traced slightly after it is decided."""
        life = (event.n, event.inc)
        return [roster for roster in (self._of.get(life), self._before.get(life)) if roster is not None]

    def holder(self, event: Event) -> tuple[str, str]:
        """Return (replica, store ID) for the event. The ID is "" if the trace does not record it."""
        return event.n, self.stores.get((event.n, event.inc), "")
