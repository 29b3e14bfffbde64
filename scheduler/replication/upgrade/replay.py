"""Apply a log of any version to a private state: for an upgrade, for `skerry recover`, and for a fork. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from cluster import compatibility
from raft.messages import COMMAND, Entry
from scheduler.errors import CommandTooNew, EntryFailed
from scheduler.model import commands
from scheduler.replication.events import EventBroker
from scheduler.replication.failed_entries import describe_failure
from scheduler.replication.history import restore_with_history
from scheduler.replication.upgrade.parts import PartCollector
from scheduler.replication.upgrade.placements import ConfirmedPlacements
from scheduler.state import ClusterState
from scheduler.state.results import Result


def replay(
    state: ClusterState,
    entries: Sequence[Entry],
    events: EventBroker | None = None,
    on_result: Callable[[Result], object] = lambda result: None,
) -> None:
    """Apply the entries that follow a state, and leave it with the current rules. Blocks.

    Args:
        events: Receives the changes.
        on_result: Is called with the result of each command that was applied.

    Raises:
        EntryFailed: An entry cannot be decoded or applied. The state must not be used any more.
        CommandTooNew: A newer version wrote an entry.
    """
    placements, collector = ConfirmedPlacements(entries), PartCollector()
    rules_in_force = state.store.rules
    for entry in entries:
        rules = commands.rules_in(entry.data) if entry.kind == COMMAND else None
        try:
            if rules is not None and (rules in (0, rules_in_force) or not rules_in_force):
                result = placements.apply(state, entry)
                rules_in_force = rules
                on_result(result)
                if events is not None:
                    events.add(entry.index, result.changes, state.command_time_ms)
                continue
            # The replicas of that time applied no command with other rules than their state's, except an upgrade.
            if rules is not None and rules > rules_in_force and (snapshot := collector.add(entry)) is not None:
                stored_events = restore_with_history(state, snapshot.index, snapshot.term, [snapshot.data])
                rules_in_force = rules
                if events is not None:
                    events.restore(entry.index, stored_events)
            state.advance(entry.index, entry.term)
        except CommandTooNew:
            raise
        except Exception as error:
            failure = describe_failure(entry, error)
            raise EntryFailed(failure.message, hint=failure.hint, index=entry.index) from error
    state.store.rules = compatibility.RULES
