"""Narrate a system under test: the roles and restarts of its allocations, and the outages of its clients."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import groupby, pairwise

from msgspec.structs import replace

from chaos.checkers import Finding
from chaos.faults.descriptions import TOGETHER_MS, DescribedFault, described_faults
from chaos.history.client_operations import (
    ClientOutage,
    client_operations,
    lasting_failures,
    measured_operations,
    measured_outages,
)
from chaos.history.jepsen import Verdict
from chaos.report.story.workloads import describe_exit, disruption, distinct_exits
from chaos.trace.clients.writes import measured_writes
from chaos.trace.events import Event, Trace
from chaos.trace.faults import fault_intervals
from chaos.trace.members import (
    member_histories,
    member_name,
    member_restarts,
    member_roles,
    member_starts,
    observed_period_s,
    system_run,
    usual_holders,
)
from chaos.trace.provisional import log_position
from chaos.trace.sentence import TimedSentence, bursts, duration, elapsed, join_names, join_some, pluralise, sentence_at
from chaos.trace.syncs import SyncErrors
from chaos.verdict.stalls import meanwhile, recorded_stall

NEVER_STARTED = "The scenario never started, so it tested nothing."
ITEMS_MAX = 5
SHARED_MIN_MS = 2000
"""Roles are probed about once per second, so a clean failover can look like a shorter overlap."""
OUTAGES_MAX = 20
"""The most outages that are told for one client, or for all together. The longest ones are chosen."""


def is_only_host(trace: Trace, run: str, findings: Sequence[Finding]) -> bool:
    """Return whether Skerry only hosted a run's system: no load, fault, lost node or violation concerned Skerry."""
    if not run or not system_run(trace, run) or any(finding.ok is False for finding in findings):
        return False
    since_s, until_s = observed_period_s(trace, run)
    for fault in trace.derive(fault_intervals):
        # Only the IDs of allocations have a namespace.
        hits_skerry = fault.links or (not fault.on_links and any("/" not in node for node in fault.nodes))
        if hits_skerry and fault.overlaps(since_s, until_s):
            return False
    return not disruption(trace, since_s) and not any(write.run for write in measured_writes(trace, run))


def member_changes(trace: Trace) -> list[TimedSentence]:
    """Tell when an allocation gained or lost a role, exited or restarted."""
    restarts = trace.derive(member_restarts)
    narration: list[TimedSentence] = []
    by_change: dict[str, list[Event]] = {}
    all_exits = distinct_exits(trace)
    for (run, allocation), events in trace.derive(member_histories).items():
        since_s, until_s = observed_period_s(trace, run)
        exits = [
            event for event in all_exits if event.text("allocation") == allocation and since_s <= event.t <= until_s
        ]
        series = _exit_series(exits)
        narration += (_exits(trace, part) for part in series)
        for before, after in zip([None, *events], events, strict=False):
            if after in restarts:
                restart = _restart(trace, restarts[after], after)
                # The sentence about a crash loop already counts the restarts within it.
                is_in_loop = any(part[0].hlc < restart.hlc < part[-1].hlc for part in series)
                if not is_in_loop and not (series and after.text("state") == "exited"):
                    narration.append(restart)
            changes = _changes(before, after, has_restarted=after in restarts)
            if exits and "exited" in changes:  # the node's own record is more precise
                changes.remove("exited")
            if changes:
                by_change.setdefault(join_names(changes), []).append(after)
    for change, events in by_change.items():
        for group in bursts(events, lambda event: event.ms, TOGETHER_MS):
            names = sorted({member_name(event.text("allocation")) for event in group})
            text = f"{join_names(names)} {change.replace('was ', 'were ') if len(names) > 1 else change}."
            narration.append(sentence_at(group[0], text, group, rank=1, topic=text))
    return narration


def _exit_series(exits: Sequence[Event]) -> list[list[Event]]:
    """Group a member's successive exits of the same kind, as in a crash loop. Leave out those that a fault caused."""
    groups = groupby(exits, key=lambda event: (event.mapping("exit").get("reason"), describe_exit(event)))
    return [list(group) for (reason, _), group in groups if reason != "killed"]


