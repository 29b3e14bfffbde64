"""Narrate available mode: forks, provisional work, and every decision of a merge."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from chaos.trace.events import Event, Trace
from chaos.trace.provisional import is_provisional_ack, merge_decisions
from chaos.trace.sentence import TimedSentence, elapsed, join_names, join_some, pluralise, sentence_at
from chaos.trace.writes import writes
from scheduler.model.provisional import origin_replica

SUBJECTS_MAX = 4
_VERBS = {
    "applied": "applied",
    "duplicate": "skipped",
    "conflict": "found a conflict for",
    "rejected": "rejected",
    "adopted": "adopted",
    "evicted": "evicted",
}
_DECISIONS = {
    "applied": ("edit applied", "edits applied"),
    "duplicate": ("duplicate", "duplicates"),
    "conflict": ("conflict", "conflicts"),
    "rejected": ("edit rejected", "edits rejected"),
    "adopted": ("attempt adopted", "attempts adopted"),
    "evicted": ("attempt evicted", "attempts evicted"),
}


def forks(trace: Trace) -> list[TimedSentence]:
    """Describe each period in which a replica scheduled without a quorum."""
    periods: dict[tuple[str, int], list[Event]] = {}
    for event in trace.kind("provisional"):
        if event.has("base"):
            periods.setdefault((event.text("origin"), event.number("base")), []).append(event)
    return [sentence for events in periods.values() for sentence in _fork(events)]


def _fork(events: list[Event]) -> list[TimedSentence]:
    first, replica = events[0], events[0].n
    by_action: dict[str, list[Event]] = {}
    for event in events:
        by_action.setdefault(event.text("do"), []).append(event)
    edits, places = by_action.get("edit", []), by_action.get("place", [])
    text = f"{replica} had no quorum, and began to schedule available jobs provisionally from index "
    text += f"{first.number('base')}. It accepted {pluralise(len(edits), 'edit')} and placed "
    nodes = join_names(sorted({event.text("node") for event in places}))
    text += f"{pluralise(len(places), 'attempt')}{f' on {nodes}' if nodes else ''}."
    narration = [sentence_at(first, text, [first, *edits[:1], *places], rank=1)]
    for event in by_action.get("fork", [])[1:]:
        text = f"{replica} was again without a quorum before its merge was complete, and continued provisionally."
        narration.append(sentence_at(event, text, [event]))
    for event in by_action.get("lost", []):
        text = f"{replica} provisionally declared {event.text('node')} lost, because that node had not connected to it."
        narration.append(sentence_at(event, text, [event]))
    for event in by_action.get("merged", []) if edits or places else ():
        text = f"{replica} finished its merge, {elapsed(first, event)} after it began to schedule provisionally."
        narration.append(sentence_at(event, text, [first, event], rank=1))
    return narration


def merges(trace: Trace) -> list[TimedSentence]:
    """Describe every merge decision. Decisions about one job with the same reason share a sentence."""
    groups: dict[tuple[int, str, str, str, str], list[Event]] = {}
    for event in trace.derive(merge_decisions):
        why = "" if event.get("do") in ("applied", "duplicate") else event.text("why")
        key = (event.number("index"), event.text("job"), event.text("origin"), event.text("do"), why)
        groups.setdefault(key, []).append(event)
    narration = []
    for (index, job, origin, decision, _), events in groups.items():
        first = events[0]
        if first.has("allocation"):
            what = join_some([event.text("subject") for event in events], SUBJECTS_MAX, ", ")
        else:
            what = f"the {first.text('subject')}" if len(events) == 1 else pluralise(len(events), "edit")
            what += f" of {job} from {origin_replica(origin)}"
        text = f"The merge at index {index} {_VERBS.get(decision, decision)} {what}: {events[-1].text('why')}."
        narration.append(sentence_at(first, text, events))
    return narration


def node_refusals(trace: Trace) -> list[TimedSentence]:
    """Describe the provisional attempts that agents refused to start, or evicted before a merge had decided them."""
    groups: dict[tuple[str, str, str], list[Event]] = {}
    for event in trace.kind("provisional"):
        if event.get("do") in ("reject", "evict"):
            groups.setdefault((event.n, event.text("do"), event.text("why")), []).append(event)
    narration = []
    for (node, action, why), events in groups.items():
        names = join_some(sorted({event.text("allocation") for event in events}), SUBJECTS_MAX, ", ")
        verb = "evicted" if action == "evict" else "refused to start"
        narration.append(sentence_at(events[0], f"{node} {verb} the provisional {names}: {why}.", events))
    return narration


def durable_kind(trace: Trace) -> str:
    """Name the writes that `no-acknowledged-placement-lost` covers. A merge may drop a provisional one."""
    return "committed" if any(map(is_provisional_ack, trace.kind("op"))) else "acknowledged"


def provisional_summary(trace: Trace, since_s: float) -> str:
    """Count the provisional acknowledgements and merge decisions since a Unix time. Return "" if there were none."""
    acks = {
        write.sent.text("id")
        for write in trace.derive(writes)
        if write.ended is not None and write.sent.t >= since_s and is_provisional_ack(write.ended)
    }
    edits = [event for event in trace.kind("provisional") if event.get("do") == "edit" and event.t >= since_s]
    acks |= {edit.text("request_id") for edit in edits}  # the requests of clients that write no trace
    decisions = [event for event in trace.derive(merge_decisions) if event.t >= since_s]
    told = [f"{pluralise(len(acks), 'write was', 'writes were')} acknowledged only provisionally."] if acks else []
    return " ".join(told + ([f"Merge: {_count(decisions)}."] if decisions else []))


def _count(decisions: Sequence[Event]) -> str:
    counts = Counter(event.text("do") for event in decisions)
    return join_names([pluralise(counts[name], *nouns) for name, nouns in _DECISIONS.items() if counts[name]])
