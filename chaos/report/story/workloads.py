"""Narrate client writes, placements, workload exits, lease expiries and node losses."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from itertools import starmap
from signal import Signals

from msgspec.structs import replace

from chaos.checkers.agent_processes import attempt_of, may_overlap
from chaos.checkers.runner import check_trace
from chaos.trace.attempts import (
    Attempt,
    all_attempts,
    first_hand_events,
    gap_ms,
    has_moved,
    may_have_overlapped,
    overlap_candidates,
    overlap_ms,
    overlapped_while_frozen,
    placed_attempts,
    relocations,
)
from chaos.trace.clients.load_jobs import belongs_to_run
from chaos.trace.clients.writes import write_results, writes
from chaos.trace.events import Event, Trace
from chaos.trace.facts import Acknowledged, Ended, Placed, Replaced
from chaos.trace.faults import ROUNDING_S
from chaos.trace.members import member_name, member_starts
from chaos.trace.nodes import node_changes
from chaos.trace.observed import notable_faults
from chaos.trace.provisional import is_provisional_ack
from chaos.trace.sentence import (
    TimedSentence,
    duration,
    elapsed,
    join_names,
    join_some,
    pluralise,
    sentence_at,
    sentence_during,
    series,
)
from scheduler.model.provisional import is_provisional

EXIT_REASONS = {"lease": "the node's lease expired", "timeout": "the deadline was exceeded"}
"""Descriptions of the exit reasons that are not self-explanatory."""
NODES_MAX = 5
QUIET_MS = 10_000
"""A job's placements, exits or moves share a sentence, unless there is a longer break between them."""
SIGNAL_NAMES = {signal.value: signal.name for signal in Signals}


def _job_label(trace: Trace, job: str) -> str:
    """Return the job's name. The many jobs of a scenario's load share one label, so they are told together."""
    return "the load's jobs" if any(belongs_to_run(job, run) for run in trace.derive(_runs)) else job


def _job_label_of(trace: Trace, allocation: str) -> str:
    return _job_label(trace, allocation.rpartition(".")[0])


def _runs(trace: Trace) -> set[str]:
    """Return the IDs of the runs that generated load."""
    return {note.text("run") for note in trace.kind("note") if note.text("run")}


def _episodes(events: Iterable[Event]) -> list[list[Event]]:
    return series(events, lambda event: (event.ms, event.ms), QUIET_MS)


def write_outcomes(trace: Trace, since_hlc: int = 0, run: str = "") -> list[TimedSentence]:
    """Count the writes from `since_hlc` on by the outcome that their clients saw, at the end of the trace.

    If a scenario generated load, only its writes are counted, as in the run's metrics.
    """
    recent = [write for write in trace.derive(writes) if write.sent.hlc >= since_hlc]
    load = [write for write in recent if write.run and run in ("", write.run)]
    results = write_results(load or recent)
    if not results:
        return []

    # A system under test has clients of its own, whose writes must not be confused with these.
    destination = " to Skerry's own API" if trace.kind("member") else ""
    events = list(results.values())
    text = f"{pluralise(len(results), 'write was', 'writes were')} sent{destination}: {_outcome_counts(events)}"
    acknowledged = {request for request, result in results.items() if result.get("ph") == "ok"}
    once_unknown = {write.sent.text("id") for write in recent if write.ended and write.ended.get("ph") == "info"}
    if resolved := once_unknown & acknowledged:
        text += f"; {len(resolved)} of the acknowledged writes first had an unknown outcome"
    if left_out := {write.sent.text("id") for write in recent} - results.keys():
        text += f". This leaves out {pluralise(len(left_out), 'write')} outside the load, such as for setup or cleanup"
    refs = [*_examples(events), max(events, key=lambda event: event.hlc)]
    facts = [Acknowledged(len(acknowledged))] if load else []
    return [sentence_at(trace.events[-1], text + ".", refs, rank=1, facts=facts)]


