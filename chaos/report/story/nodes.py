"""Tell how nodes lost touch with the replicas: their changes of replica, and why each was declared lost when it was."""

from __future__ import annotations

from typing import Final

from chaos.trace.events import Event, Trace
from chaos.trace.nodes import node_changes
from chaos.trace.sentence import TimedSentence, bursts, duration, elapsed, join_names, join_some, sentence_at

NODES_MAX: Final = 6
TOGETHER_MS: Final = 1_000
"""Nodes that lose their sessions within this time share a sentence."""
BRIEF_MS: Final = 500
"""A node that has a new session this soon has only followed its shard, or a replica that restarted."""
LATE_MS: Final = 100
"""A shorter delay of a loss is only the leader's timer."""


def node_losses(trace: Trace) -> list[TimedSentence]:
    """Describe the nodes that were declared lost or removed, and add up the time that each loss took."""
    narration: list[TimedSentence] = []
    alike: dict[tuple[int, str], list[tuple[Event, Event]]] = {}
    for event in trace.derive(node_changes):
        node, index = event.text("node"), event.number("index")
        if event.get("do") == "register":
            continue
        if event.get("do") == "removed":
            narration.append(sentence_at(event, f"Node {node} was permanently removed at index {index}.", [event]))
            continue
        before = _proposals_before(trace, event)
        text = f"Node {node} was declared lost at index {index}"
        if before and before[-1].number("silent_ms") >= 0:
            text += f" by {before[-1].n}, which had not heard from it for {before[-1].number('silent_ms')} ms"
        narration.append(sentence_at(event, text + ".", [event, *before[-1:]]))
        if before and before[-1].has("overdue_ms"):
            alike.setdefault((index, _sum_of_waits(before[-1])), []).append((event, before[-1]))
    for (_, waits), losses in alike.items():
        nodes = _names([loss.text("node") for loss, _ in losses])
        text = f"The loss of {nodes} took {waits}."
        narration.append(sentence_at(losses[-1][0], text, [proposal for _, proposal in losses], rank=1))
    return narration


def describe_loss(trace: Trace, loss: Event) -> str:
    """Say in one sentence that a node was declared lost, and why that took as long as it did."""
    text = f"{loss.text('node')} was declared lost"
    before = _proposals_before(trace, loss)
    return f"{text} after {_sum_of_waits(before[-1])}." if before and before[-1].has("overdue_ms") else f"{text}."


def _proposals_before(trace: Trace, loss: Event) -> list[Event]:
    return [one for one in trace.derive(_proposed_losses).get(loss.text("node"), ()) if one.hlc <= loss.hlc]


def _proposed_losses(trace: Trace) -> dict[str, list[Event]]:
    by_node: dict[str, list[Event]] = {}
    for event in trace.kind("lease"):
        if event.get("do") == "lost":
            by_node.setdefault(event.text("node"), []).append(event)
    return by_node


def _sum_of_waits(proposal: Event) -> str:
    """Say how long a leader waited before it proposed a loss, and list the parts of that time."""
    silent_ms, lease_ms, grace_ms = (proposal.number(name) for name in ("silent_ms", "lease_ms", "grace_ms"))
    excused_ms, overdue_ms = proposal.number("excused_ms"), proposal.number("overdue_ms")
    overdue_ms = overdue_ms if overdue_ms >= LATE_MS else 0
    if proposal.get("since_election"):
        start, lease = f"the election of {proposal.n}", "for any earlier lease to end, and for finding the new leader"
    else:
        start, lease = "the last renewal", "for the lease"
    why = proposal.text("why")
    parts = [
        (lease_ms, lease),
        (grace_ms, "for the grace period of fenced workloads"),
        (silent_ms - lease_ms - grace_ms - excused_ms - overdue_ms, "of margin for fencing and clock drift"),
        (excused_ms, f"in which {proposal.n} itself was stalled"),
        (overdue_ms, f"more because {why}" if why else f"more until {proposal.n} got to check"),
    ]
    listed = "; ".join(f"{duration(ms)} {what}" for ms, what in parts if ms > 0)
    return f"{duration(silent_ms)} from {start}: {listed}"


def held_back_losses(trace: Trace) -> list[TimedSentence]:
    """Say when a leader began to hold back the loss of nodes that were overdue."""
    waits = (event for event in trace.kind("lease") if event.get("do") in ("storm", "wait"))
    texts = ((event, f"{event.n} held back declaring nodes lost, because {event.text('why')}.") for event in waits)
    return [sentence_at(event, text, [event], topic=text) for event, text in texts]


def replica_changes(trace: Trace) -> list[TimedSentence]:
    """Describe the times in which nodes had no session with any replica."""
    narration = []
    for together in bursts(_gaps_between_sessions(trace), lambda gap: gap[0].ms, TOGETHER_MS):
        together.sort(key=lambda gap: gap[0].n)
        changes = [_describe_change(*gap) for gap in together]
        cited = [event for closed, refusals, opened in together for event in (closed, *refusals[:1], *opened)]
        first = min((closed for closed, _, _ in together), key=lambda event: event.hlc)
        text = f"{_names([closed.n for closed, _, _ in together])} had to find a replica: "
        text += f"{join_some(changes, NODES_MAX)}."
        narration.append(sentence_at(first, text, cited, topic=f"sessions of {[gap[0].n for gap in together]}"))
    return narration


def _describe_change(closed: Event, refusals: list[Event], opened: list[Event]) -> str:
    text = f"{closed.n} left {closed.text('peer')} ({closed.text('why')})"
    tries = f", after {len(refusals)} failed {'try' if len(refusals) == 1 else 'tries'}" if refusals else ""
    if not opened:
        return f"{text} and reached none{tries}"
    return f"{text} and reached {opened[0].text('peer')} {elapsed(closed, opened[0])} later{tries}"


def _gaps_between_sessions(trace: Trace) -> list[tuple[Event, list[Event], list[Event]]]:
    """Return the times at which an agent had no session, as `conn` events: (closed, refused ones, opened if any)."""
    nodes = {event.text("node") for event in trace.derive(node_changes)} - set(trace.voters)
    gaps: list[tuple[Event, list[Event], list[Event]]] = []
    open_gaps: dict[tuple[str, str], tuple[Event, list[Event], list[Event]]] = {}
    for event in trace.kind("conn"):
        agent, what = (event.n, event.inc), event.get("what")
        if event.n in nodes and what == "closed":
            gaps.append(open_gaps.setdefault(agent, (event, [], [])))
        elif what == "refused" and agent in open_gaps:
            open_gaps[agent][1].append(event)
        elif what == "opened" and agent in open_gaps:
            open_gaps.pop(agent)[2].append(event)
    # An agent that is shutting down closes its session, and tries no other.
    return [
        (closed, refusals, opened)
        for closed, refusals, opened in gaps
        if (opened[0].ms - closed.ms >= BRIEF_MS if opened else refusals)
    ]


def _names(nodes: list[str]) -> str:
    return join_names(nodes) if len(nodes) <= NODES_MAX else join_some(nodes, NODES_MAX, ", ")
