from __future__ import annotations

from chaos.trace.events import Event, Trace
from chaos.trace.runs import Attempt, gap_ms, overlap_ms, successions
from chaos.trace.story.sentence import TimedSentence, pluralise, elapsed, sentence_at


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