def read_outcomes(trace: Trace, run: str = "") -> list[TimedSentence]:
    """Say at the end of the trace how many reads each replica refused, and whether any read was stale."""
    events = [event for event in trace.kind("op") if event.text("op") == "read" and event.text("ph") != "invoke"]
    reads = [event for event in events if run and event.text("id").startswith(f"{run}.")]
    if not reads:
        return []
    failed = [event for event in reads if event.text("ph") != "ok"]
    text = f"{pluralise(len(reads), 'read was', 'reads were')} sent: {len(reads) - len(failed)} answered"
    by_replica = Counter((event.text("replica"), event.text("code")) for event in failed)
    for (replica, code), count in sorted(by_replica.items()):
        text += f", {count} not answered by {replica} ({code})"
    stale = next(finding for finding in trace.derive(check_trace).invariants if finding.name == "no-stale-read")
    text += {True: ". No replica served a stale read", False: ". A read was stale", None: ""}[stale.ok]
    return [sentence_at(trace.events[-1], f"{text}.", _examples(reads), rank=1)]


def _outcome_counts(results: list[Event]) -> str:
    """Count results in words: ``7 acknowledged, 2 rejected (no-quorum 2), 1 with an unknown outcome``."""
    phases = Counter(event.text("ph") for event in results)
    text = f"{phases['ok']} acknowledged"
    if provisional := sum(map(is_provisional_ack, results)):
        text += f" ({provisional} of them provisionally)"
    text += f", {phases['fail']} rejected"
    codes = Counter(event.text("code") or "no code" for event in results if event.get("ph") == "fail")
    if codes:
        text += f" ({', '.join(f'{code} {count}' for code, count in sorted(codes.items()))})"
    return f"{text}, {len(results) - phases['ok'] - phases['fail']} with an unknown outcome"


def _examples(results: list[Event]) -> list[Event]:
    """Choose the results to cite: the first and the last acknowledgement, and the first few failures."""
    successes = [event for event in results if event.get("ph") == "ok"]
    failures = [event for event in results if event.get("ph") != "ok"]
    return [*successes[:1], *successes[-1:], *failures[:10]]


def moves(trace: Trace) -> list[TimedSentence]:
    """Describe the moves that the rebalancer started."""
    narration: dict[int, TimedSentence] = {}
    for event in trace.kind("rebalance"):
        if event.text("do") == "move":
            where = f"from {event.text('node')} to {event.text('target')}"
            text = f"The rebalancer began to move {event.text('allocation')} {where} {event.text('why')}."
            narration.setdefault(event.number("index"), sentence_at(event, text, [event]))
    return list(narration.values())


def blocked_jobs(trace: Trace) -> list[TimedSentence]:
    """Say why a planner found no node for a job."""
    narration = []
    for event in trace.kind("blocked"):
        text = f"{event.n} found no node for {event.text('job')}: {event.text('why')}."
        narration.append(sentence_at(event, text, [event], topic=f"{_job_label(trace, event.text('job'))} is blocked"))
    return narration


def placements(trace: Trace) -> list[TimedSentence]:
    """Describe the placements of each job, and the rejected placements by reason."""
    narration: list[TimedSentence] = []
    bound: dict[tuple[str, bool], dict[tuple[int, str], Event]] = {}
    rejected: dict[str, dict[tuple[int, str], Event]] = {}
    for event in trace.kind("place"):
        key = (event.number("index"), f"{event.text('allocation')}@{event.number('attempt')}")
        if is_provisional(event.number("epoch")):
            continue  # a merge adopts an attempt that `forks` has told of, and that is already running
        if event.get("do") == "bind":
            group = _job_label(trace, event.text("job")), event.number("attempt") > 1
            bound.setdefault(group, {}).setdefault(key, event)
        elif event.get("do") == "refuse":
            rejected.setdefault(event.text("why"), {}).setdefault(key, event)
    for (job, is_replacement), found in bound.items():
        narration += [_placed(job, events, is_replacement=is_replacement) for events in _episodes(found.values())]
    for why, found in rejected.items():
        for events in _episodes(found.values()):
            text = f"{pluralise(len(events), 'placement was', 'placements were')} rejected when applied: {why}."
            narration.append(sentence_during(events, text, topic=text))
    return narration


