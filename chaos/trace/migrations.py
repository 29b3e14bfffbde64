"""Reconstruct migrations, and the times at which their workloads were paused."""

from __future__ import annotations

from agents.sandboxer.events import INCOMING, PAUSED, RESUMING
from chaos.trace.events import Event, Trace
from scheduler.model.migration import RESTART, Phase

COMMITTED_PHASES = (Phase.COMMITTED, Phase.SUCCEEDED)


def phases(trace: Trace) -> dict[int, dict[str, Event]]:
    """Return, by migration and phase, the earliest event with which any replica applied it."""
    found: dict[int, dict[str, Event]] = {}
    for event in trace.kind("migrate"):
        found.setdefault(event.number("id"), {}).setdefault(event.text("do"), event)
    return found


def is_destination(event: Event) -> bool:
    """Return whether a `place` event reserves the destination of a migration, which replaces nothing yet."""
    return event.has("migrates")


def stopped_epochs(event: Event) -> list[int]:
    """Return the epochs of the attempts that a `migrate` event may order to stop."""
    source, destination = event.number("source_epoch"), event.number("id")
    if event.get("do") in (Phase.STOPPING, *COMMITTED_PHASES):
        return [source]
    if event.get("do") in (Phase.ABORTING, Phase.FAILED):
        return [source, destination] if event.get("source_lost") else [destination]
    return []


def surplus_copies(trace: Trace) -> set[tuple[str, int]]:
    """Return the attempts that a migration by restart let run beside another: its loser, or else its destination."""
    found = set()
    for number, events in trace.derive(phases).items():
        if (event := events.get(Phase.PREPARING)) is not None and event.text("method") == RESTART:
            found.add((event.text("allocation"), event.number("source_epoch") if Phase.SUCCEEDED in events else number))
    return found


def is_paused(event: Event) -> bool:
    """Return whether a `run` event of the kernel or the sandboxer shows a workload that does not run."""
    return event.get("migration") in (INCOMING, PAUSED)


def is_resumed(event: Event, *, by_kernel: bool) -> bool:
    """Return whether a `run` event lets a paused workload run."""
    return event.get("do") == ("switched" if by_kernel else "health") and event.get("migration") == RESUMING
