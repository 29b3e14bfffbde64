"""Narrate Raft events: elections, step-downs, membership changes and restarts."""

from __future__ import annotations

import itertools

from chaos.checkers.harness import absent_voters
from chaos.trace.events import Event, Incarnation, IncarnationInfo, Trace
from chaos.trace.facts import Elected
from chaos.trace.raft_state import Configuration, configuration_of
from chaos.trace.sentence import TimedSentence, elapsed, join_names, pluralise, sentence_at, sentence_during, wall_time
from chaos.verdict.causes import leader_losses, leaders, stall_before, timeout_growths, unknown_cause


def overview(trace: Trace) -> list[TimedSentence]:
    """Describe the trace: its size, duration, processes and scenario."""
    if not trace.events:
        return []
    first, last = trace.events[0], trace.events[-1]
    metas = trace.kind("meta")
    others = sorted({n for n, _ in trace.incarnations} - set(trace.voters))
    replicas = f"the replicas {join_names(trace.voters)}" if trace.voters else "no replica"
    since = f" from {started}" if (started := wall_time(first)) else ""
    text = f"The trace has {len(trace.events)} events over {elapsed(first, last)}{since}: {replicas}"
    text += f", plus {join_names(others)}." if others else "."
    if absent := absent_voters(trace):
        text += f" The configuration also names {join_names(absent)}, whose trace is missing."
    scenario_runs = [(meta.text("scenario"), str(meta.get("seed"))) for meta in metas if meta.text("scenario")]
    for scenario, seed in dict.fromkeys(scenario_runs):
        text += f" It ran the scenario {scenario} with seed {seed}."
    return [sentence_at(first, text, metas or [first], rank=-2)]


def elections(trace: Trace) -> list[TimedSentence]:
    """Describe each election, with its votes and what ended the previous leadership."""
    narration: list[TimedSentence] = []
    votes: dict[tuple[int, str], list[Event]] = {}
    for vote in trace.kind("vote"):
        votes.setdefault((vote.number("term"), vote.text("candidate")), []).append(vote)
    losses = {loss.successor: loss for loss in trace.derive(leader_losses)}
    for event in trace.derive(leaders):
        cast = votes.get((event.number("term"), event.n), [])
        granted = {vote.n: vote for vote in cast if vote.hlc < event.hlc or vote.n == event.n}  # not the late ones
        text = f"{event.n} became leader of term {event.number('term')}"
        text += f" with the votes of {join_names(sorted(granted))}." if granted else "."
        refs = [event, *granted.values()]
        if (loss := losses.get(event)) is not None:
            at_ms = loss.ended.ms
            text += f" Cause: {loss.cause.text}." if loss.cause else f" {unknown_cause(trace, at_ms, at_ms)}"
            if loss.cause is None and (stall := stall_before(trace, loss)):
                text += f" Just before, {stall}."
            refs += loss.cause.events if loss.cause else ()
        narration.append(sentence_at(event, text, refs, facts=[Elected(event.t, event.n, event.number("term"))]))
    return narration


def election_timeouts(trace: Trace) -> list[TimedSentence]:
    """Describe each period in which an adaptive election timeout was above its configured value."""
    narration: list[TimedSentence] = []
    for growth in trace.derive(timeout_growths):
        peak, nodes = growth.peak, join_names(sorted({note.n for note in growth.notes}))
        text = (
            f"The election timeout of {nodes} grew from {growth.base_ms} ms to as much as "
            f"{peak.number('timeout_ms')} ms ({peak.n}: {peak.text('why')})."
        )
        narration.append(sentence_during([peak, *(note for note in growth.notes if note.hlc < peak.hlc)], text))
        if growth.ended is not None:
            text = f"Every election timeout was back at {growth.base_ms} ms."
            narration.append(sentence_at(growth.ended, text, [growth.ended]))
    return narration


def overwritten_entries(trace: Trace) -> list[TimedSentence]:
    """Describe durable entries that a later leader overwrote."""
    narration: list[TimedSentence] = []
    last_append: dict[Incarnation, Event] = {}
    for event in trace.kind("append"):
        before, first = last_append.get((event.n, event.inc)), event.number("first")
        last_append[event.n, event.inc] = event
        if before is None or event.number("snapshot") >= 0 or not 0 < first <= before.number("index"):
            continue
        last = before.number("index")
        entries, others = (f"entry {first}", "that") if first == last else (f"entries {first} to {last}", "those")
        text = (
            f"{event.n} replaced {entries} of term {before.number('last_term')} with {others} of the leader of term "
            f"{event.number('term')} (only committed entries are guaranteed to survive)."
        )
        narration.append(sentence_at(event, text, [before, event]))
    return narration