def _placed(job: str, events: list[Event], *, is_replacement: bool) -> TimedSentence:
    first = events[0]
    low, high = min(event.number("index") for event in events), max(event.number("index") for event in events)
    if len(events) == 1:
        text = f"{first.text('allocation')} was placed on {first.text('node')} at index {low} by {first.text('by')}"
        text += f" ({first.text('why')})." if first.text("why") else "."
    else:
        where = Counter(event.text("node") for event in events)
        spread = join_names([f"{node} ({count})" for node, count in sorted(where.items())])
        when = f"at index {low}" if low == high else f"between index {low} and {high}"
        text = (
            f"{len(events)} {'replacements' if is_replacement else 'attempts'} of {job} were placed {when}: {spread}."
        )
    if earlier := sum(event.has("earlier_version") for event in events):
        text += f" {'It' if len(events) == 1 else f'Of these, {earlier}'} kept an earlier revision."
    told = sentence_during(events, text)
    return replace(told, facts=(Placed(*told.period_s, tuple(map(attempt_of, events))),))


def workloads(trace: Trace) -> list[TimedSentence]:
    """Describe OOM kills, adoptions and exits."""
    return _ooms(trace) + _adoptions(trace) + _exits(trace) + _found_dead(trace) + _restarts(trace)


def _adoptions(trace: Trace) -> list[TimedSentence]:
    """Describe the attempts that each new sandboxer or agent adopted, with one sentence per job."""
    starts: dict[tuple[str, int], Event] = {}
    latest: dict[tuple[str, int], Event] = {}
    adoptions: dict[tuple[str, str, str], dict[tuple[str, int], Event]] = {}
    for event in trace.kind("run"):
        attempt = attempt_of(event)
        if event.get("do") == "start":
            starts.setdefault(attempt, event)
        elif event.get("do") == "adopt":
            # An agent repeats the adoptions of each new sandboxer.
            is_repeat = event.has("by_agent") and not latest.get(attempt, event).has("by_agent")
            latest[attempt] = event
            if not is_repeat:
                key = event.n, event.inc, _job_label_of(trace, event.text("allocation"))
                adoptions.setdefault(key, {}).setdefault(attempt, event)
    narration = []
    for (node, _, job), by_attempt in adoptions.items():
        events = list(by_attempt.values())
        event = events[0]
        subject = f"The {'agent' if event.has('by_agent') else 'sandboxer'} of {node}"
        if len(events) > 1:
            narration.append(sentence_during(events, f"{subject} adopted {len(events)} attempts of {job}."))
            continue
        start = starts.get(attempt_of(event))
        since = f", running for {elapsed(start, event)} by then" if start is not None else ""
        text = f"{subject} adopted {event.text('allocation')} (pid {event.get('pid')}){since}."
        narration.append(sentence_at(event, text, [start, event] if start is not None else [event]))
    return narration


def _restarts(trace: Trace) -> list[TimedSentence]:
    """Describe the restarts within attempts, with one sentence per job, unless `member_changes` tells them."""
    told = {_run_of(start) for start in trace.derive(member_starts).values()}
    by_job: dict[str, dict[tuple[str, int, int], Event]] = {}
    for event in trace.kind("run"):
        if event.get("do") == "start" and event.number("restarts") > 0 and _run_of(event) not in told:
            by_job.setdefault(_job_label_of(trace, event.text("allocation")), {}).setdefault(_run_of(event), event)
    narration = []
    for job, runs in by_job.items():
        events = list(runs.values())
        nodes = join_names(sorted({event.n for event in events}))
        text = f"{nodes} restarted containers of {job} in place {pluralise(len(events), 'time')}."
        narration.append(sentence_during(events, text))
    return narration


