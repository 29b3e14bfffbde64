"""The checker for leaders whose disk is full."""

from __future__ import annotations

from chaos.checkers.base import Finding, Verdict
from chaos.trace.events import Event, Trace
from chaos.trace.faults import known_faults
from chaos.trace.raft_state import ConfigurationTracker
from cluster.faults.effects import NodeEffect

HAND_OVER_S = 4.0
"""Time for several attempts. A successor may also need this long to recover from an earlier fault."""
_FULLNESS = {"ok": 0, "low": 1, "none": 2}


def full_leader_hands_over(trace: Trace) -> Finding:
    """Check that a leader with a full disk soon hands over to a voter with more room, unless other faults interfere."""
    verdict = Verdict("full-leader-hands-over")
    others = [fault for fault in trace.derive(known_faults) if fault.node_effect != NodeEffect(disk_full=True)]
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
    """Return (election, first event, end time) of each period in which a voter had more disk space than the leader.

    A period ends when the leader changes, or when no voter has more room any longer. A leader whose voters are all as
    full as itself is not misplaced, because a transfer would not help.
    """
    configs = ConfigurationTracker()
    fullness: dict[str, int] = {}  # by replica, the level that it last reported
    leader: Event | None = None  # the election of the current leader
    since: Event | None = None  # the start of the open period
    periods = []
    for event in trace.kind("store", "note", "role"):
        previous_leader = leader
        if event.k == "note":
            configs.note(event)
            if event.has("space"):
                fullness[event.n] = _FULLNESS.get(event.text("space"), 0)
        elif event.k == "role" and event.get("role") == "leader":
            leader = event
        elif leader is not None and event.n == leader.n:
            leader = None  # it stepped down or restarted
        if event.k == "store":
            fullness[event.n] = 0  # a restarted replica has room until it reports otherwise

        is_misplaced = leader is not None and _has_voter_with_more_room(leader, configs, fullness)
        ends_period = leader is not previous_leader or not is_misplaced
        if ends_period and previous_leader is not None and since is not None:
            periods.append((previous_leader, since, event.t))
            since = None
        if is_misplaced and since is None:
            since = event
    if leader is not None and since is not None:
        # The leader's own trace may end before the others, and proves nothing beyond its last event.
        last_seen_s = max(event.t for event in trace.events if event.n == leader.n)
        periods.append((leader, since, last_seen_s))
    return periods


def _has_voter_with_more_room(leader: Event, configs: ConfigurationTracker, fullness: dict[str, int]) -> bool:
    config = configs.of(leader)
    voters = () if config is None else config.all_voters
    return any(fullness.get(voter, 0) < fullness.get(leader.n, 0) for voter in voters)
