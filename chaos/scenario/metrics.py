"""Compute a scenario run's metrics (downtime, latency, lost writes, recovery) and coverage from its trace."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Sequence
from itertools import pairwise

from chaos.checkers.client_requests import lost_writes
from chaos.checkers.harness import full_cuts
from chaos.checkers.scheduler.shards import owner_changes
from chaos.history.client_operations import measured_operations
from chaos.history.jepsen import Verdict
from chaos.scenario.client_metrics import client_metrics
from chaos.scenario.recovery import Recovery, last_heal_ms, measure_recovery
from chaos.trace.attempts import (
    Attempt,
    attempts,
    gap_ms,
    has_moved,
    overlap_candidates,
    overlap_ms,
    placed_attempts,
    relocations,
)
from chaos.trace.clients.http_requests import http_requests
from chaos.trace.clients.load_jobs import belongs_to_run
from chaos.trace.clients.outages import outages_of
from chaos.trace.clients.writes import Write, load_note, measured_writes, percentile, write_results, writes
from chaos.trace.events import Event, Trace
from chaos.trace.faults import ROUNDING_S, fault_intervals
from chaos.trace.members import member_restarts
from chaos.trace.provisional import dropped_requests, is_provisional_ack, merge_decisions
from chaos.verdict.causes import leader_losses, leadership_trigger, node_trigger
from cluster.trace_codes import NoteCode


def _faults(trace: Trace, run: str) -> list[Event]:
    return [event for event in trace.kind("fault") if event.text("id").startswith(f"{run}-")]


def _requests(trace: Trace, run: str, phase: str, op: str = "submit") -> dict[str, Event]:
    """Return the first client-side event of this phase for each request, by request ID."""
    found: dict[str, Event] = {}
    for event in trace.kind("op"):
        by_client = event.text("id").startswith(f"{run}.") and not event.text("client").startswith("api-")
        if by_client and event.get("op") == op and event.get("ph") == phase:
            found.setdefault(event.text("id"), event)
    return found


def _note_ms(trace: Trace, run: str, code: NoteCode) -> int | None:
    note = load_note(trace, run, code)
    return None if note is None else note.ms


def sides(trace: Trace, run: str) -> dict[str, tuple[str, ...]]:
    """Return the replicas that the clients of each side used."""
    note = load_note(trace, run, NoteCode.LOAD_STARTED)
    return {} if note is None else {side: tuple(replicas) for side, replicas in note.mapping("sides").items()}


def _start_ms(trace: Trace, run: str) -> int | None:
    """The time of the first fault or, without faults, the start of the load."""
    faults = _faults(trace, run)
    return faults[0].ms if faults else _note_ms(trace, run, NoteCode.LOAD_STARTED)


def metrics(trace: Trace, run: str, history: Verdict | None = None) -> dict[str, int | None]:
    """The metrics of one scenario run. A metric with nothing to measure is None, never 0."""
    results = write_results(write for write in trace.derive(writes) if write.sent.text("id").startswith(f"{run}."))
    acks = [result for result in results.values() if result.get("ph") == "ok"]
    start = _start_ms(trace, run)
    provisional = [ack for ack in acks if is_provisional_ack(ack)]
    # A provisional write has no committed log index, so `dropped_requests` judges those instead.
    lost = [
        event
        for event in lost_writes(trace)
        if event.text("id").startswith(f"{run}.") and not is_provisional_ack(event)
    ]
    lost += dropped_requests(trace, provisional)
    return {
        **_write_metrics(trace, run, None),
        "leader_write_p50_ms": percentile_ms(_leader_write_latencies_s(trace, run), 50),
        **_percentiles("read", [ack.t - sent.t for sent, ack in _completed(trace, run, "read")]),
        **_percentiles("submit_to_running", _start_latencies_s(trace, run)),
        "recovery_ms": None if (recovered := recovery(trace, run)) is None else recovered.elapsed_ms,
        "elect_ms": _elect_ms(trace, start),
        "acked": len(acks),
        "acked_lost": len(lost) if acks and trace.voters else None,
        **_merge_metrics(trace, run, provisional),
        "placed_during_fault": _placed_during_fault(trace, run),
        "double_run_ms": double_run_ms(trace, run),
        **_replacement_metrics(trace, run),
        "elections": len(counted_elections(trace, run)) if start is not None and trace.voters else None,
        **_http_metrics(trace, run),
        **client_metrics(trace, run, history),
        **{
            f"{name}.{side}": value
            for side in sides(trace, run)
            for name, value in _write_metrics(trace, run, side).items()
        },
    }


def _merge_metrics(trace: Trace, run: str, provisional: Sequence[Event]) -> dict[str, int | None]:
    """Count the provisional acknowledgements, and the merges' decisions about the load's jobs."""
    decisions = [event.text("do") for event in trace.derive(merge_decisions) if belongs_to_run(event.text("job"), run)]
    counts = {
        "acked_provisional": len(provisional),
        "merge_conflicts": decisions.count("conflict") + decisions.count("rejected"),
        "merge_adopted": decisions.count("adopted"),
        "merge_evicted": decisions.count("evicted"),
    }
    return {name: count if provisional or decisions else None for name, count in counts.items()}


def percentile_ms(samples_s: Sequence[float], percent: int) -> int | None:
    """Return the nearest-rank percentile of durations in seconds, rounded up to milliseconds. None without samples."""
    found_s = percentile(samples_s, percent)
    return None if found_s is None else math.ceil(round(1000 * found_s, 2))


def _percentiles(name: str, samples_s: Sequence[float]) -> dict[str, int | None]:
    return {f"{name}_p{percent}_ms": percentile_ms(samples_s, percent) for percent in (50, 99)}


def _http_metrics(trace: Trace, run: str) -> dict[str, int | None]:
    requests = [request for request in trace.derive(http_requests) if request.run == run]
    return {
        "http_requests": len(requests) or None,
        "http_failed": sum(bool(request.error) for request in requests) if requests else None,
        **_percentiles("http", [request.latency_ms / 1000 for request in requests]),
    }


def _completed(trace: Trace, run: str, op: str = "submit") -> list[tuple[Event, Event]]:
    """Return the first invocation and the first acknowledgement of each acknowledged request."""
    sent = _requests(trace, run, "invoke", op)
    return [(sent[id], ack) for id, ack in _requests(trace, run, "ok", op).items() if id in sent]


def _write_metrics(trace: Trace, run: str, side: str | None) -> dict[str, int | None]:
    """Measure the writes of one side, or of all clients."""
    attempts = [write for write in measured_writes(trace, run) if side in (None, write.side)]
    first_attempts = [write for write in attempts if not write.is_retry]
    acks = [write.ended for write in first_attempts if write.ended and write.acknowledged]
    sent, provisional = len(first_attempts), sum(map(is_provisional_ack, acks))
    # Another side's replica may acknowledge a retry, but the latency counts for the side that sent the write.
    own = {write.sent for write in first_attempts}
    completed = [write for write in measured_writes(trace, run) if write.acknowledged and write.first in own]
    longest_ms = max((outage.duration_ms for outage in outages_of(trace, attempts)), default=0)
    return {
        "unavailable_ms": longest_ms if sent else None,
        "availability_pct": 100 * len(acks) // sent if sent else None,
        "committed_pct": 100 * (len(acks) - provisional) // sent if provisional else None,
        **_percentiles("write", [write.latency_ms / 1000 for write in completed]),
    }


def _leader_write_latencies_s(trace: Trace, run: str) -> list[float]:
    """Return the latencies of the writes that a replica both received and acknowledged as the leader."""
    roles: dict[str, list[Event]] = {}
    for event in trace.kind("role"):
        roles.setdefault(event.n, []).append(event)
    found = []
    for first, ack in _completed(trace, run):
        changes = roles.get(first.text("replica"), [])
        changes_before_send = bisect_right(changes, first.t, key=lambda change: change.t)
        changes_before_ack = bisect_right(changes, ack.t, key=lambda change: change.t)
        was_leader = changes_before_send > 0 and changes[changes_before_send - 1].get("role") == "leader"
        if was_leader and changes_before_ack == changes_before_send and not ack.get("retry"):
            found.append(ack.t - first.t)
    return found


def _start_latencies_s(trace: Trace, run: str) -> list[float]:
    """Return, for each allocation that started, the time since the request that created its job was first sent."""
    sent = _requests(trace, run, "invoke")
    created = {
        event.text("job"): sent[event.text("request_id")]
        for event in trace.kind("job")
        if event.get("outcome") == "created" and event.text("request_id") in sent
    }
    return [
        found[0].started.t - created[job].t
        for allocation, found in attempts(trace).items()
        if (job := allocation.rpartition(".")[0]) in created
    ]


def recovery(trace: Trace, run: str) -> Recovery | None:
    """Measure the recovery after the run's last heal. None if the run healed nothing."""
    healed_ms = last_heal_ms(trace, run)
    start_ms, end_ms = _note_ms(trace, run, NoteCode.LOAD_STARTED), _note_ms(trace, run, NoteCode.LOAD_STOPPED)
    if healed_ms is None or start_ms is None or end_ms is None:
        return None
    attempts = [write for write in measured_writes(trace, run) if not (write.ended and is_provisional_ack(write.ended))]
    by_replica = {
        replica: _writable_ms(trace, [write for write in attempts if write.replica == replica], healed_ms)
        for replicas in sides(trace, run).values()
        for replica in replicas
    }
    return measure_recovery(trace, healed_ms, (start_ms, end_ms), by_replica, lambda name: belongs_to_run(name, run))