def _run_of(event: Event) -> tuple[str, int, int]:
    """Identify one run of a container, as (allocation, epoch, restarts)."""
    return event.text("allocation"), event.number("epoch"), event.number("restarts")


def _is_oom(event: Event) -> bool:
    return event.get("do") == "oom" or event.mapping("exit").get("reason") == "oom"


def _ooms(trace: Trace) -> list[TimedSentence]:
    """Describe the OOM kills of each allocation, and whether it was restarted."""
    kills: dict[str, dict[tuple[str, int, int], Event]] = {}
    starts = [event for event in trace.kind("run") if event.get("do") == "start"]
    for event in trace.kind("run"):
        if _is_oom(event) and not event.has("found_dead"):
            kills.setdefault(event.text("allocation"), {}).setdefault(_run_of(event), event)
    narration: list[TimedSentence] = []
    for allocation, found in kills.items():
        events = list(found.values())
        first = events[0]
        times = f" {len(events)} times" if len(events) > 1 else ""
        where = join_names(sorted({event.n for event in events}))
        text = f"{allocation} was killed{times} on {where} for exceeding its memory limit"
        again = [start for start in starts if start.text("allocation") == allocation and start.hlc > first.hlc]
        if again:
            what = "it restarted" if again[0].has("restarts") else f"attempt {again[0].number('attempt')} started"
            text += f"; {what} {elapsed(first, again[0])} after the first kill"
        narration.append(replace(sentence_at(first, text + ".", [*events, *again[:1]]), until_ms=events[-1].ms))
    return narration


def _exits(trace: Trace) -> list[TimedSentence]:
    """Describe exits, with one sentence per job and reason. `exits_by_faults` tells the others."""
    ends: dict[tuple[str, str], dict[tuple[str, int, int], Event]] = {}
    for event in trace.kind("run"):
        if event.get("do") != "exit" or _is_oom(event) or event.has("found_dead"):
            continue
        result = event.mapping("exit")
        reason = str(result.get("reason") or "unknown")
        reason = EXIT_REASONS.get(reason, reason)
        if reason == "exited" and isinstance(result.get("code"), int):
            reason = f"exited with code {result['code']}"
        if result.get("status_known") is False:
            reason += ", exit status unknown"
        job = _job_label_of(trace, event.text("allocation"))
        ends.setdefault((job, reason), {}).setdefault(_run_of(event), event)
    narration: list[TimedSentence] = []
    for (job, reason), found in ends.items():
        for events in _episodes(found.values()) if reason != "killed" else ():
            unit = "run" if any(event.has("awaits_restart") for event in events) else "attempt"
            text = f"{pluralise(len(events), unit)} of {job} ended: {reason}."
            told = sentence_during(events, text, topic=text)
            told = replace(told, hlc=min(event.hlc - (event.typed("late_ms", int) << 16) for event in events))
            narration.append(replace(told, facts=(Ended(*told.period_s, tuple(map(attempt_of, events))),)))
    return narration


def _found_dead(trace: Trace) -> list[TimedSentence]:
    """Describe the exits that no sandboxer saw, whose times are only bounds."""
    last_seen_ms = {attempt.ended: attempt.end_ms for attempt in all_attempts(trace)}
    sightings = [event for event in first_hand_events(trace) if event.get("do") in ("start", "adopt", "exiting")]
    was_running = {_run_of(event): event.get("do") != "exiting" for event in sightings}
    groups: dict[tuple[str, str, str, str], list[Event]] = {}
    for event in distinct_exits(trace):
        if event.has("found_dead"):
            state = "down" if was_running.get(_run_of(event)) else ""
            state = "frozen" if event.has("unwatched_ms") else state
            key = event.n, event.inc, _job_label_of(trace, event.text("allocation")), state
            groups.setdefault(key, []).append(event)
    narration = []
    for (node, _, job, state), events in groups.items():
        if not state:  # the process may have ended before the last sandboxer did, or never have started
            text = f"The new sandboxer of {node} found no process for {pluralise(len(events), 'attempt')} of {job}."
            narration.append(sentence_at(events[-1], text, events))
            continue
        text = f"{node} found that {pluralise(len(events), 'attempt')} of {job} had ended"
        text += f" while its sandboxer was {state}"
        since_ms = min(last_seen_ms.get(event, 0) for event in events)
        text += f", at an unknown time in the last {duration(events[-1].ms - since_ms)}." if since_ms else "."
        fact = Ended(since_ms / 1000, events[-1].t, tuple(map(attempt_of, events)))
        narration.append(sentence_at(events[-1], text, events, facts=[fact]))
    return narration


