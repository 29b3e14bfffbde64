"""Tell when replicas began and ceased to relay traffic for each other."""

from __future__ import annotations

from itertools import pairwise

from chaos.trace.events import Trace
from chaos.trace.reachability import Phase, reachability
from chaos.trace.sentence import TimedSentence, join_some, pluralise, sentence_at

SETTLED_MS = 300
"""Routes that last less than this are part of a larger change, and are not told."""
ROUTES_MAX = 6


def relayed_routes(trace: Trace) -> list[TimedSentence]:
    """Describe the relayed routes whenever they have settled, with the number of traced messages that used them."""
    phases = trace.derive(reachability)
    changes = [phase for before, phase in pairwise(phases) if phase.routes != before.routes]
    if not changes:
        return []
    relayed = [event for event in trace.kind("recv") if event.has("via")]
    narration: list[TimedSentence] = []
    told: list[str] = []
    ends_ms = [*(change.since_ms for change in changes[1:]), phases[-1].until_ms]
    for phase, until_ms in zip(changes, ends_ms, strict=True):
        if until_ms - phase.since_ms < SETTLED_MS or (routes := _describe(phase)) == told:
            continue
        told = routes
        used = [event for event in relayed if phase.since_ms <= event.ms < until_ms]
        text = "No traffic between replicas is relayed any more."
        if routes:
            text = (
                f"Traffic is relayed ({phase.began.text('topology')} topology): {join_some(routes, ROUTES_MAX, ', ')}. "
                f"The trace has {pluralise(len(used), 'message')} that arrived over these routes."
            )
        narration.append(sentence_at(phase.began, text, [phase.began, *used[:3]], rank=1, topic=text.partition(":")[0]))
    return narration


def _describe(phase: Phase) -> list[str]:
    """Name each route, such as ``n1 <-> n3 via n2``. Both directions are one entry if they use the same relays."""
    described = []
    for (source, target), via in sorted(phase.routes.items()):
        both = phase.routes.get((target, source)) == via[::-1]
        if source < target or not both:
            described.append(f"{source} {'<->' if both else '->'} {target} via {' and '.join(via)}")
    return described