def _writable_ms(trace: Trace, attempts: Sequence[Write], healed_ms: int) -> int | None:
    """Return when a client's outage ended after a heal, or None if no later write was acknowledged."""
    acks_ms = [write.ended.ms for write in attempts if write.ended and write.acknowledged]
    resumed_ms = min((at_ms for at_ms in acks_ms if at_ms >= healed_ms), default=None)
    if resumed_ms is None:
        return None
    outage_ends_ms = [outage.until_ms for outage in outages_of(trace, attempts) if outage.until_ms <= resumed_ms]
    return max([healed_ms, *outage_ends_ms])


def _replacement_metrics(trace: Trace, run: str) -> dict[str, int | None]:
    """Measure how soon replacements started, and their gap or overlap with the attempts they replaced."""
    replaced = replacements(trace, run)
    triggers = [(node_trigger(trace, older.node, newer.started), newer) for older, newer in replaced]
    # `overlap_ms` is a safety budget, so it and the gap also cover the second copies that did not take over.
    relocated = _relocations(trace, run)
    gaps = [gap for older, newer in relocated if (gap := gap_ms(older, newer)) is not None]
    return {
        "replaced": len(replaced),
        "replaced_ms": max((newer.start_ms - trigger.ms for trigger, newer in triggers if trigger), default=None),
        "overlap_ms": sum(overlap_ms(older, newer) for older, newer in relocated) if relocated else None,
        "gap_ms": min(gaps, default=None),
    }