def exits_by_faults(trace: Trace) -> list[TimedSentence]:
    """Describe each exit that a fault caused. Only the exit status tells a graceful `restart` from a `kill`."""
    events = (event for event in distinct_exits(trace) if event.mapping("exit").get("reason") == "killed")
    return [sentence_at(event, f"{describe_exit(event)}.", [event]) for event in events if not event.has("found_dead")]


def distinct_exits(trace: Trace) -> list[Event]:
    """Return the first report of each exit. An agent that restarts may report one again."""
    exits: dict[tuple[str, int, int], Event] = {}
    for event in trace.kind("run"):
        if event.get("do") == "exit":
            exits.setdefault(_run_of(event), event)
    return list(exits.values())


def describe_exit(event: Event) -> str:
    """Say which allocation exited, and with which signal or code."""
    result = event.mapping("exit")
    code, signal = result.get("code"), result.get("signal")
    text = f"{member_name(event.text('allocation'))} exited"
    if isinstance(signal, int):
        text += f" on {SIGNAL_NAMES.get(signal, f'signal {signal}')}"
    elif isinstance(code, int):
        text += f" with code {code}"
    return text


def lease_expiries(trace: Trace) -> list[TimedSentence]:
    """Describe each lease expiry on a node, and the workloads that its sandboxer fenced."""
    narration: list[TimedSentence] = []
    for event in trace.kind("lease"):
        if event.get("do") != "expire":
            continue
        number, fenced = _fenced(trace, event)
        ended = f"it fenced {pluralise(number, 'workload')} to prevent a double run"
        text = f"The lease of {event.n} expired: {ended if number else 'no workload had to be fenced'}."
        narration.append(sentence_at(event, text, [event, *fenced]))
    return narration


def _fenced(trace: Trace, expiry: Event) -> tuple[int, list[Event]]:
    """Return how many live workloads a lease expiry stopped, and its `fenced` events.

    A sandboxer also fences a process whose exit it has not handled yet, as after its own restart or freeze.
    """
    own = [event for event in trace.kind("run") if (event.n, event.inc) == (expiry.n, expiry.inc)]
    fenced = [event for event in own if event.get("do") == "fenced" and abs(event.ms - expiry.ms) < 1000]
    exits = [event for event in own if event.get("do") == "exit" and event.i > expiry.i]
    next_exits = {attempt_of(event): event for event in reversed(exits)}
    ends = filter(None, (next_exits.get(attempt_of(event)) for event in fenced))
    dead = sum(end.has("found_dead") or end.ms - end.typed("late_ms", int) < expiry.ms for end in ends)
    number = expiry.number("fenced") if expiry.has("fenced") else len(fenced)
    return max(0, number - dead), fenced


def replacements(trace: Trace) -> list[TimedSentence]:
    """Describe the allocations that moved to another node, and those that got a second copy there for a while."""
    groups: dict[tuple[str, str, bool], list[tuple[Attempt, Attempt]]] = {}
    for older, newer in trace.derive(relocations):
        key = (older.node, _job_label_of(trace, older.allocation), has_moved(older, newer))
        groups.setdefault(key, []).append((older, newer))
    return [
        _replacement(trace, node, job, episode, is_move=is_move)
        for (node, job, is_move), pairs in groups.items()
        for episode in series(pairs, lambda pair: (pair[1].start_ms, pair[1].start_ms), QUIET_MS)
    ]


