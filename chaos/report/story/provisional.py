"""Narrate available mode: forks, provisional work, and every decision of a merge."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from chaos.trace.attempts import attempts, running_at
from chaos.trace.clients.writes import write_results, writes
from chaos.trace.events import Event, Trace
from chaos.trace.facts import RanOn
from chaos.trace.provisional import is_provisional_ack, log_position, merge_decisions
from chaos.trace.sentence import (
    TimedSentence,
    duration,
    elapsed,
    join_names,
    join_some,
    pluralise,
    sentence_at,
    sentence_during,
)
from scheduler.model.provisional import is_provisional, origin_replica

SUBJECTS_MAX = 4
_VERBS = {
    "applied": "applied",
    "duplicate": "skipped",
    "unchanged": "skipped",
    "conflict": "found a conflict for",
    "rejected": "rejected",
    "adopted": "adopted",
    "evicted": "evicted",
}
_DECISIONS = {
    "applied": ("edit applied", "edits applied"),
    "duplicate": ("duplicate", "duplicates"),
    "unchanged": ("edit already in force", "edits already in force"),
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
    narration = [sentence_during([first, *edits[:1], *edits[-1:], *places], text, rank=1)]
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
    return narration + _whereabouts(trace)


def _whereabouts(trace: Trace) -> list[TimedSentence]:
    """Say where the allocations ran when a merge decided about their attempts, and where they ran afterwards."""
    decisions: dict[tuple[int, str], list[Event]] = {}
    for event in trace.derive(merge_decisions):
        if event.has("allocation"):
            decisions.setdefault((event.number("index"), event.text("allocation")), []).append(event)
    groups: dict[tuple[int, str, str], list[_Whereabouts]] = {}
    for (index, allocation), events in decisions.items():
        if found := _find_whereabouts(trace, allocation, events):
            groups.setdefault((index, found.before, found.after), []).append(found)

    narration = []
    for (index, before, after), group in groups.items():
        names = join_some([found.allocation for found in group], SUBJECTS_MAX, ", ")
        text = f"At the merge at index {index}, {names} ran {before}."
        if waits_ms := [found.wait_ms for found in group if found.wait_ms is not None]:
            subject = "it" if len(group) == 1 else "they"
            text += f" After {'' if len(group) == 1 else 'at most '}{duration(max(waits_ms))}, {subject} ran {after}."
        elif after:
            text += f" {after}"
        refs = [event for found in group for event in found.events]
        facts = [fact for found in group for fact in found.facts]
        narration.append(sentence_at(group[-1].events[0], text, refs, rank=1, facts=facts))
    return narration


class _Whereabouts(Struct, frozen=True):
    """Where an allocation ran at a merge, and once its surplus copies had ended, `wait_ms` later.

    If `wait_ms` is None, `after` is "" for an allocation without such copies, and otherwise says that they ran on.
    """

    allocation: str
    before: str
    events: tuple[Event, ...]
    facts: tuple[RanOn, ...]
    after: str = ""
    wait_ms: int | None = None


def _find_whereabouts(trace: Trace, allocation: str, decisions: Sequence[Event]) -> _Whereabouts | None:
    """Follow the processes of an allocation through a merge. Return None if none ran then, or that is unknown."""
    merge, history = decisions[0], trace.derive(attempts).get(allocation, [])
    if not (copies := running_at(history, merge)):
        return None
    places = []
    for copy in copies:
        is_undecided = is_provisional(copy.epoch) and log_position(trace, allocation, copy.epoch) >= merge.number(
            "index"
        )
        places.append(f"on {copy.node}{' (provisionally)' if is_undecided else ''}")
    at_merge = RanOn(merge.t, allocation, tuple(copy.node for copy in copies))
    found = _Whereabouts(allocation, join_names(places), (merge, *(copy.started for copy in copies)), (at_merge,))

    evicted = {event.number("epoch") for event in decisions if event.get("do") == "evicted"}
    spared = [copy for copy in copies if copy.epoch not in evicted]
    kept = max(spared, key=lambda copy: (copy.ended is None, copy.end_ms), default=None)
    surplus = [copy for copy in copies if copy is not kept]
    if not surplus:
        return found
    if lingering := [copy.node for copy in surplus if copy.ended is None or not copy.certain]:
        return replace(found, after=f"The trace does not show an end of the copy on {join_names(lingering)}.")
    settled = max((copy.ended for copy in surplus if copy.ended), key=lambda event: event.hlc)
    if (remaining := running_at(history, settled)) is None:
        return found
    nodes = tuple(copy.node for copy in remaining)
    return replace(
        found,
        events=(*found.events, settled),
        facts=(at_merge, RanOn(settled.t, allocation, nodes)),
        after=f"only on {join_names(nodes)}" if nodes else "nowhere",
        wait_ms=settled.ms - merge.ms,
    )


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
        narration.append(sentence_during(events, f"{node} {verb} the provisional {names}: {why}."))
    return narration


def durable_kind(trace: Trace) -> str:
    """Name the writes that `no-acknowledged-placement-lost` covers. A merge may drop a provisional one."""
    return "committed" if any(map(is_provisional_ack, trace.kind("op"))) else "acknowledged"


def provisional_summary(trace: Trace, since_s: float) -> str:
    """Count the provisional acknowledgements and merge decisions since a Unix time. Return "" if there were none."""
    results = write_results(write for write in trace.derive(writes) if write.sent.t >= since_s)
    acks = {request for request, result in results.items() if is_provisional_ack(result)}
    edits = [event for event in trace.kind("provisional") if event.get("do") == "edit" and event.t >= since_s]
    # A fork's edit stands in only for a request without a trace, because its response may never have arrived.
    acks |= {edit.text("request_id") for edit in edits} - results.keys()
    decisions = [event for event in trace.derive(merge_decisions) if event.t >= since_s]
    told = [f"{pluralise(len(acks), 'write was', 'writes were')} acknowledged only provisionally."] if acks else []
    return " ".join(told + ([f"Merge: {_count(decisions)}."] if decisions else []))


def _count(decisions: Sequence[Event]) -> str:
    counts = Counter(event.text("do") for event in decisions)
    return join_names([pluralise(counts[name], *nouns) for name, nouns in _DECISIONS.items() if counts[name]])
