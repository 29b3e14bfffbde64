"""The claims that follow from a run's trace: its budgets, and Skerry's own invariants."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from chaos.checkers.runner import CheckResult
from chaos.scenario.metrics import counted_elections
from chaos.scenario.recovery import Recovery
from chaos.scenario.schema import MINIMUMS, PER_ALLOCATION
from chaos.trace.clients.writes import load_note
from chaos.trace.events import Trace
from chaos.verdict.causes import election_timeout_ms, is_observed, leader_losses
from chaos.verdict.claims import STATUS_OF, Claim, Kind
from chaos.verdict.stalls import OVERLOAD_SHARE, StallMeter, describe_stall
from cluster.trace_codes import NoteCode

SAFETY_BUDGETS: Final = ("acked_lost", "double_run_ms", "overlap_ms")
TIMED_INVARIANTS: Final = (
    "active-deadline",
    "cut-off-leader-steps-down",
    "full-leader-hands-over",
    "no-orphan",
    "restarted-by-node",
    "surplus-copy-stops",
)
"""The checkers that require something to happen within a time limit."""
INVARIANTS: Final = "skerry-invariants"


def budget_claim(
    name: str, limit: int, value: int | None, recovery: Recovery | None, stalls: StallMeter, load_s: tuple[float, float]
) -> Claim:
    """Compare a metric with its budget.

    Args:
        value: The metric, or None if there was nothing to measure.
        recovery: For a time to recovery, how far the recovery got.
        load_s: When the load began and ended, on the clock of `stalls`.
    """
    metric, _, scope = name.partition(".")
    kind: Kind = "safety" if metric in SAFETY_BUDGETS else "liveness"
    if recovery is not None and recovery.missing and (value is None or value > limit):
        value = recovery.observed_ms
        summary = f"{name}: {value} ms after the last heal, {' and '.join(recovery.missing)}"
        if value <= limit:
            return Claim(name, kind, "undecided", f"{summary}; the scenario ended before the budget of {limit} did")
        summary += f"; its budget is {limit}"
    elif value is None:
        return Claim(name, kind, "undecided", f"{name} has a budget, but the run produced nothing to measure")
    elif metric in MINIMUMS:
        if value >= limit:
            return Claim(name, kind, "held", f"{value}, with a minimum of {limit}")
        summary = f"{name} is {value}, under its minimum of {limit}"
    elif value <= limit:
        return Claim(name, kind, "held", f"{value}, with a budget of {limit}")
    else:
        summary = f"{name} is {value}, over its budget of {limit}"
    claim = Claim(name, kind, "violated", summary, member=scope if metric in PER_ALLOCATION else "")
    return claim if kind == "safety" else claim.excused(_explaining_stall(metric, limit, value, stalls, load_s))


def _explaining_stall(metric: str, limit: int, value: int, stalls: StallMeter, load_s: tuple[float, float]) -> str:
    """Describe a stall that is large enough to explain a missed budget, or return ""."""
    period_s, stall_s = load_s[1] - load_s[0], stalls.between(*load_s)
    if metric in MINIMUMS:
        # Operations fail only if they are slowed down as far as their timeout.
        return stalls.describe_if_severe(*load_s) if stall_s >= period_s * (limit - value) / 100 else ""
    if not metric.endswith("_ms"):
        return stalls.describe_if_severe(*load_s)
    if not metric.endswith("_p50_ms"):  # one bad moment can cause an outage or a P99, but cannot move a median
        period_s = value / 1000
        stall_s = stalls.worst(period_s, *load_s)
    # An overloaded cluster is not just slower in proportion: it can be unavailable for as long as the overload lasts.
    excess_share = min((value - limit) / value, OVERLOAD_SHARE)
    return describe_stall(stall_s, period_s) if stall_s > period_s * excess_share else ""


def stall_behind_elections(trace: Trace, run: str, limit: int, stalls: StallMeter, load_began_s: float) -> str:
    """Describe the stall if stalls explain every election over the budget `limit`, or return "".

    An election timeout is far shorter than a severe stall, and a busy machine has many stalls that short. So a stall
    counts only if it cost a whole timeout, within the two timeouts before a loss of leadership with no other cause.

    Args:
        load_began_s: When the load began, on the clock of `stalls`.
    """
    started = load_note(trace, run, NoteCode.LOAD_STARTED)
    if started is None:
        return ""
    elections = counted_elections(trace, run)
    excuses = []
    for loss in trace.derive(leader_losses):
        # A stall of the whole machine also shows as a freeze of the leader.
        if loss.successor not in elections or (loss.cause is not None and not is_observed(trace, loss.cause)):
            continue
        timeout_s = election_timeout_ms(trace, loss.ended.n, loss.ended) / 1000
        ended_s = load_began_s + (loss.ended.t - started.t)
        stall_s = stalls.between(ended_s - 2 * timeout_s, ended_s)
        if stall_s >= timeout_s > 0:
            excuses.append(f"{describe_stall(stall_s, 2 * timeout_s)} before {loss.elected.n} lost its leadership")
    return excuses[0] if excuses and len(elections) - len(excuses) <= limit else ""


def invariant_claims(checked: CheckResult, required: Collection[str] = (), stall: str = "") -> list[Claim]:
    """Return a claim for each invariant that is violated, or required but unchecked, and one for those that held."""
    claims = []
    for finding in checked.invariants:
        if finding.ok is False or (finding.ok is None and finding.name in required):
            kind: Kind = "liveness" if finding.name in TIMED_INVARIANTS else "safety"
            claim = Claim(finding.name, kind, STATUS_OF[finding.ok], finding.detail, finding.refs)
            claims.append(claim.excused(stall if kind == "liveness" else ""))
    if not checked.violated:
        held = sum(finding.ok is True for finding in checked.invariants)
        claims.append(Claim(INVARIANTS, "safety", "held", f"{held} of Skerry's own invariants were checked"))
    return claims
