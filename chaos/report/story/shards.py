"""Narrate the changes of the hash ring: whose shard moved, why, and which nodes got another owner."""

from __future__ import annotations

from collections.abc import Sequence

from chaos.checkers.scheduler.shards import OwnerChange, owner_changes
from chaos.report.story.availability import obstacle
from chaos.trace.events import Event, Trace
from chaos.trace.facts import OwnerMove, RingChanged
from chaos.trace.nodes import node_changes
from chaos.trace.reachability import phases_between
from chaos.trace.sentence import TimedSentence, elapsed, join_names, join_some, sentence_at
from cluster.sharding import ring_of
from scheduler.controllers.shards import DEAD_S
from scheduler.state.tables.shards import OWNERS_MAX

NAMES_MAX = 6
LOSSES_MAX = 3


def owners_of(event: Event) -> tuple[str, ...]:
    """Return the owners that a `shard` event names, sorted."""
    return tuple(sorted({str(owner) for owner in event.sequence("owners")[:OWNERS_MAX]}))


def _node_owners(trace: Trace, owners: Sequence[str], index: int) -> dict[str, str]:
    """Return which of `owners` has each node that was registered at a log index. A lost node still has an owner."""
    latest = {event.text("node"): event for event in trace.derive(node_changes) if event.number("index") <= index}
    ring = ring_of(tuple(sorted(owners)))
    return {node: ring.owner(node) or "" for node in sorted(latest) if latest[node].get("do") != "removed"}


def shard_moves(trace: Trace) -> list[TimedSentence]:
    """Describe each change of the shard owners."""
    narration = []
    for change in trace.derive(owner_changes):
        if not change.removed and not change.added:
            continue
        event, moves = change.event, _moves(trace, change)
        fact = RingChanged(event.t, event.number("epoch"), owners_of(event), moves)
        topic = f"{_whose(change)}, so jobs are now scheduled by {join_names(fact.owners)}."
        nodes = f"and with it {_describe_moves(moves)}" if moves else "but no node changed its owner"
        text = f"{topic} {_share(event)} of the hash ring moved, {nodes}. Cause: {_cause(trace, change)}."
        narration.append(sentence_at(event, text, [event], topic=topic, facts=[fact]))
    return narration


def change_label(trace: Trace, change: OwnerChange) -> str:
    """Describe a change in one short line, with the most important part first."""
    parts = [f"{_whose(change)} ({_share(change.event)})", _describe_moves(_moves(trace, change))]
    return f"{': '.join(filter(None, parts))}. Cause: {_cause(trace, change)}"


def _whose(change: OwnerChange) -> str:
    parts = [f"{replica} lost its shard" for replica in change.removed]
    return join_names(parts + [f"{replica} got a shard" for replica in change.added])


def _moves(trace: Trace, change: OwnerChange) -> tuple[OwnerMove, ...]:
    index = change.event.number("index")
    before = _node_owners(trace, owners_of(change.previous), index)
    after = _node_owners(trace, owners_of(change.event), index)
    return tuple(OwnerMove(node, before[node], after[node]) for node in after if before[node] != after[node])


def _describe_moves(moves: Sequence[OwnerMove]) -> str:
    nodes_by_route: dict[str, list[str]] = {}
    for move in moves:
        nodes_by_route.setdefault(f"from {move.source} to {move.target}", []).append(move.node)
    clauses = [f"{join_some(nodes, NAMES_MAX, ', ')} {route}" for route, nodes in nodes_by_route.items()]
    return join_some(clauses, NAMES_MAX)


def _share(event: Event) -> str:
    return f"{min(max(event.number('moved_ppm'), 0), 1_000_000) / 10_000:.0f}%"


def _loss_cause(trace: Trace, event: Event, replica: str) -> str:
    """Return what a fault did to a replica so that it lost its shard in a `shard` event, or ""."""
    leader = event.text("by")
    if replica == leader:  # a leader gives up its shard for reasons of its own
        return ""
    phases = phases_between(trace, event.ms - round(1000 * DEAD_S), event.ms)
    return next(filter(None, (obstacle(phase, replica, leader) for phase in reversed(phases))), "")


def _cause(trace: Trace, change: OwnerChange) -> str:
    """Name the effect of a fault if that explains the whole change. Otherwise quote the leader's reason."""
    leader = change.event.text("by")
    causes = [_loss_cause(trace, change.event, replica) for replica in change.removed]
    if not all(causes):
        return f'the leader {leader} recorded "{change.event.text("why")}"'
    if change.added:
        causes.append(f"the leader {leader} found {join_names(change.added)} live")
    return join_some(causes, NAMES_MAX)


def shard_summary(trace: Trace, since_s: float) -> str:
    """Name the replicas that lost their shards since a Unix time, and when they got them back. Return "" if none."""
    changes = [change for change in trace.derive(owner_changes) if change.event.t >= since_s]
    told = []
    for position, change in enumerate(changes):
        for replica in change.removed:
            text = f"{replica} lost its shard to {join_names(owners_of(change.event))}"
            regained = next((later.event for later in changes[position:] if replica in later.added), None)
            told.append(f"{text} for {elapsed(change.event, regained)}" if regained else text)
    return f"{join_some(told, LOSSES_MAX)}." if told else ""