def workload_summary(trace: Trace, since_s: float) -> str:
    """Summarise placements, lost nodes and double runs since a Unix time. Return "" for a cluster without nodes."""
    if not trace.kind("node", "place", "run"):
        return ""
    faults = [interval for interval in notable_faults(trace) if interval.fault.t >= since_s]

    def is_within_a_fault(first: Event, last: Event) -> bool:
        return any(fault.lasts_through(first.t - ROUNDING_S, last.t) for fault in faults)

    placed = [(bind, start) for bind, start in placed_attempts(trace) if bind.t >= since_s]
    during = [(bind, start) for bind, start in placed if is_within_a_fault(bind, bind)]
    late = [bind for bind, start in during if start is None or not is_within_a_fault(bind, start)]
    text = pluralise(len(placed), "placement").capitalize()
    if placed and faults:
        text += f", {len(during) or 'none'} of them during faults"
    if late and trace.kind("run"):  # without the nodes' events, no start is known
        nodes = join_some(sorted({bind.text("node") for bind in late}), NODES_MAX, ", ")
        text += f": {len(during) - len(late)} started while the fault lasted, and {len(late)} did not (on {nodes})"
    nodes_text = disruption(trace, since_s) or "No node was declared lost."
    return f"{text}. {nodes_text} {_other_double_runs(trace, since_s)}".rstrip()


def _other_double_runs(trace: Trace, since_s: float) -> str:
    """Summarise the double runs that `disruption` leaves out, such as those of a fork. Return "" without any."""
    told = [pair for pair in _relocations_from_lost_nodes(trace, since_s) if overlap_ms(*pair)]
    others = [
        (older, newer)
        for older, newer in trace.derive(overlap_candidates)
        if newer.started.t >= since_s and overlap_ms(older, newer) and (older, newer) not in told
    ]
    if not others:
        return ""
    return f"{'Apart from that, ' if told else ''}{_count_allocations(others)} {_describe_double_runs(trace, others)}."


def _lost_nodes(trace: Trace, since_s: float) -> set[str]:
    changes = trace.derive(node_changes)
    return {event.text("node") for event in changes if event.get("do") == "lost" and event.t >= since_s}


def _relocations_from_lost_nodes(trace: Trace, since_s: float) -> list[tuple[Attempt, Attempt]]:
    lost = _lost_nodes(trace, since_s)
    pairs = trace.derive(relocations)
    return [(older, newer) for older, newer in pairs if older.node in lost and newer.started.t >= since_s]


def disruption(trace: Trace, since_s: float) -> str:
    """Summarise the fenced workloads, lost nodes and moved allocations since a Unix time. Return "" without any."""
    lost = _lost_nodes(trace, since_s)
    expiries = [event for event in trace.kind("lease") if event.get("do") == "expire" and event.t >= since_s]
    # A node fences its workloads by itself when its lease expires, whether or not the cluster declares it lost.
    fenced = sum(_fenced(trace, event)[0] for event in expiries)
    clauses = []
    if fenced:
        clauses.append(f"{pluralise(fenced, 'workload was', 'workloads were')} fenced")
    if lost:
        verb = "was" if len(lost) == 1 else "were"
        clauses.append(f"{join_some(sorted(lost), NODES_MAX, ', ')} {verb} declared lost")
        pairs = _relocations_from_lost_nodes(trace, since_s)
        if moved := [pair for pair in pairs if has_moved(*pair)]:
            clauses.append(_describe_moved(trace, moved))
        if copied := [pair for pair in pairs if not has_moved(*pair)]:
            clauses.append(f"{_count_allocations(copied)} stayed{_describe_overlap(trace, copied, 'but')}")
    return f"Nodes: {'; '.join(clauses)}." if clauses else ""


