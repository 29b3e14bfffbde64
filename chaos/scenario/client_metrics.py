"""Measure the availability and recovery that the clients of a system saw. A write that was lost is no success."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from chaos.history.client_operations import (
    ClientOperation,
    by_client,
    judged_operations,
    measured_operations,
    measured_outages,
)
from chaos.history.jepsen import Verdict
from chaos.scenario.recovery import Recovery, last_heal_ms
from chaos.scenario.results import RunResult
from chaos.trace.clients.writes import load_note
from chaos.trace.events import Trace
from chaos.verdict.claims import RECOVERED
from cluster.trace_codes import NoteCode

CLIENT_RECOVERY: Final = "client_recovery_ms"
STANDBY_FAILURES_MIN: Final = 3
"""A member whose history ends with this many failed writes has stopped serving. Fewer may be ordinary aborts."""


def client_metrics(trace: Trace, run: str, history: Verdict | None) -> dict[str, int | None]:
    """Return the metrics of all clients together, and of each member's as ``METRIC.MEMBER``."""
    measured: dict[str, int | None] = {}
    outages = measured_outages(trace, run, history)
    for client, operations in measured_operations(trace, run, history).items():
        suffix = f".{client}" if client else ""
        counted = [operation for operation in operations if not operation.is_mismatch]
        succeeded = sum(operation.has_succeeded for operation in counted)
        longest_ms = max((outage.duration_ms for outage in outages[client]), default=0)
        has_writes = any(operation.is_write for operation in counted)
        measured[f"client_availability_pct{suffix}"] = 100 * succeeded // len(counted) if counted else None
        measured[f"client_unavailable_ms{suffix}"] = longest_ms if has_writes else None
        if history is not None and history.lost:
            measured[f"client_writes_lost{suffix}"] = sum(operation.is_lost for operation in counted)
    recoveries = client_recoveries(trace, run, history)
    return measured | {name: recovery.elapsed_ms for name, recovery in recoveries.items()}


def client_recoveries(trace: Trace, run: str, history: Verdict | None) -> dict[str, Recovery]:
    """Measure how soon after the last heal each member, and the slowest, accepted a write. The keys are metrics."""
    healed_ms, stopped = last_heal_ms(trace, run), load_note(trace, run, NoteCode.LOAD_STOPPED)
    under_load = measured_operations(trace, run)
    if healed_ms is None or stopped is None or not under_load:
        return {}
    observed_ms = max(0, stopped.ms - healed_ms)
    unrecovered = Recovery(None, ("no write had succeeded",), observed_ms)
    recoveries = dict.fromkeys(filter(None, under_load), unrecovered)
    periods_ms = {}
    # The probes after the load count too. Otherwise the slowest members would look like standbys.
    for member, operations in by_client(judged_operations(trace, run, history)).items():
        writes = [write for write in operations if write.is_write and write.ended.ms >= healed_ms]
        served = list(filter(_was_served, writes))
        if not served or not any(operation.is_write for operation in under_load.get(member, ())):
            continue
        first = min(served, key=lambda write: write.ended.hlc)
        # Probes wait until the whole system is ready, so their time is only an upper bound.
        missing = (f"no write had succeeded in {member}",) if first.sent.hlc >= stopped.hlc else ()
        recoveries[member] = Recovery(first.ended.ms - healed_ms, missing, observed_ms, member)
        periods_ms[member] = first.ended.ms, _serving_until_ms(writes, served[-1])
    overall = recoveries[_slowest(periods_ms)] if periods_ms else unrecovered
    return {CLIENT_RECOVERY: overall} | {f"{CLIENT_RECOVERY}.{member}": own for member, own in recoveries.items()}


def with_recovery(result: RunResult, overall: Recovery | None) -> RunResult:
    """Name the slowest member if `recovered` held. Otherwise remove the recovery times: one write is no recovery."""
    if overall is None:
        return result
    if any(claim.name == RECOVERED and claim.status == "held" for claim in result.claims):
        return replace(result, slowest_member=overall.member)
    # A budget for one member asks about that member, whatever became of the others.
    unasked = [name for name in result.metrics if name.startswith(CLIENT_RECOVERY) and name not in result.budget]
    metrics = result.metrics | dict.fromkeys([CLIENT_RECOVERY, *unasked])
    claims = list(result.claims)
    for position, claim in enumerate(claims):
        if claim.name == CLIENT_RECOVERY and claim.status == "held":
            summary = f"{CLIENT_RECOVERY} has no value, because {RECOVERED} did not hold"
            claims[position] = replace(claim, status="undecided", summary=summary)
    return replace(result, metrics=metrics).with_claims(claims)


def _was_served(write: ClientOperation) -> bool:
    # How long another client keeps a lock is the scenario's choice.
    return write.has_succeeded or bool(write.ended.get("contended"))


def _serving_until_ms(writes: Sequence[ClientOperation], last_served: ClientOperation) -> float:
    failures = sum(write.sent.hlc > last_served.sent.hlc and not write.is_mismatch for write in writes)
    return last_served.ended.ms if failures >= STANDBY_FAILURES_MIN else math.inf


def _slowest(periods_ms: Mapping[str, tuple[float, float]]) -> str:
    """Return the member whose first write brought the number of serving members to its maximum.

    The member with the latest first write would be wrong after a failback, in which it only takes another's place.
    """

    def serving_with(member: str) -> int:
        return sum(since_ms <= periods_ms[member][0] <= until_ms for since_ms, until_ms in periods_ms.values())

    return max(sorted(periods_ms, key=lambda member: periods_ms[member]), key=serving_with)