def _exits(trace: Trace, series: Sequence[Event]) -> TimedSentence:
    first, *later = series
    reason = first.mapping("exit").get("reason")
    cause = " by itself."
    if trace.derive(SyncErrors).follows_failure(first):
        cause = " after a failed sync."
    elif trace.derive(SyncErrors).follows_interruption(first):
        cause = " after a signal had interrupted a sync that Skerry was intercepting."
    text = describe_exit(first) + (cause if reason in ("exited", "signaled") else f" ({reason}).")
    if later:
        text += f" It restarted and exited {pluralise(len(later), 'more time')} within {elapsed(first, later[-1])}."
    return sentence_at(first, text, series)


def _restart(trace: Trace, before: Event, after: Event) -> TimedSentence:
    attempt = f" (attempt {after.number('attempt')})" if after.get("attempt") != before.get("attempt") else ""
    verb = "was updated" if after in trace.derive(member_updates) else "restarted"
    text = f"{member_name(after.text('allocation'))} {verb} on {after.text('node')}{attempt}."
    start = trace.derive(member_starts).get(after, after)
    return sentence_at(start, text, [start, after], rank=1, topic=text)


def member_updates(trace: Trace) -> set[Event]:
    """Return the `member_restarts` whose previous attempt was stopped for a new revision of its job, or a rollback."""
    revisions: dict[str, set[int]] = {}
    for event in trace.kind("job", "roll"):
        if event.has("revises" if event.k == "job" else "back_to"):
            revisions.setdefault(event.text("job"), set()).add(event.number("index"))
    outdated = set()
    for event in trace.kind("place"):
        if event.text("do") == "release" and event.text("exit_reason") == "stopped":
            placed = log_position(trace, event.text("allocation"), event.number("epoch"))
            if any(placed < index <= event.number("index") for index in revisions.get(event.text("job"), ())):
                outdated.add((event.text("allocation"), event.number("attempt")))
    return {
        after
        for after, before in trace.derive(member_restarts).items()
        if after.number("attempt") != before.number("attempt")
        and (before.text("allocation"), before.number("attempt")) in outdated
    }


def _changes(before: Event | None, after: Event, *, has_restarted: bool) -> list[str]:
    had, has = member_roles(before) if before else [], member_roles(after)
    changes = []
    if after.text("state") == "exited" and (before is None or before.text("state") != "exited" or has_restarted):
        changes.append("exited")
    # A probe that times out looks the same as a lost role, so the sentence claims only what was seen.
    changes += [f"was no longer seen as {role}" for role in had if role not in has]
    return changes + [f"was seen as {role}" for role in has if role not in had]


def describe_roles(trace: Trace, run: str) -> str:
    """Say which allocations had each role, in order, and which were updated or restarted. Return "" if none."""
    holders: dict[str, list[str]] = {}
    latest: dict[str, Event] = {}
    changed: dict[str, dict[str, None]] = {"Updated": {}, "Restarted": {}}
    for event in (event for event in trace.kind("member") if event.text("run") == run):
        name = member_name(event.text("allocation"))
        before, latest[name] = latest.get(name), event
        for role in member_roles(event):
            if before is None or role not in member_roles(before):
                holders.setdefault(role, []).append(name)
        if event in trace.derive(member_restarts):
            changed["Updated" if event in trace.derive(member_updates) else "Restarted"][name] = None
    told = []
    usual = usual_holders(trace, run)
    for role, names in holders.items():
        if usual[role] > 1:
            told.append(f"Seen as {role}: {join_some(sorted(set(names)), ITEMS_MAX, ', ')}.")
            continue
        told.append(f"Seen as {role}, in order: {join_some(names, ITEMS_MAX, ', ')}.")
        if (shared_ms := _shared_ms(trace, run, role)) >= SHARED_MIN_MS:
            told.append(f"For {duration(shared_ms)}, several were seen as {role} at once.")
    told += [f"{label}: {join_some(list(names), ITEMS_MAX, ', ')}." for label, names in changed.items() if names]
    return " ".join(told)