def _count_allocations(pairs: list[tuple[Attempt, Attempt]]) -> str:
    return pluralise(len({older.allocation for older, _ in pairs}), "allocation")


def _describe_moved(trace: Trace, moved: list[tuple[Attempt, Attempt]]) -> str:
    """Count the pairs of an attempt and its replacement, with the longest time that neither ran, or that both ran."""
    longest_gap_ms = max(newer.start_ms - older.end_ms for older, newer in moved)
    text = f"{_count_allocations(moved)} moved"
    if longest_gap_ms > 0:
        text += f", after up to {duration(longest_gap_ms)} without running"
    return text + _describe_overlap(trace, moved, "and")


def _describe_overlap(trace: Trace, pairs: list[tuple[Attempt, Attempt]], conjunction: str) -> str:
    overlapping = [pair for pair in pairs if overlap_ms(*pair)]
    text = f", {conjunction} {_describe_double_runs(trace, overlapping)}" if overlapping else ""
    if undecided := [pair for pair in pairs if may_have_overlapped(*pair)]:
        text += f"; for {_count_allocations(undecided)}, the trace does not show when the old copy ended"
    return text


def _describe_double_runs(trace: Trace, overlapping: list[tuple[Attempt, Attempt]]) -> str:
    # The workloads of a frozen sandboxer may be frozen too, as under `docker pause`.
    running = [pair for pair in overlapping if not overlapped_while_frozen(trace, *pair)]
    if not running:
        return f"had an old copy on a frozen node for {_longest_overlap(overlapping)}"
    text = f"ran twice for {_longest_overlap(running)}"
    if not all(may_overlap(trace, older, newer) for older, newer in overlapping):
        return text
    # Two copies at once look like a violation, so say when the job has accepted that.
    if all(is_provisional(older.epoch) or is_provisional(newer.epoch) for older, newer in overlapping):
        return f"{text}, which consistency: available allows"
    if all(older.replaceable for older, _ in overlapping):
        return f"{text}, which on_disconnect: replace allows"
    return f"{text}, which the job's policy allows"


def _longest_overlap(pairs: list[tuple[Attempt, Attempt]]) -> str:
    longest = duration(max(starmap(overlap_ms, pairs)))
    if not all(older.certain and newer.certain for older, newer in pairs):
        return f"{longest} or longer"
    return f"up to {longest}"


def _replacement(
    trace: Trace, node: str, job: str, pairs: list[tuple[Attempt, Attempt]], *, is_move: bool
) -> TimedSentence:
    names = ", ".join(sorted({newer.node for _, newer in pairs}))
    text = f"{_count_allocations(pairs)} of {job} "
    text += f"moved from {node} to {names}" if is_move else f"kept running on {node}, but got a second copy on {names}"
    gaps = [gap for older, newer in pairs if (gap := gap_ms(older, newer)) is not None]
    if overlapping := [pair for pair in pairs if overlap_ms(*pair)]:
        is_frozen = all(overlapped_while_frozen(trace, *pair) for pair in overlapping)
        overlap = f"both existed at once, while {node} was frozen," if is_frozen else "both ran at once"
        length = _longest_overlap(overlapping)
        text += f"; {overlap} for {length if len(pairs) > 1 else length.removeprefix('up to ')}"
    elif len(gaps) < len(pairs):
        text += "; the trace does not show whether the old process had ended by then"
    elif min(gaps) >= 0:
        text += f", at least {min(gaps)} ms after the old process exited"
    facts = [
        Replaced(
            newer.started.t,
            older.allocation,
            node,
            newer.node,
            is_move,
            overlap_ms(older, newer),
            is_bound=not (older.certain and newer.certain),
        )
        for older, newer in pairs
    ]
    refs = [event for older, newer in pairs for event in (older.ended or older.started, newer.started)]
    told = sentence_at(pairs[0][1].started, f"{text}.", refs, rank=1, facts=facts)
    return replace(told, until_ms=pairs[-1][1].start_ms)
