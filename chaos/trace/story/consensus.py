"""Narrate Raft events: elections, step-downs, membership changes and restarts."""

from __future__ import annotations

import itertools
from collections import Counter

from chaos.trace.checkers.completeness import absent_voters
from chaos.trace.checkers.members import Roster, roster_of
from chaos.trace.events import Event, Life, LifeFacts, Trace
from chaos.trace.faults import afflictions
from chaos.trace.story.sentence import Told, counted, listed, span, tell, wall_time


def opening(trace: Trace) -> list[Told]:
    """Describe the trace: its size, duration, processes and scenario."""
    if not trace.events:
        return []
    first, last = trace.events[0], trace.events[-1]
    metas = trace.kind("meta")
    others = sorted({n for n, _ in trace.lives} - set(trace.voters))
    replicas = f"the replicas {listed(trace.voters)}" if trace.voters else "no replica"
    since = f" from {started}" if (started := wall_time(first)) else ""
    text = f"The trace has {len(trace.events)} events over {span(first, last)}{since}: {replicas}"
    text += f", plus {listed(others)}." if others else "."
    if absent := absent_voters(trace):
        text += f" The configuration also names {listed(absent)}, whose trace is missing."
    told = [(meta.text("scenario"), str(meta.f.get("seed"))) for meta in metas if meta.text("scenario")]
    for scenario, seed in dict.fromkeys(told):
        text += f" It ran the scenario {scenario} with seed {seed}."
    return [tell(first, text, metas or [first], rank=-2)]


def elections(trace: Trace) -> list[Told]:
    """Describe each election, with its votes and any recent fault on the previous leader."""
    told: list[Told] = []
    votes: dict[tuple[int, str], list[Event]] = {}
    for vote in trace.kind("vote"):
        votes.setdefault((vote.number("term"), vote.text("candidate")), []).append(vote)
    seen: set[tuple[int, str]] = set()
    led = ""
    for event in trace.kind("role"):
        key = (event.number("term"), event.n)
        if event.f.get("role") != "leader" or key in seen:
            continue
        seen.add(key)
        granted = {vote.n: vote for vote in votes.get(key, [])}
        text = f"{event.n} became leader of term {key[0]}"
        if granted:
            text += f" with the votes of {listed(sorted(granted))}"
        text += f" ({event.text('why')})." if event.text("why") else "."
        refs = [event, *granted.values()]
        before = [each.fault for each in trace.derive(afflictions) if each.touches(led) and each.fault.hlc < event.hlc]
        if before and event.ms - before[-1].ms < 10_000:
            fault = _burst_start(before)
            text = text[:-1] + f", {span(fault, event)} after the fault on the previous leader {led}."
            refs.append(fault)
        led = event.n
        told.append(tell(event, text, refs))
    return told


def _burst_start(faults: list[Event]) -> Event:
    """Return the first fault of the burst that contains the last one."""
    start = faults[-1]
    for fault in reversed(faults):
        if start.ms - fault.ms > 1000:
            break
        start = fault
    return start


def candidacies(trace: Trace) -> list[Told]:
    """Describe repeated failed campaigns and how the voters responded."""
    told: list[Told] = []
    stood: dict[Life, Event] = {}
    for event in trace.kind("role"):
        life = (event.n, event.inc)
        if event.f.get("role") in ("pre-candidate", "candidate"):
            stood.setdefault(life, event)
        elif event.text("leader") and (began := stood.pop(life, None)) is not None and event.text("leader") != event.n:
            told += _not_elected(trace, began, event)
    for life, began in stood.items():
        last = next(event for event in reversed(trace.events) if (event.n, event.inc) == life)
        told += _not_elected(trace, began, last)
    return told


def _not_elected(trace: Trace, began: Event, ended: Event) -> list[Told]:
    votes = [
        event
        for event in trace.derive(_ballots)
        if (event.n, event.inc) == (began.n, began.inc) and began.hlc <= event.hlc <= ended.hlc
    ]
    asked = Counter(event.text("to") for event in votes if event.k == "send")
    if max(asked.values(), default=0) < 2:
        return []  # another candidate won before a second try
    answers = {event.text("fr"): event for event in votes if event.k == "recv"}
    ways: dict[str, list[str]] = {}
    for voter in sorted(asked):
        ways.setdefault(_answered(trace, voter, answers.get(voter)), []).append(voter)
    said = ", ".join(f"{listed(voters)} {way}" for way, voters in ways.items())
    times = f"{max(asked.values())} times in {span(began, ended)}"
    text = f"{began.n} requested votes {times} and did not get a majority: {said}."
    return [tell(ended, text, [began, *answers.values(), ended], rank=-1)]


def _answered(trace: Trace, voter: str, answer: Event | None) -> str:
    """Describe a voter's response to a vote request."""
    if answer is None:
        return "did not respond"
    if answer.f.get("granted"):
        return "granted it"
    roles = [event for event in trace.kind("role") if event.n == voter and event.hlc < answer.hlc]
    leader = roles[-1].text("leader") if roles else ""
    return f"rejected it while following {leader}" if leader not in ("", voter) else "rejected it"


