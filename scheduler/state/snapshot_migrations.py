"""Bring a state that an earlier version stored up to date. Snapshots, backups and provisional journals all pass here.

Formats only grow, so most changes need no migration: a missing section stays empty, and a missing field gets its
default. A migration is for stored data whose meaning has changed. It runs on the loaded store and leaves the file
alone, so an interrupted one loses nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from scheduler.model.commands import RULES_OF_0_4_0
from scheduler.state.capacity.holds import HoldKind
from scheduler.state.capacity.places import SHARED
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE


def migrate(store: StateStore, stored_format: int, index: int) -> None:
    """Apply, in order, the migrations that a snapshot of this format and log index has missed."""
    for first_format, migration in MIGRATIONS:
        if stored_format < first_format:
            migration(store, index)


def _restart_holds_to_placeholders(store: StateStore, index: int) -> None:
    """Keep the capacity that 0.3.0 held for restarting allocations."""
    retention, attempts = store.retention, store.attempts
    holds = store.holds.pop_all(HoldKind.RESTART)
    for job, hold in holds:
        if hold.ordinal == SHARED:
            for slot in (hold.slot, NONE) if store.namespaces.has_quota(job.namespace) else (hold.slot,):
                retention.share(job, slot, dict(hold.amounts), job.spec.replicas, hold.since_ms)
            continue
        row = job.newest_row(hold.ordinal if hold.inherited_from == NONE else hold.inherited_from)
        if row != NONE and not attempts.is_live(row) and (ended := retention.before_end(row)):
            retention.keep(ended, attempts.ended_ms[row])
    if holds:
        retention.settle(index)


def _command_version_to_rules(store: StateStore, index: int) -> None:
    """Up to 0.4.0, the section of the rules held a version of the commands. It was 0 before the first one."""
    store.rules = store.rules and RULES_OF_0_4_0


MIGRATIONS: Final[tuple[tuple[int, Callable[[StateStore, int], None]], ...]] = (
    (23, _restart_holds_to_placeholders),
    (24, _command_version_to_rules),
)
"""Each migration, after the first format that does not need it. Append new ones, and never change the others."""
