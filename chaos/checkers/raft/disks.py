"""The checker for leaders whose disk is full."""

from __future__ import annotations

from chaos.checkers.base import Finding, Verdict
from chaos.trace.events import Event, Trace
from chaos.trace.faults import fault_intervals
from chaos.trace.raft_state import ConfigurationTracker
from cluster.faults.effects import NodeEffect

HAND_OVER_S = 4.0
"""Time for several attempts. A successor may also need this long to recover from an earlier fault."""
_FULLNESS = {"ok": 0, "low": 1, "none": 2}


def full_leader_hands_over(trace: Trace) -> Finding:
    """Check that a leader with a full disk soon hands over to a voter with more room, unless other faults interfere."""
    verdict = Verdict("full-leader-hands-over")
    others = [other for other in trace.derive(fault_intervals) if other.node_effect != NodeEffect(disk_full=True)]
    for leader, since, until_s in _misplaced_leaderships(trace):
        due_s = since.t + HAND_OVER_S
        if any(other.overlaps(since.t - HAND_OVER_S, due_s) for other in others):
            verdict.unknown("another fault may have delayed the transfer")
            continue
        verdict.checked += 1
        if until_s > due_s:
            text = f"{leader.n} still led with a full disk {until_s - since.t:.1f} s after a voter had more room"
            verdict.violated(text, leader, since)
    return verdict.finding("no leader had a fuller disk than another voter")


def _misplaced_leaderships(trace: Trace) -> list[tuple[Event, Event, float]]:
    """Return (election, first event, end) of each period in which a voter had more room than the leader."""
    configs, fullness = ConfigurationTracker(), dict[str, int]()
    leader: Event | None = None
    since: Event | None = None
    periods = []
    for event in trace.kind("store", "note", "role"):
        before = leader
        if event.k == "note":
            configs.note(event)
            if event.has("space"):
                fullness[event.n] = _FULLNESS.get(event.text("space"), 0)
        elif event.k == "role" and event.get("role") == "leader":
            leader = event
        elif leader is not None and event.n == leader.n:
            leader = None
        if event.k == "store":
            fullness[event.n] = 0
        config = None if leader is None else configs.of(leader)
        voters = () if config is None else config.all_voters
        misplaced = leader is not None and any(fullness.get(v, 0) < fullness.get(leader.n, 0) for v in voters)
        if before is not None and since is not None and (leader is not before or not misplaced):
            periods.append((before, since, event.t))
            since = None
        if misplaced and since is None:
            since = event
    if leader is not None and since is not None:
        periods.append((leader, since, max(event.t for event in trace.events if event.n == leader.n)))
    return periods