def memberships(trace: Trace) -> list[TimedSentence]:
    """Describe membership changes, skipping joint configurations."""
    configs: dict[int, Configuration] = {}
    for note in trace.kind("note"):
        config = configuration_of(note)
        if config is not None and not config.outgoing:
            configs.setdefault(config.index, config)
    narration: list[TimedSentence] = []
    for before, after in itertools.pairwise(configs[index] for index in sorted(configs)):
        added = sorted(after.learners.keys() - before.learners.keys())
        promoted = sorted(after.voters.keys() - before.voters.keys())
        removed = sorted({*before.voters, *before.learners} - {*after.voters, *after.learners})
        changes = [f"{join_names(added)} became a learner"] if added else []
        changes += [f"{join_names(promoted)} became a voter"] if promoted else []
        changes += [f"{join_names(removed)} was removed"] if removed else []
        if changes:
            size = len(after.voters)
            text = (
                f"{', '.join(changes)} at index {after.index}: {pluralise(size, 'voter')}, "
                f"a majority is {size // 2 + 1}"
            )
            narration.append(sentence_at(after.event, f"{text}.", [before.event, after.event]))
    return narration


def step_downs(trace: Trace) -> list[TimedSentence]:
    """Describe each leader that stepped down without restarting."""
    narration: list[TimedSentence] = []
    leading: dict[tuple[str, str], Event] = {}
    for event in trace.kind("role"):
        incarnation = (event.n, event.inc)
        led = leading.get(incarnation)
        if event.get("role") == "leader":
            leading.setdefault(incarnation, event)
        elif led is not None:
            del leading[incarnation]
            why = event.text("why") or "no reason recorded"
            text = f"{event.n} stopped leading term {led.number('term')} after {elapsed(led, event)}: {why}."
            narration.append(sentence_at(event, text, [led, event]))
    return narration


def restarts(trace: Trace) -> list[TimedSentence]:
    """Describe each replica restart: the recovered log and the time it took to catch up."""
    narration: list[TimedSentence] = []
    for voter in trace.voters:
        for after in trace.incarnations_of(voter)[1:]:
            narration += _restart(trace, voter, after)
    return narration


def _restart(trace: Trace, voter: str, after: IncarnationInfo) -> list[TimedSentence]:
    own_events = [e for e in trace.kind("meta", "append", "apply", "role") if (e.n, e.inc) == after.incarnation]
    if not own_events:
        return []
    started = own_events[0]
    text = f"{voter} restarted"
    refs = [started]
    recovered = next((e for e in own_events if e.k == "append" and e.get("recovered")), None)
    if recovered is not None:
        text += f" and recovered its log up to index {recovered.number('index')}"
        refs.append(recovered)
    narration = [sentence_at(started, text + ".", refs)]
    committed = [e for e in trace.kind("commit") if e.hlc < after.first_hlc]
    if committed:
        goal = max(committed, key=lambda e: e.number("index"))
        reached = next((e for e in own_events if e.k == "apply" and e.number("index") >= goal.number("index")), None)
        if reached is not None:
            caught_up = (
                f"{voter} caught up in {elapsed(started, reached)}: it applied index {reached.number('index')}, "
                f"and the commit index at the restart was {goal.number('index')}."
            )
            narration.append(sentence_at(reached, caught_up, [started, goal, reached]))
    return narration


def trace_gaps(trace: Trace) -> list[TimedSentence]:
    """Describe truncated trace files and dropped events."""
    narration: list[TimedSentence] = []
    for info in trace.incarnations.values():
        if info.truncated:
            last = next(e for e in reversed(trace.events) if (e.n, e.inc) == info.incarnation)
            text = f"The trace of {info.incarnation[0]} is truncated, so its last actions are unknown."
            narration.append(sentence_at(last, text, [last]))
    for note in trace.kind("note"):
        if note.number("dropped") > 0:
            narration.append(sentence_at(note, f"{note.n} dropped {note.number('dropped')} trace events here.", [note]))
    return narration
