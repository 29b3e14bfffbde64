"""Follow a node or a replica: the faults on it, its sessions, its lease, its shard and its roles."""

from __future__ import annotations

from collections.abc import Iterator

from chaos.checkers.scheduler.shards import owner_changes
from chaos.report.follow.life import Life, Step, life_of
from chaos.report.story.nodes import describe_loss
from chaos.report.story.shards import owner_moves
from chaos.report.story.votes import failed_campaigns
from chaos.trace.events import Event, Trace
from chaos.trace.facts import Votes
from chaos.trace.faults import known_faults
from chaos.trace.members import target_name
from chaos.trace.nodes import node_changes
from chaos.trace.placements import first_applied
from chaos.trace.sentence import pluralise


def node_lives(trace: Trace) -> dict[str, Life]:
    """Return the life of each node and replica."""
    nodes = dict.fromkeys(event.text("node") for event in (*trace.derive(node_changes), *trace.kind("lease")))
    steps: dict[str, list[Step]] = {name: [] for name in (*trace.voters, *nodes)}
    for name, step in (
        *_faults(trace),
        *_membership(trace),
        *_shards(trace),
        *_roles(trace),
        *_campaigns(trace),
        *_sessions(trace),
    ):
        if name in steps:
            steps[name].append(step)
    return {name: life_of("node", name, own) for name, own in steps.items()}


def _faults(trace: Trace) -> Iterator[tuple[str, Step]]:
    for fault in trace.derive(known_faults):
        if fault.observed is not None or fault.is_incomplete:
            continue
        peers: dict[str, dict[str, None]] = {name: {} for name in fault.nodes}
        for pair in fault.links:
            for one, other in (pair, pair[::-1]):
                peers.setdefault(one, {})[other] = None
        for name, others in peers.items():
            what = f"its links with {', '.join(sorted(others))}" if others else target_name(trace, name)
            yield name, Step(fault.fault, f"The fault {fault.kind} began on {what}.")
            if fault.heal is not None:
                yield name, Step(fault.heal, f"The fault {fault.kind} was healed.")


def _membership(trace: Trace) -> Iterator[tuple[str, Step]]:
    for event in first_applied(trace.kind("node"), "node", "do"):
        name = event.text("node")
        texts = {
            "register": f"{name} registered.",
            "removed": f"{name} was removed.",
            "state": f"An operator set {name} to {event.text('state')}.",
        }
        if event.text("do") == "lost":
            yield name, Step(event, describe_loss(trace, event))
        elif event.text("do") in texts:
            yield name, Step(event, texts[event.text("do")])


def _shards(trace: Trace) -> Iterator[tuple[str, Step]]:
    for change in trace.derive(owner_changes):
        yield from ((name, Step(change.event, f"{name} no longer had a shard.")) for name in change.removed)
        yield from ((name, Step(change.event, f"{name} got a shard.")) for name in change.added)
        for move in owner_moves(trace, change):
            text = f"{move.node} went from the shard of {move.source} to that of {move.target}."
            yield move.node, Step(change.event, text)


def _roles(trace: Trace) -> Iterator[tuple[str, Step]]:
    last: dict[tuple[str, str], tuple[str, int]] = {}
    for event in trace.kind("role"):
        role = event.text("role"), event.number("term")
        if last.get((event.n, event.inc)) != role:
            last[event.n, event.inc] = role
            yield event.n, Step(event, f"{event.n} became {role[0]} in term {role[1]}: {event.text('why')}.")


def _campaigns(trace: Trace) -> Iterator[tuple[str, Step]]:
    """Yield the story's sentences about failed campaigns, and the first refusal by each voter in a term."""
    sends = {event.ref: event for event in trace.kind("send", "drop", "role")}
    for told in failed_campaigns(trace):
        candidate = next((fact.candidate for fact in told.facts if isinstance(fact, Votes)), "")
        if first := next(filter(None, map(sends.get, told.sentence.refs)), None):
            yield candidate, Step(first, told.sentence.text)
    replies = (event for event in trace.kind("recv") if event.text("type") == "vote-reply" and not event.get("granted"))
    for event in {
        (reply.n, reply.text("fr"), reply.number("term")): reply for reply in reversed(list(replies))
    }.values():
        vote = "pre-vote" if event.get("pre") else "vote"
        yield event.n, Step(event, f"{event.text('fr')}, in term {event.number('term')}, refused {event.n} its {vote}.")


def _sessions(trace: Trace) -> Iterator[tuple[str, Step]]:
    for event in trace.kind("conn"):
        if event.n not in trace.voters and (text := _describe_session(event)):
            yield event.n, Step(event, text)
    for event in trace.kind("lease"):
        if event.text("do") == "expire":
            fenced = pluralise(max(0, event.number("fenced")), "workload")
            yield event.n, Step(event, f"The lease of {event.n} expired, and it fenced {fenced}.")


def _describe_session(event: Event) -> str:
    peer, why = event.text("peer").partition(":")[0], event.text("why")
    texts = {
        "opened": f"{event.n} opened a session with {peer}.",
        "closed": f"{event.n} left {peer}: {why}.",
        "refused": f"{event.n} got no session: {why}.",
    }
    return texts.get(event.text("what"), "")
