"""Narrate the changes of the hash ring: whose shard moved, why, and which nodes got another owner."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from chaos.checkers.scheduler.shards import OwnerChange, owner_changes
from chaos.trace.events import Event, Trace
from chaos.trace.facts import Fact, Judged, Obstructed, OwnerMove, RingChanged
from chaos.trace.nodes import node_changes
from chaos.trace.reachability import phase_at, phases_between
from chaos.trace.sentence import TimedSentence, elapsed, join_names, join_some, sentence_at
from cluster.sharding import ring_of
from scheduler.controllers.shards import DEAD_S, HEALTHY_POLL_S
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
        event, moves = change.event, owner_moves(trace, change)
        fact = RingChanged(event.t, event.number("epoch"), owners_of(event), moves)
        change_text = f"{_whose(change)}, so jobs are now scheduled by {join_names(fact.owners)}."
        nodes = f"and with it {_describe_moves(moves)}" if moves else "but no node changed its owner"
        cause, cause_facts = _cause(trace, change)
        text = f"{change_text} {_share(event)} of the hash ring moved, {nodes}. Cause: {cause}."
        narration.append(sentence_at(event, text, [event], topic=text, facts=[fact, *cause_facts]))
    return narration


def change_label(trace: Trace, change: OwnerChange) -> str:
    """Describe a change in one short line, with the most important part first."""
    parts = [f"{_whose(change)} ({_share(change.event)})", _describe_moves(owner_moves(trace, change))]
    cause, _ = _cause(trace, change)
    return f"{': '.join(filter(None, parts))}. Cause: {cause}"


def _whose(change: OwnerChange) -> str:
    parts = [f"{replica} {_loss_verb(change, replica)} its shard" for replica in change.removed]
    return join_names(parts + [f"{replica} got a shard" for replica in change.added])


def _loss_verb(change: OwnerChange, replica: str) -> str:
    """The leader decides on every change, so nobody takes its own shard from it."""
    return "gave up" if replica == change.event.text("by") else "lost"


def owner_moves(trace: Trace, change: OwnerChange) -> tuple[OwnerMove, ...]:
    """Return the nodes that a change of the ring gave another owner."""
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


def _decided_ms(trace: Trace, event: Event) -> int:
    """Return when the leader decided on a change. If it then lost its majority, the commit was many seconds later."""
    is_skewed = any(fault.skews_clock and fault.touches(event.text("by")) for fault in phase_at(trace, event.ms).faults)
    return event.ms if is_skewed or not event.has("time_ms") else min(event.ms, event.number("time_ms"))


def _obstruction(trace: Trace, event: Event, replica: str) -> Obstructed | None:
    """Return what a fault did to a replica so that it lost its shard in a `shard` event."""
    leader = event.text("by")
    if replica == leader:  # a leader gives up its shard for reasons of its own
        return None
    # The leader last saw the replica `DEAD_S` ago or earlier. A fault that began more than one poll later was too late.
    since_ms = _decided_ms(trace, event) - round(1000 * DEAD_S)
    until_ms = since_ms + round(1000 * HEALTHY_POLL_S)
    obstructed = partial(Obstructed, event.number("epoch"), leader, replica)
    for phase in reversed(phases_between(trace, since_ms, until_ms)):
        if condition := phase.condition(replica):
            return obstructed(condition)
        if not phase.condition(leader) and not phase.connected(replica, leader):
            return obstructed("hear" if phase.delivers(replica, leader) else "reach")
    return None


def _describe_obstruction(fact: Obstructed) -> str:
    if fact.how not in ("reach", "hear"):
        return f"{fact.replica} was {fact.how}"
    return f"{fact.replica} could not {fact.how} the leader {fact.leader}"


def _cause(trace: Trace, change: OwnerChange) -> tuple[str, list[Fact]]:
    """Return the cause of a change, and the facts that it states.

    The cause is the effect of a fault if that explains every replica that was not live. Otherwise it quotes the
    leader's reason.
    """
    event = change.event
    epoch, leader = event.number("epoch"), event.text("by")
    others = [replica for replica in (*change.removed, *change.added) if replica != leader]
    facts: list[Fact] = [Judged(epoch, leader, replica, is_live=replica in change.added) for replica in others]
    obstructions = [fact for replica in change.removed if (fact := _obstruction(trace, event, replica))]
    # Only its recorded reason tells a leader that gave up its shard from one that made no progress.
    reasons = event.text("why").split("; ")
    other_reasons = [reason for reason in reasons if reason != f"{leader} leads"]
    own_choice = []
    if other_reasons != reasons:
        own_choice.append(f"the leader {leader} needs no shard, because enough other replicas were live")
    if len(obstructions) + len(own_choice) < len(change.removed):
        quoted = "; ".join(other_reasons)
        return "; ".join([f'the leader {leader} recorded "{quoted}"', *own_choice]), facts
    causes = [_describe_obstruction(fact) for fact in obstructions] + own_choice
    if found := [replica for replica in change.added if replica != leader]:
        causes.append(f"the leader {leader} found {join_names(found)} live")
    if leader in change.added:
        causes.append(f"the leader {leader} took a shard itself")
    return join_some(causes, NAMES_MAX), [*facts, *obstructions]


def shard_summary(trace: Trace, since_s: float) -> str:
    """Name the replicas that lost their shards since a Unix time, and when they got them back. Return "" if none."""
    changes = [change for change in trace.derive(owner_changes) if change.event.t >= since_s]
    told = []
    for position, change in enumerate(changes):
        for replica in change.removed:
            text = f"{replica} {_loss_verb(change, replica)} its shard to {join_names(owners_of(change.event))}"
            regained = next((later.event for later in changes[position:] if replica in later.added), None)
            told.append(f"{text} for {elapsed(change.event, regained)}" if regained else text)
    return f"{join_some(told, LOSSES_MAX)}." if told else ""
