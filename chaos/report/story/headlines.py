"""Summarise a run in a line each for faults, leadership, availability, latency, workloads and safety."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import pairwise

from msgspec import Struct

from chaos.checkers import Finding
from chaos.checkers.runner import check_trace
from chaos.faults.descriptions import TOGETHER_MS, described_faults
from chaos.history.jepsen import Verdict
from chaos.report.story.availability import outage_causes, partial_outages, side_name, split_by_faults, stall_during
from chaos.report.story.faults import combined_cut
from chaos.report.story.provisional import durable_kind, provisional_summary
from chaos.report.story.shards import shard_summary
from chaos.report.story.system import NEVER_STARTED, describe_clients, describe_roles, is_only_host
from chaos.report.story.users import describe_requests
from chaos.report.story.violation import describe_violation
from chaos.report.story.workloads import disruption, workload_summary
from chaos.trace.clients.http_requests import http_requests
from chaos.trace.clients.outages import Outage, outages
from chaos.trace.clients.writes import Write, load_note, measured_writes, percentile_ms
from chaos.trace.clock import never_started
from chaos.trace.events import Trace
from chaos.trace.members import system_run
from chaos.trace.observed import BRIEF_MS, notable_faults, observed_faults
from chaos.trace.sentence import duration, elapsed, join_names, join_some, pluralise
from chaos.verdict.causes import LeaderLoss, leader_losses, leaders, stall_before, timeout_growths
from chaos.verdict.stalls import meanwhile
from cluster.trace_codes import NoteCode

ITEMS_MAX = 3
FAULT_NAMES_MAX = 12
LEADERS_MAX = 5
LINGERING_MIN_MS = 1000
HOST = "Skerry"
"""The label of the line about the cluster that hosted a system."""


class Headline(Struct, frozen=True):
    """One line of the summary, such as ``Headline("Latency", "The median write took 2 ms.")``."""

    label: str
    text: str


def headlines(
    trace: Trace,
    findings: Sequence[Finding] | None = None,
    *,
    since_s: float = 0,
    run: str = "",
    history: Verdict | None = None,
    follows_verdict: bool = False,
) -> list[Headline]:
    """Return the lines. There is also one about the users of a service if the run had HTTP load.

    A run with a system gets lines about its allocations and clients, and those about Skerry only if they have news.
    A run that never started gets no line that could be read as a result.

    Args:
        trace: The trace.
        findings: The checkers' results, to avoid checking the trace again.
        since_s: Ignore what happened before this Unix time, such as earlier runs on the same cluster.
        run: Measure only the load of this run.
        history: The verdict on the run's clients.
        follows_verdict: The reader has just seen the violated claims, so leave out what only repeats them.
    """
    sent = measured_writes(trace, run, since_s)
    requests = [
        request for request in trace.derive(http_requests) if request.event.t >= since_s and run in ("", request.run)
    ]
    findings = trace.derive(check_trace).invariants if findings is None else findings
    safety = _safety(findings, names_only=follows_verdict)
    is_violated = any(finding.ok is False for finding in findings)
    if never_started(trace, run):
        # An invariant that held on an idle cluster says nothing about the experiment, but a violation is still news.
        lines = {"Run": NEVER_STARTED, "Faults": _faults(trace, since_s), "Allocations": describe_roles(trace, run)}
        lines[HOST] = " ".join(filter(None, (disruption(trace, since_s), safety if is_violated else "")))
        return [Headline(label, text) for label, text in lines.items() if text]
    is_durable = any(finding.ok for finding in findings if finding.name == "no-acknowledged-placement-lost")
    lines = {
        "Run": _early_end(trace, run or system_run(trace, run)),
        "Faults": _faults(trace, since_s),
        "Observed": _observed(trace, since_s),
        "Users": describe_requests(requests) if requests else "",
    }
    own = {
        "Leadership": _leadership(trace, since_s),
        "Shards": shard_summary(trace, since_s),
        "Availability": _availability(trace, sent, since_s),
        "Latency": _latency(trace, sent, since_s),
        "Workloads": workload_summary(trace, since_s),
        "Safety": f"{safety} No {durable_kind(trace)} write was lost." if is_durable else safety,
    }
    if system := system_run(trace, run):
        lines |= {"Allocations": describe_roles(trace, system), "Clients": describe_clients(trace, system, history)}
        lines = {"Violation": describe_violation(trace, system, history)} | lines
    if system and not any(write.run for write in sent):
        has_news = any(loss.ended.t >= since_s for loss in trace.derive(leader_losses))
        has_news = has_news and not is_only_host(trace, run, findings)
        # Readers would take a sentence about Skerry's writes for one about those of their own clients.
        # Below the system's failure, "none was violated" would read as a contradiction.
        host_safety = safety if is_violated or not follows_verdict else ""
        parts = (own["Leadership"] if has_news else "", disruption(trace, since_s), host_safety)
        own = {HOST: " ".join(filter(None, parts))}
    return [Headline(label, text) for label, text in (lines | own).items() if text]


def _early_end(trace: Trace, run: str) -> str:
    started, ended = load_note(trace, run, NoteCode.LOAD_STARTED), load_note(trace, run, NoteCode.CUT_SHORT)
    return f"After {elapsed(started, ended)}, {ended.text('text')}." if started and ended else ""


def _faults(trace: Trace, since_s: float) -> str:
    found = [fault for fault in trace.derive(described_faults) if fault.healed is None or fault.healed.t >= since_s]
    told = [f"{fault.text} ({elapsed(fault.began, fault.healed) if fault.healed else 'not healed'})" for fault in found]
    if not found:
        is_noted = any(note.has("fault") and note.t >= since_s for note in trace.kind("note"))
        return "A client injected faults, but its trace is missing." if is_noted else "No fault was injected."
    text = f"{'. '.join(told)}."
    moments = 1 + sum(later.began.ms - earlier.began.ms > TOGETHER_MS for earlier, later in pairwise(found))
    is_shortened = moments > ITEMS_MAX or len(found) > 2 * ITEMS_MAX
    if is_shortened:  # any of them may be the decisive one, so shorten them all
        counts = Counter(fault.name for fault in found)
        names = [name if count == 1 else f"{name} ({count} times)" for name, count in counts.items()]
        if len(names) > FAULT_NAMES_MAX:
            kinds = Counter(fault.intervals[0].kind for fault in found)
            names = [pluralise(count, f"{kind} fault") for kind, count in kinds.items()]
        text = f"{len(found)} faults: {'; '.join(names)}."
    # Overlapping faults can give the network a shape that none of them describes alone.
    for cut in combined_cut(trace, since_s):
        text += f" {'Their longest overlap' if is_shortened else 'Together'}: {cut.sentence.text}"
    return text


def _observed(trace: Trace, since_s: float) -> str:
    """Summarise the faults that only their processes recorded. Return "" if there are only brief ones, or none."""
    found = [
        fault for fault in trace.derive(observed_faults) if fault.interval.until_s >= since_s and not fault.is_brief
    ]
    if len(found) <= ITEMS_MAX:
        text = "; ".join(fault.text for fault in found)
        return text and f"{text[0].upper() if text.startswith('the ') else text[0]}{text[1:]}."
    counts = Counter(fault.name for fault in found)
    names = [name if count == 1 else f"{name} ({count} times)" for name, count in counts.items()]
    return f"{len(found)} faults: {join_some(names, FAULT_NAMES_MAX)}."


def _leadership(trace: Trace, since_s: float) -> str:
    if not (elected := trace.derive(leaders)):
        return "No leader was elected."
    losses = [loss for loss in trace.derive(leader_losses) if loss.ended.t >= since_s]
    if not losses:
        return f"{elected[-1].n} led throughout (term {elected[-1].number('term')})."
    chain = [losses[0].elected, *(loss.successor for loss in losses)]
    names = [f"{event.n} (term {event.number('term')})" if event else "no leader" for event in chain]
    succession = ", then ".join(names[:LEADERS_MAX]) + _more(len(names) - LEADERS_MAX)
    lingering_ms, deposed = max((_lingering_ms(trace, loss), loss.elected.n) for loss in losses)
    if lingering_ms >= LINGERING_MIN_MS:
        succession += f". {deposed} stepped down only {duration(lingering_ms)} after its successor was elected"
    causes = [loss.cause.text for loss in losses if loss.cause]
    if not causes:
        stall = next(filter(None, (stall_before(trace, loss) for loss in losses)), "")
        return f"{succession}. No fault explains it, but {stall}." if stall else f"{succession}. Cause: unknown."
    label = "Cause" if len(causes) == len(losses) else f"Cause, known for {len(causes)} of {len(losses)} changes"
    return f"{succession}. {label}: {join_some(list(dict.fromkeys(causes)), 2)}."


def _lingering_ms(trace: Trace, loss: LeaderLoss) -> int:
    """Return how long after its successor's election a leader stepped down, or 0 if it never did."""
    led = loss.elected
    own = (event for event in trace.kind("role") if (event.n, event.inc) == (led.n, led.inc) and event.hlc > led.hlc)
    step_down = next((event for event in own if event.get("role") != "leader"), None)
    return step_down.ms - loss.successor.ms if step_down and loss.successor else 0