def _shared_ms(trace: Trace, run: str, role: str) -> int:
    """Return for how long several allocations had a role, as in a split brain, until the run's last observation."""
    observations = [event for event in trace.kind("member", "operation") if event.text("run") == run]
    has_role: dict[str, bool] = {}
    total_ms = 0
    for event, following in pairwise(observations):
        if event.k == "member":
            has_role[event.text("allocation")] = role in member_roles(event)
        if sum(has_role.values()) > 1:
            total_ms += following.ms - event.ms
    return total_ms


def client_outcomes(trace: Trace, histories: Mapping[str, Verdict | None]) -> list[TimedSentence]:
    """Tell the outages of all clients, those of single clients that lasted longer, and the totals of each run."""
    narration = []
    for run, operations in trace.derive(client_operations).items():
        outages = measured_outages(trace, run, histories.get(run))
        for client, found in outages.items():
            # Outages under the same faults share a sentence. The client "" stands for all clients together.
            series: dict[tuple[Event, ...] | None, list[ClientOutage]] = {}
            for outage in found:
                if not client or not any(_covers(shared, outage) for shared in outages[""]):
                    faults = tuple(fault.began for fault in _faults_during(trace, outage))
                    series.setdefault(None if _predates_faults(trace, outage) else faults, []).append(outage)
            told = [_longest_outage(trace, group, client) for group in series.values()]
            narration += sorted(told, key=lambda sentence: -sentence.lasted_ms)[:OUTAGES_MAX]
        for function, outage in lasting_failures(trace, run).items():
            text = f"From here on, no {function} of any client succeeded, in {duration(outage.duration_ms)} of trying."
            narration.append(sentence_at(outage.began, text, [outage.began, outage.ended], rank=2))
        last = max((operation.ended for operation in operations), key=lambda event: event.hlc)
        narration.append(sentence_at(last, _totals(trace, run, histories.get(run)), [operations[0].sent, last], rank=2))
    return narration


def _longest_outage(trace: Trace, outages: Sequence[ClientOutage], client: str) -> TimedSentence:
    """Tell the longest of the outages under the same faults, and count them all."""
    told = _outage(trace, max(outages, key=lambda outage: outage.duration_ms), client)
    if len(outages) == 1:
        return told
    total = duration(sum(outage.duration_ms for outage in outages))
    text = f"{told.sentence.text} It was the longest of {len(outages)} such outages, {total} in total."
    return replace(told, sentence=replace(told.sentence, text=text))


def _covers(shared: ClientOutage, own: ClientOutage) -> bool:
    """Return whether an outage of all clients accounts for most of one client's outage."""
    overlap_ms = min(shared.ended.ms, own.ended.ms) - max(shared.began.ms, own.began.ms)
    return 3 * overlap_ms >= 2 * own.duration_ms


def _faults_during(trace: Trace, outage: ClientOutage) -> list[DescribedFault]:
    return [
        fault
        for fault in trace.derive(described_faults)
        if fault.began.ms <= outage.ended.ms and (fault.healed is None or fault.healed.ms >= outage.began.ms)
    ]


def _predates_faults(trace: Trace, outage: ClientOutage) -> bool:
    """Return whether writes failed from the first one on, before any fault. A read-only standby looks like this."""
    refused = outage.refused
    return refused is not None and all(refused.hlc < fault.began.hlc for fault in _faults_during(trace, outage))


def _whose(client: str) -> str:
    return f"in {client}" if client else "of any client"


def _outage(trace: Trace, outage: ClientOutage, client: str) -> TimedSentence:
    if _predates_faults(trace, outage):
        extent = f"succeeded in the first {_length(outage)}" if outage.resumed else "ever succeeded"
        text = f"No write {_whose(client)} {extent}. Writes already failed before any fault."
        return sentence_at(outage.began, text, [outage.began, outage.ended], rank=2)
    faults = _faults_during(trace, outage)
    text = f"Client outage: no write {_whose(client)} succeeded for {_length(outage)}."
    if outage.lost:
        text += f" The system acknowledged {pluralise(outage.lost, 'write')} that it then lost."
    names = join_some([fault.name for fault in faults], ITEMS_MAX)
    text += f" In effect: {names}." if faults else " No fault was in effect."
    text += meanwhile(recorded_stall(trace, outage.began.ms, outage.ended.ms))
    # A write that was in flight when the first fault began is told after that fault.
    at = max([outage.began, *(fault.began for fault in faults[:1])], key=lambda event: event.hlc)
    return sentence_at(at, text, [outage.began, outage.ended], rank=2, topic=client, lasted_ms=outage.duration_ms)