def _elections(trace: Trace) -> list[Event]:
    """Return the first `leader` event of every term."""
    terms: dict[int, Event] = {}
    for event in trace.kind("role"):
        if event.get("role") == "leader":
            terms.setdefault(event.number("term"), event)
    return sorted(terms.values(), key=lambda event: event.hlc)


def counted_elections(trace: Trace, run: str) -> list[Event]:
    """Return the `leader` events that the metric ``elections`` counts."""
    start_ms = _start_ms(trace, run)
    return [event for event in _elections(trace) if start_ms is not None and event.ms >= start_ms]


def _elect_ms(trace: Trace, start_ms: int | None) -> int | None:
    """The longest time from a fault that ended a leadership until the next leader was elected."""
    waits_ms: dict[Event, int] = {}
    for loss in trace.derive(leader_losses):
        trigger = leadership_trigger(trace, loss)
        if trigger and loss.successor and start_ms is not None and trigger.ms >= start_ms:
            waits_ms.setdefault(trigger, loss.successor.ms - trigger.ms)
    return max(waits_ms.values(), default=None)


def double_run_ms(trace: Trace, run: str) -> int | None:
    """Total time in which an allocation of the load ran twice, even if its job allows that. None if none ran."""
    if not any(belongs_to_run(allocation, run) for allocation in attempts(trace)):
        return None
    return sum(
        overlap_ms(older, newer) for older, newer in overlap_candidates(trace) if belongs_to_run(older.allocation, run)
    )