def _more(count: int) -> str:
    return f", and {count} more" if count > 0 else ""


def _availability(trace: Trace, sent: Sequence[Write], since_s: float) -> str:
    if not sent:
        return "No writes were sent, so availability is unknown."
    runs = {write.run for write in sent}

    def is_measured(outage: Outage) -> bool:
        return outage.ended.t >= since_s and outage.run in runs

    found = list(filter(is_measured, trace.derive(outages)))
    text = "No outage of the whole cluster."
    if found:
        longest = max(found, key=lambda outage: outage.duration_ms)
        total = f"{len(found)} outages, {duration(sum(outage.duration_ms for outage in found))} in total. The longest"
        causes = join_some([cause.text for cause in outage_causes(trace, longest)], ITEMS_MAX)
        text = f"{total if len(found) > 1 else 'One outage, which'} lasted {duration(longest.duration_ms)}"
        stall = stall_during(trace, longest)
        text += f": {causes}." if causes else "." if stall else "; its cause is unknown."
        text += meanwhile(stall)
        text += "" if found[-1].resumed else " Writes had not resumed when the last one was sent."
    if _has_fault_without_writes(trace, sent, since_s):
        text = f"{text if found else 'No write met an outage.'} During some faults, no write was sent."
    sides: dict[str, int] = {}
    for partial in filter(is_measured, trace.derive(partial_outages)):
        sides[partial.side] = sides.get(partial.side, 0) + partial.duration_ms
    if sides:
        told = [f"{side_name(trace, side)} for {duration(ms)}" for side, ms in sorted(sides.items())]
        text += f" Unable to write: {join_some(told, ITEMS_MAX, ', ')}."
    return f"{text} {provisional_summary(trace, since_s)}".rstrip()


