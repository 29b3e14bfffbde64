"""Measure the time from a run's last heal to the full recovery of the cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from msgspec import Struct

from chaos.trace.attempts import attempts
from chaos.trace.events import Event, Trace
from chaos.trace.nodes import node_changes
from chaos.trace.raft_state import STATE_REPLACED


class Recovery(Struct, frozen=True):
    """How the cluster recovered after the last heal.

    Attributes:
        elapsed_ms: The time to full recovery, or None if it was not seen.
        missing: What had not recovered within `observed_ms`, as sentences.
        observed_ms: How long the load continued after the heal.
        member: For a system, the member that `elapsed_ms` was measured at.
    """

    elapsed_ms: int | None
    missing: tuple[str, ...]
    observed_ms: int
    member: str = ""


def last_heal_ms(trace: Trace, run: str) -> int | None:
    """Return the time of the run's last heal."""
    own = {event.text("id") for event in trace.kind("fault") if event.text("id").startswith(f"{run}-")}
    return max((event.ms for event in trace.kind("heal") if event.text("id") in own), default=None)


def measure_recovery(
    trace: Trace,
    healed_ms: int,
    load_ms: tuple[int, int],
    writable_ms: Mapping[str, int | None],
    is_own: Callable[[str], bool],
) -> Recovery:
    """Find when all of the following had happened.

    - Every client's outage had ended.
    - Every replica applied what was committed before the heal.
    - Every lost node registered again.
    - The allocations that were placed or fenced before the heal, and that started after it, were running.

    Args:
        trace: The run's trace.
        healed_ms: The time of the last heal.
        load_ms: When the clients started and stopped sending. Members that were already gone at the start are ignored.
        writable_ms: When the client of each replica could write again, or None if it never could.
        is_own: Whether an allocation belongs to the run.
    """
    start_ms, end_ms = load_ms
    steps = {f"{replica} had acknowledged no write": at_ms for replica, at_ms in writable_ms.items()}
    steps |= _caught_up(trace, start_ms, healed_ms) | _registered(trace, start_ms, healed_ms)
    missing = tuple(text for text, at_ms in steps.items() if at_ms is None)
    times = [healed_ms, *(at_ms for at_ms in steps.values() if at_ms), *_delayed_starts(trace, healed_ms, is_own)]
    return Recovery(None if missing else max(times) - healed_ms, missing, max(0, end_ms - healed_ms))


def _first_ms(events: Iterable[Event]) -> int | None:
    return min((event.ms for event in events), default=None)


def _caught_up(trace: Trace, start_ms: int, healed_ms: int) -> dict[str, int | None]:
    """Return when each replica first held all that was committed before the heal. A restart loses applied state."""
    committed = max((e.number("index") for e in trace.kind("commit") if e.ms <= healed_ms), default=0)
    installs = [event for event in trace.kind("disk") if event.get("op") in STATE_REPLACED]
    applied = [
        event
        for event in (*trace.kind("apply"), *installs)
        if event.number("index") >= committed
        if event.ms >= healed_ms or not trace.incarnations[event.n, event.inc].cut_short
    ]
    members = [name for name in trace.voters if any(i.last_hlc >> 16 >= start_ms for i in trace.incarnations_of(name))]
    return {f"{name} had not caught up": _first_ms(e for e in applied if e.n == name) for name in sorted(members)}


def _registered(trace: Trace, start_ms: int, healed_ms: int) -> dict[str, int | None]:
    """Return when each node that was declared lost registered again, or the time of the heal if that is later."""
    found: dict[str, int | None] = {}
    for event in trace.derive(node_changes):
        text = f"node {event.text('node')} was still lost"
        if event.get("do") == "lost" and event.ms >= start_ms:
            found[text] = None
        elif text in found and found[text] is None:
            found[text] = max(event.ms, healed_ms)
    return found


def _delayed_starts(trace: Trace, healed_ms: int, is_own: Callable[[str], bool]) -> list[int]:
    """Return the start times of the allocations that were waiting to start, or to be replaced, at the heal."""
    waiting_since = {
        event.text("allocation"): event.ms
        for event in trace.kind("place", "run")
        if event.get("do") in ("bind", "fenced") and event.ms < healed_ms and is_own(event.text("allocation"))
    }
    found = attempts(trace)
    return [
        min(
            (attempt.start_ms for attempt in found.get(allocation, ()) if attempt.start_ms >= since_ms),
            default=healed_ms,
        )
        for allocation, since_ms in waiting_since.items()
    ]
