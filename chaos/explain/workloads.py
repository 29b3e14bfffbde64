"""Narrate client writes, placements, workload exits, lease expiries and node losses."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter

from chaos.checkers.client_requests import WRITES, acknowledged_index
from chaos.explain.sentence import TimedSentence, elapsed, join_names, pluralise, sentence_at
from chaos.trace.attempts import Attempt, gap_ms, overlap_ms, successions
from chaos.trace.events import Event, Trace

GAP_MS = 100
"""Write outages shorter than this are not reported."""
EXIT_REASONS = {"lease": "its node's lease expired", "timeout": "it exceeded its deadline"}
"""Descriptions of the exit reasons that are not self-explanatory."""
AFTER_FAULT_MS = 30_000
"""An outage that ends more than this long after a fault is not attributed to it."""


def write_outcomes(trace: Trace) -> list[TimedSentence]:
    """Summarise the outcomes of all writes."""
    outcome: dict[str, Event] = {}
    sent: dict[str, Event] = {}
    was_unknown: set[str] = set()
    for event in trace.kind("op"):
        id, phase = event.text("id"), event.f.get("ph")
        if event.f.get("op") not in WRITES:
            continue
        sent.setdefault(id, event)
        if phase == "info":
            was_unknown.add(id)
        known = outcome.get(id)
        if phase == "ok" and (known is None or known.f.get("ph") != "ok"):
            outcome[id] = event
        elif phase in ("fail", "info"):
            outcome.setdefault(id, event)
    if not sent:
        return []
    kinds = Counter(str(event.f.get("ph")) for event in outcome.values())
    codes = Counter(e.text("code") or "no code" for e in outcome.values() if e.f.get("ph") == "fail")
    rejections = f" ({', '.join(f'{code} {count}' for code, count in sorted(codes.items()))})" if codes else ""
    text = (
        f"{pluralise(len(sent), 'write')} {'was' if len(sent) == 1 else 'were'} sent: {kinds['ok']} acknowledged, "
        f"{kinds['fail']} rejected{rejections}, {kinds['info']} with an unknown outcome"
    )
    resolved = [id for id in was_unknown if outcome.get(id) is not None and outcome[id].f.get("ph") == "ok"]
    if resolved:
        text += f"; {len(resolved)} of the acknowledged writes first had an unknown outcome"
    last = max(outcome.values() or sent.values(), key=lambda e: e.hlc)
    shown = [event for event in outcome.values() if event.f.get("ph") != "ok"][:10]
    oks = [event for event in outcome.values() if event.f.get("ph") == "ok"]
    return [sentence_at(trace.events[-1], text + ".", [*oks[:1], *oks[-1:], *shown, last], rank=1)]


def write_outages(trace: Trace) -> list[TimedSentence]:
    """Describe the longest period after each fault in which writes were sent but none was acknowledged."""
    writes = [e for e in trace.kind("op") if e.f.get("op") in WRITES]
    oks = [e for e in writes if e.f.get("ph") == "ok" and acknowledged_index(e) > 0]
    sent = [e for e in writes if e.f.get("ph") == "invoke"]
    narration: list[TimedSentence] = []
    reported: set[str] = set()
    for fault in trace.kind("fault"):
        gap = _longest_gap(fault, oks, sent)
        if gap is None or gap[1].ms - gap[0].ms < GAP_MS or gap[1].ref in reported:
            continue
        begin, end, before, count = gap
        reported.add(end.ref)
        text = f"For {elapsed(begin, end)} no write was acknowledged, despite {pluralise(count, 'request')}"
        if before is not None:
            text += f"; the previous write was {before.text('id')} at index {acknowledged_index(before)}"
        text += f", the next {end.text('id')} at index {acknowledged_index(end)}."
        narration.append(sentence_at(end, text, [begin, *([before] if before is not None else []), end]))
    return narration


def _longest_gap(fault: Event, oks: list[Event], sent: list[Event]) -> tuple[Event, Event, Event | None, int] | None:
    """Return the longest outage as (first unserved request, next ack, previous ack, number of requests)."""
    first = bisect_right(oks, fault.hlc, key=lambda e: e.hlc)
    until = bisect_right(oks, fault.hlc + (AFTER_FAULT_MS << 16), key=lambda e: e.hlc)
    best: tuple[Event, Event, Event | None, int] | None = None
    for position in range(first, until):
        before = oks[position - 1] if position else None
        low = bisect_right(sent, before.hlc if before is not None else fault.hlc, key=lambda e: e.hlc)
        high = bisect_left(sent, oks[position].hlc, key=lambda e: e.hlc)
        if low >= high:
            continue
        begin = sent[low]
        if best is None or oks[position].ms - begin.ms > best[1].ms - best[0].ms:
            best = (begin, oks[position], before, high - low)
    return best


def writes_while_partitioned(trace: Trace) -> list[TimedSentence]:
    """Describe the writes sent to a replica while a scenario had it partitioned."""
    heals = {e.text("id"): e for e in trace.kind("heal")}
    narration: list[TimedSentence] = []
    for fault in trace.kind("fault"):
        heal = heals.get(fault.text("id"))
        if fault.f.get("kind") not in ("partition", "isolate") or heal is None:
            continue
        start, end = _cut_span(trace, fault, heal)
        for node in fault.text("target").split(","):
            when = "some of its links were cut" if fault.mapping("args").get("bridge") else "it was cut off"
            sentence = _while_cut_off(trace, node, start, end, when)
            if sentence is not None:
                narration.append(sentence)
    return narration


def _cut_span(trace: Trace, fault: Event, heal: Event) -> tuple[Event, Event]:
    """Return the events between which the cut was complete: the last toxic added and the first one removed."""
    prefix = fault.text("id").partition(":")[0] + "_"
    toxics = [e for e in trace.kind("fault", "heal") if str(e.mapping("by").get("toxic") or "").startswith(prefix)]
    begun = [e for e in toxics if e.k == "fault"]
    ended = [e for e in toxics if e.k == "heal"]
    return (begun[-1] if begun else fault), (ended[0] if ended else heal)


def _while_cut_off(trace: Trace, node: str, start: Event, end: Event, when: str) -> TimedSentence | None:
    clients = (f"client-{node}", f"api-{node}")
    during = [
        e
        for e in trace.kind("op")
        if e.f.get("client") in clients and start.hlc < e.hlc < end.hlc and e.f.get("op") in WRITES
    ]
    sent = {e.text("id"): e for e in during if e.f.get("ph") == "invoke"}
    if not sent:
        return None
    acked = {e.text("id"): e for e in during if e.f.get("ph") == "ok" and e.text("id") in sent}
    text = (
        f"While {when}, {node} received {pluralise(len(sent), 'write')} and "
        f"acknowledged {len(acked) or 'none'} of them before the heal."
    )
    return sentence_at(end, text, [start, end, *acked.values(), *sent.values()], rank=-1)


def moves(trace: Trace) -> list[TimedSentence]:
    """Describe the allocations that were moved to defragment GPUs."""
    narration: dict[int, TimedSentence] = {}
    for event in trace.kind("preempt"):
        if "moved_to" in event.f:
            text = (
                f"{', '.join(map(str, event.sequence('victims')))} was moved from {event.text('node')} to "
                f"{event.text('moved_to')}: the GPU request of {event.text('allocation')} did not fit on any node."
            )
            narration.setdefault(event.number("index"), sentence_at(event, text, [event]))
    return list(narration.values())


def placements(trace: Trace) -> list[TimedSentence]:
    """Describe the placements of each job, and the rejected placements by reason."""
    narration: list[TimedSentence] = []
    bound: dict[str, dict[tuple[int, str], Event]] = {}
    rejected: dict[str, dict[tuple[int, str], Event]] = {}
    for event in trace.kind("place"):
        key = (event.number("index"), f"{event.text('allocation')}@{event.number('attempt')}")
        if event.f.get("do") == "bind":
            bound.setdefault(event.text("job"), {}).setdefault(key, event)
        elif event.f.get("do") == "refuse":
            rejected.setdefault(event.text("why"), {}).setdefault(key, event)
    for job, found in bound.items():
        events = sorted(found.values(), key=lambda e: (e.number("index"), e.hlc))
        first, last = events[0], events[-1]
        where = Counter(e.text("node") for e in events)
        if len(events) == 1:
            text = f"{first.text('allocation')} was placed on {first.text('node')} at index {first.number('index')}"
            text += (
                f" by {first.text('by')} ({first.text('why')})." if first.text("why") else f" by {first.text('by')}."
            )
        else:
            spread = join_names([f"{node} ({count})" for node, count in sorted(where.items())])
            again = sum(1 for e in events if e.number("attempt") > 1)
            low, high = first.number("index"), last.number("index")
            when = f"at index {low}" if low == high else f"between index {low} and {high}"
            restarted = f"; {pluralise(again, 'restart')} among them" if again else ""
            text = f"{len(events)} attempts of {job} were placed {when}: {spread}{restarted}."
        narration.append(sentence_at(first, text, events))
    for why, found in rejected.items():
        events = list(found.values())
        text = (
            f"{pluralise(len(events), 'placement')} {'was' if len(events) == 1 else 'were'} "
            f"rejected when applied: {why}."
        )
        narration.append(sentence_at(events[0], text, events))
    return narration


def workloads(trace: Trace) -> list[TimedSentence]:
    """Describe OOM kills, adoptions and exits."""
    narration: list[TimedSentence] = []
    starts: dict[tuple[str, int], Event] = {}
    for event in trace.kind("run"):
        if event.f.get("do") == "start":
            starts.setdefault((event.text("allocation"), event.number("epoch")), event)
    narration += _ooms(trace, starts)
    for event in trace.kind("run"):
        if event.f.get("do") != "adopt":
            continue
        start = starts.get((event.text("allocation"), event.number("epoch")))
        since = f", running for {elapsed(start, event)} by then" if start is not None else ""
        text = f"The agent of {event.n} adopted {event.text('allocation')} (pid {event.f.get('pid')}){since}."
        narration.append(sentence_at(event, text, [start, event] if start is not None else [event]))
    return narration + _exits(trace)


def _is_oom(event: Event) -> bool:
    return event.f.get("do") == "oom" or event.mapping("exit").get("reason") == "oom"


def _ooms(trace: Trace, starts: dict[tuple[str, int], Event]) -> list[TimedSentence]:
    """Describe the OOM kills of each allocation, and whether it was restarted."""
    kills: dict[str, dict[int, Event]] = {}
    for event in trace.kind("run"):
        if _is_oom(event):
            kills.setdefault(event.text("allocation"), {}).setdefault(event.number("epoch"), event)
    narration: list[TimedSentence] = []
    for allocation, found in kills.items():
        events = list(found.values())
        first = events[0]
        times = f" {len(events)} times" if len(events) > 1 else ""
        where = join_names(sorted({event.n for event in events}))
        text = f"{allocation} was killed{times} on {where} for exceeding its memory limit"
        again = [e for (name, _), e in starts.items() if name == allocation and e.hlc > first.hlc]
        if again:
            text += f"; attempt {again[0].number('attempt')} started {elapsed(first, again[0])} after the first kill"
        narration.append(sentence_at(first, text + ".", [*events, *again[:1]]))
    return narration


def _exits(trace: Trace) -> list[TimedSentence]:
    """Describe exits, with one sentence per job and reason."""
    ends: dict[tuple[str, str], dict[tuple[str, int], Event]] = {}
    for event in trace.kind("run"):
        if event.f.get("do") != "exit" or _is_oom(event):
            continue
        result = event.mapping("exit")
        reason = str(result.get("reason") or "unknown")
        reason = EXIT_REASONS.get(reason, reason)
        if reason == "exited" and isinstance(result.get("code"), int):
            reason = f"exited with code {result['code']}"
        if result.get("status_known") is False:
            reason += ", exit status unknown"
        job = event.text("allocation").rpartition(".")[0]
        ends.setdefault((job, reason), {}).setdefault((event.text("allocation"), event.number("epoch")), event)
    narration = []
    for (job, reason), found in ends.items():
        events = list(found.values())
        text = f"{pluralise(len(events), 'attempt')} of {job} ended: {reason}."
        narration.append(sentence_at(events[-1], text, events))
    return narration


def lease_expiries(trace: Trace) -> list[TimedSentence]:
    """Describe each lease expiry on a node, and the workloads that its sandboxer fenced."""
    narration: list[TimedSentence] = []
    for event in trace.kind("lease"):
        if event.f.get("do") != "expire":
            continue
        fenced = [
            e for e in trace.kind("run") if e.n == event.n and e.f.get("do") == "fenced" and abs(e.ms - event.ms) < 1000
        ]
        number = event.number("fenced") if event.number("fenced") >= 0 else len(fenced)
        ended = f"it fenced {pluralise(number, 'workload')} to prevent a double run"
        text = f"The lease of {event.n} expired: {ended if number else 'no workload had to be fenced'}."
        narration.append(sentence_at(event, text, [event, *fenced]))
    return narration


def node_losses(trace: Trace) -> list[TimedSentence]:
    """Describe the nodes that were declared lost or removed."""
    narration: list[TimedSentence] = []
    seen: set[tuple[str, int]] = set()
    proposals = [e for e in trace.kind("lease") if e.f.get("do") == "lost"]
    for event in trace.kind("node"):
        key = (event.text("node"), event.number("index"))
        if event.f.get("do") not in ("lost", "removed") or key in seen:
            continue
        seen.add(key)
        if event.f.get("do") == "removed":
            narration.append(sentence_at(event, f"Node {key[0]} was permanently removed at index {key[1]}.", [event]))
            continue
        before = [e for e in proposals if e.text("node") == key[0] and e.hlc <= event.hlc]
        text = f"Node {key[0]} was declared lost at index {key[1]}"
        if before and before[-1].number("silent_ms") >= 0:
            text += f" by {before[-1].n}, which had not heard from it for {before[-1].number('silent_ms')} ms"
        narration.append(sentence_at(event, text + ".", [event, *before[-1:]]))
    return narration


def replacements(trace: Trace) -> list[TimedSentence]:
    """Describe the attempts that were replaced on another node, with the gap or overlap between them."""
    groups: dict[tuple[str, str], list[tuple[Attempt, Attempt]]] = {}
    for older, newer in successions(trace):
        if older.node != newer.node:
            groups.setdefault((older.node, older.allocation.rpartition(".")[0]), []).append((older, newer))
    return [_replacement(node, job, pairs) for (node, job), pairs in groups.items()]


def _replacement(node: str, job: str, pairs: list[tuple[Attempt, Attempt]]) -> TimedSentence:
    first = pairs[0][1].started
    names = ", ".join(sorted({newer.node for _, newer in pairs}))
    text = f"{pluralise(len(pairs), 'allocation')} of {job} moved from {node} to {names}"
    gaps = [gap for older, newer in pairs if (gap := gap_ms(older, newer)) is not None]
    overlap = sum(overlap_ms(older, newer) for older, newer in pairs)
    if overlap:
        text += f"; both ran at once for {overlap} ms in total"
    elif gaps:
        text += f", at least {min(gaps)} ms after the old process exited"
    refs: list[Event] = []
    for older, newer in pairs:
        refs += [event for event in (older.ended or older.started, newer.started) if event is not None]
    last = max((newer.started for _, newer in pairs), key=lambda e: e.hlc)
    took = f" (all within {elapsed(first, last)})" if len(pairs) > 1 else ""
    return sentence_at(first, f"{text}{took}.", refs, rank=1)