def _has_fault_without_writes(trace: Trace, sent: Sequence[Write], since_s: float) -> bool:
    """Return whether a fault may have caused an outage that nothing measured."""
    return any(
        not any(fault.overlaps(write.sent.t, (write.ended or write.sent).t) for write in sent)
        for fault in notable_faults(trace)
        if fault.until_s - max(fault.since_s, since_s) > BRIEF_MS / 1000
    )


def _latency(trace: Trace, sent: Sequence[Write], since_s: float) -> str:
    groups = split_by_faults(trace, sent)
    told = [
        f"{duration(percentile_ms(group, 50) or 0)} (p99 {duration(percentile_ms(group, 99) or 0)}) {when} faults"
        for group, when in zip(groups, ("without", "during"), strict=True)
        if group
    ]
    text = f"The median acknowledged write took {join_names(told)}." if told else "No write was acknowledged."
    if growths := [growth for growth in trace.derive(timeout_growths) if growth.peak.t >= since_s]:
        peak_ms = max(growth.peak.number("timeout_ms") for growth in growths)
        text += f" The election timeout grew from {growths[0].base_ms} ms to {peak_ms} ms."
    return text


def _safety(findings: Sequence[Finding], *, names_only: bool) -> str:
    held = [finding.name for finding in findings if finding.ok]
    if violated := [finding for finding in findings if finding.ok is False]:
        if names_only:
            return f"Violated {join_names([finding.name for finding in violated])}."
        others = f" Also violated: {join_names([finding.name for finding in violated[1:]])}." if violated[1:] else ""
        return f"Violated {violated[0].name}: {violated[0].detail}.{others}"
    if not held:
        return "No invariant could be checked."
    text = f"{pluralise(len(held), 'invariant')} held, and none was violated"
    text += f"; {len(findings) - len(held)} could not be checked." if len(held) < len(findings) else "."
    return text