def _ballots(trace: Trace) -> list[Event]:
    """Return the sent vote requests and the received vote responses."""
    wanted = (("send", "vote-request"), ("recv", "vote-reply"))
    return [event for event in trace.kind("send", "recv") if (event.k, event.f.get("type")) in wanted]


def overwritten(trace: Trace) -> list[Told]:
    """Describe durable entries that a later leader overwrote."""
    told: list[Told] = []
    held: dict[Life, Event] = {}
    for event in trace.kind("append"):
        before, first = held.get((event.n, event.inc)), event.number("first")
        held[event.n, event.inc] = event
        if before is None or event.number("snapshot") >= 0 or not 0 < first <= before.number("index"):
            continue
        last = before.number("index")
        entries = f"entry {first}" if first == last else f"entries {first} to {last}"
        text = (
            f"{event.n} replaced {entries} of term {before.number('last_term')} with those of the leader of term "
            f"{event.number('term')} (only committed entries are guaranteed to survive)."
        )
        told.append(tell(event, text, [before, event]))
    return told


def memberships(trace: Trace) -> list[Told]:
    """Describe membership changes, skipping joint configurations."""
    rosters: dict[int, Roster] = {}
    for note in trace.kind("note"):
        roster = roster_of(note)
        if roster is not None and not roster.outgoing:
            rosters.setdefault(roster.index, roster)
    told: list[Told] = []
    for before, after in itertools.pairwise(rosters[index] for index in sorted(rosters)):
        came = sorted(after.learners.keys() - before.learners.keys())
        voting = sorted(after.voters.keys() - before.voters.keys())
        gone = sorted({*before.voters, *before.learners} - {*after.voters, *after.learners})
        changes = [f"{listed(came)} became a learner"] if came else []
        changes += [f"{listed(voting)} became a voter"] if voting else []
        changes += [f"{listed(gone)} was removed"] if gone else []
        if changes:
            size = len(after.voters)
            text = (
                f"{', '.join(changes)} at index {after.index}: {counted(size, 'voter')}, a majority is {size // 2 + 1}"
            )
            told.append(tell(after.told, f"{text}.", [before.told, after.told]))
    return told


def step_downs(trace: Trace) -> list[Told]:
    """Describe each leader that stepped down without restarting."""
    told: list[Told] = []
    leading: dict[tuple[str, str], Event] = {}
    for event in trace.kind("role"):
        life = (event.n, event.inc)
        led = leading.get(life)
        if event.f.get("role") == "leader":
            leading.setdefault(life, event)
        elif led is not None:
            del leading[life]
            why = event.text("why") or "no reason recorded"
            text = f"{event.n} stopped leading term {led.number('term')} after {span(led, event)}: {why}."
            told.append(tell(event, text, [led, event]))
    return told


def restarts(trace: Trace) -> list[Told]:
    """Describe each replica restart: the recovered log and the time it took to catch up."""
    told: list[Told] = []
    for voter in trace.voters:
        lives = trace.lives_of(voter)
        for before, after in itertools.pairwise(lives):
            told += _restart(trace, voter, before, after)
    return told


def _restart(trace: Trace, voter: str, before: LifeFacts, after: LifeFacts) -> list[Told]:
    mine = [e for e in trace.kind("meta", "append", "apply", "role") if (e.n, e.inc) == after.life]
    if not mine:
        return []
    started = mine[0]
    text = f"{voter} restarted"
    refs = [started]
    recovered = next((e for e in mine if e.k == "append" and e.f.get("recovered")), None)
    if recovered is not None:
        text += f" and recovered its log up to index {recovered.number('index')}"
        refs.append(recovered)
    told = [tell(started, text + ".", refs)]
    committed = [e for e in trace.kind("commit") if e.hlc < after.first_hlc]
    if committed:
        goal = max(committed, key=lambda e: e.number("index"))
        reached = next((e for e in mine if e.k == "apply" and e.number("index") >= goal.number("index")), None)
        if reached is not None:
            words = (
                f"{voter} caught up in {span(started, reached)}: it applied index {reached.number('index')}, "
                f"and the commit index at the restart was {goal.number('index')}."
            )
            told.append(tell(reached, words, [started, goal, reached]))
    return told


def unknown_ends(trace: Trace) -> list[Told]:
    """Describe truncated trace files and dropped events."""
    told: list[Told] = []
    for facts in trace.lives.values():
        if facts.truncated:
            last = next(e for e in reversed(trace.events) if (e.n, e.inc) == facts.life)
            text = f"The trace of {facts.life[0]} is truncated, so its last actions are unknown."
            told.append(tell(last, text, [last]))
    for note in trace.kind("note"):
        if note.number("dropped") > 0:
            told.append(tell(note, f"{note.n} dropped {note.number('dropped')} trace events here.", [note]))
    return told
