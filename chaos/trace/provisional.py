"""Find the writes that were acknowledged without a quorum, and what the merges decided about them."""

from __future__ import annotations

from chaos.trace.events import Event, Trace
from scheduler.model.provisional import is_provisional, origin_replica


def is_provisional_ack(event: Event) -> bool:
    """Return whether an `op` event acknowledges a write that only one replica has stored."""
    index = event.mapping("value").get("index")
    return event.f.get("ph") == "ok" and isinstance(index, int) and is_provisional(index)


def merge_decisions(trace: Trace) -> list[Event]:
    """Return each `merge` event once, although every replica emits it."""
    found: dict[tuple[int, str, str, str], Event] = {}
    for event in trace.kind("merge"):
        found.setdefault((event.number("index"), event.text("job"), event.text("subject"), event.text("do")), event)
    return list(found.values())


def dropped_requests(trace: Trace, acks: list[Event]) -> list[Event]:
    """Return the provisional acknowledgements that have no merge decision, and that no replica still has to merge."""
    decided = {(event.text("job"), event.text("request_id")) for event in trace.derive(merge_decisions)}
    latest = {event.n: event for event in trace.kind("provisional") if event.f.get("do") in ("fork", "merged")}
    unmerged = {
        (edit.text("job"), edit.text("request_id"))
        for edit in trace.kind("provisional")
        if edit.f.get("do") == "edit"
        and (fork := latest.get(origin_replica(edit.text("origin")))) is not None
        and fork.f.get("do") == "fork"
        and fork.number("base") == edit.number("base")
        and fork.inc == trace.incarnations_of(fork.n)[-1].incarnation[1]
    }
    kept = decided | unmerged
    return [ack for ack in acks if (ack.text("key"), ack.text("id")) not in kept]