def _length(outage: ClientOutage) -> str:
    return f"{'' if outage.resumed else 'at least '}{duration(outage.duration_ms)}"


def _totals(trace: Trace, run: str, history: Verdict | None) -> str:
    operations = trace.derive(client_operations)[run]
    counts = Counter(operation.outcome for operation in operations)
    if operations[0].is_test_command:
        outcomes = f"{counts['ok']} succeeded, {counts['fail']} failed, and {counts['info']} did not finish"
        return f"The suite started {pluralise(len(operations), 'command')}: {outcomes}."
    lost = len(history.lost) if history else 0
    losses = f"{lost} {'was' if lost == 1 else 'were'} acknowledged but lost, " if lost else ""
    text = (
        f"The clients ran {pluralise(len(operations), 'operation')}: {counts['ok'] - lost} succeeded, {losses}"
        f"{counts['fail']} failed, and {counts['info']} had an unknown outcome."
    )
    measured = [operation for operation in measured_operations(trace, run, history)[""] if not operation.is_mismatch]
    if 0 < len(measured) < len(operations):
        succeeded = sum(operation.has_succeeded for operation in measured)
        mismatches = {operation.sent.text("f") for operation in operations if operation.is_mismatch}
        excluded = "acquire that found the lock taken" if "acquire" in mismatches else "cas that found another value"
        exception = f", not counting any {excluded}" if mismatches else ""
        text += f" Under load, {succeeded} of {len(measured)} succeeded{exception}."
    return text


def describe_lasting_failures(trace: Trace, run: str) -> str:
    """Name the functions that never worked again, each with how long it was tried. Return "" if there are none."""
    told = [f"{function} ({_length(outage)})" for function, outage in lasting_failures(trace, run).items()]
    return f"Never worked again: {join_some(told, ITEMS_MAX, ', ')}." if told else ""


def describe_clients(trace: Trace, run: str, history: Verdict | None) -> str:
    """Sum up the operations and outages of a run's clients. Return "" if it had none."""
    if run not in trace.derive(client_operations):
        return ""
    if trace.derive(client_operations)[run][0].is_test_command:
        return _totals(trace, run, history)
    longest: dict[str, ClientOutage] = {}
    never, late = [], []
    for client, found in measured_outages(trace, run, history).items():
        later = found
        if found and _predates_faults(trace, found[0]):
            first, *later = found
            if first.resumed:
                late.append(f"{_whose(client)} for {_length(first)}")
            else:
                never.append(_whose(client))
        if later:
            longest[client] = max(later, key=lambda outage: outage.duration_ms)
    # A client's own outage starts only with its first failed write, so it can measure less than the outage of all
    # clients, which that client had too. An outage without an end is a lower bound, and contradicts nothing.
    shared_ms = longest[""].duration_ms if "" in longest else 0
    told = [
        f"{_length(outage)} {f'in {client}' if client else 'for all clients'}"
        for client, outage in longest.items()
        if outage.duration_ms >= shared_ms or not outage.resumed
    ]
    parts = [f"No write ever succeeded {join_some(never, ITEMS_MAX, ' or ')}."] if never else []
    parts += [f"From the start, no write succeeded {join_some(late, ITEMS_MAX, ', ')}."] if late else []
    if told:
        parts.append(f"Longest {'other ' if parts else ''}write outage under load: {join_some(told, ITEMS_MAX, ', ')}.")
    if lasting := describe_lasting_failures(trace, run):
        parts.append(lasting)
    return f"{_totals(trace, run, history)} {' '.join(parts) or 'No client had an outage.'}"
