"""Reconstruct from a trace what forks did, and how it was merged. See ``scheduler/provisional/DESIGN.md``."""

from __future__ import annotations

from chaos.trace.events import Event, Trace
from scheduler.model.provisional import is_provisional, origin_replica

NOT_ADOPTED = 1 << 63
"""The log position of a provisional attempt that no merge adopted."""


def is_provisional_ack(event: Event) -> bool:
    """Return whether an `op` event acknowledges a write that only one replica has stored."""
    index = event.mapping("value").get("index")
    return event.get("ph") == "ok" and isinstance(index, int) and is_provisional(index)


def merge_decisions(trace: Trace) -> list[Event]:
    """Return each decision once, although every replica emits it."""
    found: dict[tuple[int, str, str, str], Event] = {}
    for event in trace.kind("merge"):
        found.setdefault((event.number("index"), event.text("job"), event.text("subject"), event.text("do")), event)
    return [event for event in found.values() if event.text("do") != "complete"]


def dropped_requests(trace: Trace, acks: list[Event]) -> list[Event]:
    """Return the provisional acknowledgements that have no merge decision, and that no replica still has to merge."""
    decided = {(event.text("job"), event.text("request_id")) for event in trace.derive(merge_decisions)}
    latest = {event.n: event for event in trace.kind("provisional") if event.get("do") in ("fork", "merged")}
    unmerged = {
        (edit.text("job"), edit.text("request_id"))
        for edit in trace.kind("provisional")
        if edit.get("do") == "edit"
        and (fork := latest.get(origin_replica(edit.text("origin")))) is not None
        and fork.get("do") == "fork"
        and fork.number("base") == edit.number("base")
        and fork.inc == trace.incarnations_of(fork.n)[-1].incarnation[1]
    }
    kept = decided | unmerged
    return [ack for ack in acks if (ack.text("key"), ack.text("id")) not in kept]


def fork_events(trace: Trace, *actions: str) -> list[Event]:
    """Return the `provisional` events with these actions, in order."""
    return [event for event in trace.kind("provisional") if event.text("do") in actions]


def edit_decisions(trace: Trace) -> list[Event]:
    """Return the decisions about provisional edits in log order, each as first applied by any replica."""
    found: dict[tuple[int, int, str], Event] = {}
    for event in trace.kind("merge"):
        if event.has("edit"):
            found.setdefault((event.number("index"), event.number("edit"), event.text("origin")), event)
    return [found[key] for key in sorted(found)]


def adoptions(trace: Trace) -> dict[tuple[str, int], Event]:
    """Return the first `adopted` event of each (allocation, epoch)."""
    adopted = [event for event in trace.kind("merge") if event.text("do") == "adopted"]
    return {(event.text("allocation"), event.number("epoch")): event for event in reversed(adopted)}


def log_position(trace: Trace, allocation: str, epoch: int) -> int:
    """Return the log index at which an attempt was placed or adopted, or `NOT_ADOPTED`."""
    if not is_provisional(epoch):
        return epoch
    adoption = trace.derive(adoptions).get((allocation, epoch))
    return NOT_ADOPTED if adoption is None else adoption.number("index")


def is_adopted_between(trace: Trace, allocation: str, since: int, until: int) -> bool:
    """Return whether a provisional attempt became the allocation's newest after index `since`, up to `until`."""
    found = trace.derive(adoptions).items()
    return any(name == allocation and since < event.number("index") <= until for (name, _), event in found)


def provisionally_edited(trace: Trace) -> set[str]:
    """Return the jobs that a fork edited or answered for. `fork-only-available` checks that none of them was strong."""
    jobs = {event.text("job") for event in (*fork_events(trace, "edit"), *trace.derive(edit_decisions))}
    return jobs | {event.text("key") for event in trace.kind("op") if is_provisional_ack(event)}