def replacements(trace: Trace, run: str) -> list[tuple[Attempt, Attempt]]:
    """Return (replaced attempt, replacement) for the load's allocations that changed node after the first fault.

    A second copy that never took over, such as one that a merge evicted, is not a replacement.
    """
    return [(older, newer) for older, newer in _relocations(trace, run) if has_moved(older, newer)]


def _relocations(trace: Trace, run: str) -> list[tuple[Attempt, Attempt]]:
    """Return (older attempt, newer one) for the load's allocations that started on another node after a fault."""
    start = _start_ms(trace, run)
    return [
        (older, newer)
        for older, newer in trace.derive(relocations)
        if belongs_to_run(older.allocation, run) and start is not None and newer.start_ms >= start
    ]


def _during_fault(trace: Trace, run: str, spans: list[tuple[Event, Event]]) -> int:
    """Count the spans that begin and end while one fault of the run is fully in effect."""
    own = {event.ref for event in _faults(trace, run)}
    faults = [interval for interval in trace.derive(fault_intervals) if interval.fault.ref in own]
    return sum(any(fault.lasts_through(begin.t - ROUNDING_S, end.t) for fault in faults) for begin, end in spans)


def _placed_during_fault(trace: Trace, run: str) -> int:
    """Count the load's allocations that were both placed and started during a fault."""
    own = [(bind, start) for bind, start in placed_attempts(trace) if belongs_to_run(bind.text("allocation"), run)]
    return _during_fault(trace, run, [(bind, start) for bind, start in own if start is not None])


def _leader_changed(trace: Trace, start_ms: int) -> bool:
    """Whether a different replica became the leader; a re-election is no change."""
    return any(new.ms >= start_ms and new.n != old.n for old, new in pairwise(_elections(trace)))


def _shard_moved(trace: Trace, run: str) -> bool:
    """Whether a replica lost its shard during a fault."""
    losses = [(change.event, change.event) for change in owner_changes(trace) if change.removed]
    return _during_fault(trace, run, losses) > 0


def sometimes(trace: Trace, run: str) -> dict[str, bool]:
    """Return which coverage points the run reached. A run that misses the expected ones proves little."""
    faults = _faults(trace, run)
    start, start_hlc = (faults[0].ms, faults[0].hlc) if faults else (None, None)
    load_ms = _note_ms(trace, run, NoteCode.LOAD_STARTED) or 0
    return {
        "leader-changed": start is not None and _leader_changed(trace, start),
        "write-during-fault": _during_fault(trace, run, _completed(trace, run)) > 0,
        "placed-during-fault": _placed_during_fault(trace, run) > 0,
        "unknown-outcome": bool(_requests(trace, run, "info")),
        "replaced": bool(replacements(trace, run)),
        "shard-moved": _shard_moved(trace, run),
        "message-relayed": any(event.has("via") and event.ms >= load_ms for event in trace.kind("recv")),
        "link-cut": any(
            cut.heal is not None and not cut.is_incomplete
            for cut in full_cuts(trace)
            if start is not None and cut.fault.ms >= start
        ),
        "process-restarted": any(
            incarnation.next_hlc is not None and start_hlc is not None and incarnation.killed_hlc >= start_hlc
            for incarnation in trace.incarnations.values()
            if incarnation.killed_hlc
        ),
    }


def system_sometimes(trace: Trace, run: str) -> dict[str, bool]:
    """Return which coverage points the members and clients of a run's system reached."""
    own = _faults(trace, run)
    faults = [fault for fault in trace.derive(fault_intervals) if fault.fault in own and not fault.is_incomplete]
    changes = [event for event in trace.kind("member") if event.text("run") == run and own and event.hlc > own[0].hlc]
    operations = measured_operations(trace, run).get("", [])
    acknowledged = [(write.sent, write.ended) for write in operations if write.is_write and write.outcome == "ok"]
    return {
        "role-changed": any(event.has("gained") for event in changes),
        "write-during-fault": _during_fault(trace, run, acknowledged) > 0,
        "unknown-outcome": any(operation.outcome == "info" for operation in operations),
        "link-cut": any(fault.link_effect.cut and fault.workload_links and fault.heal for fault in faults),
        "process-restarted": any(event in trace.derive(member_restarts) for event in changes),
    }
