"""Coverage points ("sometimes" assertions): count how often a run reached situations that tend to expose bugs.

A clean fuzzing campaign says nothing about a situation that it never reached, so reports list such situations.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from itertools import combinations
from typing import Final

from chaos.trace.declared import FIELDS, check_kinds, undeclared_field
from chaos.trace.events import Event, Incarnation, Trace
from chaos.trace.faults import FaultInterval, fault_intervals
from chaos.trace.provisional import fork_events
from chaos.trace.raft_state import SNAPSHOT_INSTALL, SNAPSHOT_WRITE
from cluster.trace_codes import NoteCode, RoleCause, WinningEdit
from scheduler.model.provisional import is_provisional

Count = Callable[[Trace], int]


def sometimes(trace: Trace) -> dict[str, int]:
    """Return how often the run reached each coverage point."""
    return {name: count(trace) for name, count in COVERAGE_POINTS.items()}


def _count_events(kind: str, **wanted: object) -> Count:
    """Return a function that counts the events of a kind with these field values."""
    check_kinds([kind])
    if undeclared := wanted.keys() - FIELDS[kind]:  # found on import, also if no run has such an event
        raise undeclared_field(kind, min(undeclared))

    def count(trace: Trace) -> int:
        found = trace.kind(kind)
        for name, value in wanted.items():
            found = [event for event in found if event.get(name) == value]
        return len(found)

    return count


def _leaders(trace: Trace) -> list[Event]:
    return [event for event in trace.kind("role") if event.get("role") == "leader"]


def _cuts(trace: Trace) -> list[FaultInterval]:
    return [fault for fault in trace.derive(fault_intervals) if fault.blocks and fault.links]


def _leader_changes(trace: Trace) -> int:
    return max(0, len({event.number("term") for event in _leaders(trace)}) - 1)


def _elected_under_partition(trace: Trace) -> int:
    later = _leaders(trace)[1:]
    return sum(any(cut.since_s <= event.t <= cut.until_s for cut in trace.derive(_cuts)) for event in later)


def _concurrent_leaders(trace: Trace) -> int:
    """Count the elections during which a deposed leader still believed that it was the leader."""
    leading: dict[Incarnation, Event] = {}
    found = 0
    for event in trace.kind("role"):
        incarnation = (event.n, event.inc)
        if event.get("role") == "leader":
            found += any(other != incarnation and trace.incarnations[other].last_hlc >= event.hlc for other in leading)
            leading[incarnation] = event
        else:
            leading.pop(incarnation, None)
    return found


def _overwrites(trace: Trace) -> int:
    """Count the appends that overwrote durable entries."""
    last: dict[Incarnation, int] = {}
    found = 0
    for event in trace.kind("append"):
        incarnation, first = (event.n, event.inc), event.number("first")
        snapshot = event.number("snapshot") >= 0
        found += not snapshot and first <= last.get(incarnation, 0)
        last[incarnation] = event.number("index")
    return found


def _leader_snapshots(trace: Trace) -> int:
    """Count the installs of a leader's snapshot, excluding a replica's own snapshot at startup."""
    return sum(event.number("snapshot") == event.number("first") for event in trace.kind("append"))


def _completed_during_partition(op: str) -> Count:
    def count(trace: Trace) -> int:
        completed = [e for e in trace.kind("op") if e.get("op") == op and e.get("ph") == "ok"]
        cuts = trace.derive(_cuts)
        return sum(any(cut.since_s <= event.t <= cut.until_s for cut in cuts) for event in completed)

    return count


def _retried(trace: Trace) -> int:
    responses: dict[str, int] = {}
    for event in trace.kind("op"):
        if event.get("ph") == "ok" and event.get("op") != "read" and event.text("client").startswith("client"):
            responses[event.text("id")] = responses.get(event.text("id"), 0) + 1
    return sum(count > 1 for count in responses.values())


def _replaced_elsewhere(trace: Trace) -> int:
    where: dict[str, str] = {}
    moved: set[tuple[str, int]] = set()
    for event in trace.kind("place"):
        if event.get("do") == "bind":
            before = where.get(event.text("allocation"))
            if before not in (None, event.text("node")):
                moved.add((event.text("allocation"), event.number("epoch")))
            where[event.text("allocation")] = event.text("node")
    return len(moved)


def _overcommitted(trace: Trace) -> int:
    """Count the placements that left a node with more CPU allocated than it has."""
    capacity: dict[str, int] = {}
    requests: dict[tuple[str, int], int] = {}
    """The CPU request of every attempt seen, or 0 once it is released."""
    allocated: dict[str, int] = {}
    count = 0
    for event in trace.kind("node", "place"):
        node = event.text("node")
        if event.k == "node":
            capacity[node] = event.mapping("capacity").get("cpu_millicores", capacity.get(node, 0))
            continue
        attempt = event.text("allocation"), event.number("epoch")
        if event.get("do") == "bind" and attempt not in requests:
            requests[attempt] = event.mapping("requests").get("cpu_millicores", 0)
            allocated[node] = allocated.get(node, 0) + requests[attempt]
            count += allocated[node] > capacity.get(node, allocated[node])
        elif event.get("do") == "release" and attempt in requests:
            allocated[node] -= requests[attempt]
            requests[attempt] = 0
    return count


def _learner_configurations(trace: Trace) -> int:
    return sum(bool(event.mapping("learners")) for event in trace.kind("note") if event.has("voters"))


def _restarts(trace: Trace) -> int:
    return sum(event.number("index") > 0 for event in trace.kind("store"))


def _owners_changed(trace: Trace) -> int:
    return max(0, len({event.number("epoch") for event in trace.kind("shard")}) - 1)


def _provisional_starts(trace: Trace) -> int:
    return sum(event.text("do") == "start" and is_provisional(event.number("epoch")) for event in trace.kind("run"))


def _count_forks(wanted: Callable[[Trace, Event, dict[str, Event]], bool]) -> Count:
    """Return a function that counts `fork` events. `wanted` also gets the unmerged forks before it, by replica."""

    def count(trace: Trace) -> int:
        unmerged, found = dict[str, Event](), 0
        for event in fork_events(trace, "fork", "merged"):
            if event.text("do") == "fork":
                found += wanted(trace, event, unmerged)
                unmerged[event.n] = event
            else:
                unmerged.pop(event.n, None)
        return found

    return count


def _is_third_side(trace: Trace, fork: Event, unmerged: dict[str, Event]) -> bool:
    cuts = [cut for cut in trace.derive(_cuts) if cut.overlaps(fork.t, fork.t)]

    def is_cut(pair: tuple[str, str]) -> bool:
        return any(cut.separates(*pair) for cut in cuts)

    triples = ((fork.n, *others) for others in combinations(unmerged, 2))
    return any(all(map(is_cut, combinations(triple, 2))) for triple in triples)


def _is_resumed(fork: Event, unmerged: dict[str, Event], *, restarted: bool) -> bool:
    before = unmerged.get(fork.n)
    return before is not None and fork.number("edits") > 0 and (before.inc != fork.inc) == restarted


def _early_agents(trace: Trace) -> int:
    """Count the provisional attempts whose node had a lease again more than a second before their fork was merged."""
    grants = [event for event in trace.kind("lease") if event.text("do") in ("grant", "renew")]
    merges = fork_events(trace, "merged")
    count = 0
    for admit in fork_events(trace, "admit"):
        later = (merge for merge in merges if merge.text("origin") == admit.text("origin") and merge.t > admit.t)
        merged = next(later, None)
        if merged is not None:
            count += any(grant.n == admit.n and admit.t < grant.t < merged.t - 1 for grant in grants)
    return count


def _stale_messages(type_: str, *roles: str) -> Count:
    """Return a function that counts the messages of an earlier term that reached a replica in one of these roles."""

    def count(trace: Trace) -> int:
        latest: dict[Incarnation, Event] = {}
        found = 0
        for event in trace.kind("role", "recv"):
            if event.k == "role":
                latest[event.n, event.inc] = event
            elif event.get("type") == type_ and not event.get("pre") and (role := latest.get((event.n, event.inc))):
                found += role.get("role") in roles and event.number("term") < role.number("term")
        return found

    return count


def _reports_across_elections(trace: Trace) -> int:
    """Count the status reports of agents that were sent before a leader was elected, and received afterwards."""
    elections = [event.t for event in _leaders(trace)]
    sent = {event.text("m"): event.t for event in trace.kind("send") if event.get("type") == "Status"}
    received = (event for event in trace.kind("recv") if event.text("m") in sent)
    return sum(bisect_right(elections, sent[event.text("m")]) < bisect_right(elections, event.t) for event in received)


COVERAGE_POINTS: Final[dict[str, Count]] = {
    "leader-changed": _leader_changes,
    "elected-under-partition": _elected_under_partition,
    "stale-leader-overlap": _concurrent_leaders,
    "leader-lost-quorum": _count_events("role", cause=RoleCause.CHECK_QUORUM),
    "leader-disk-stalled": _count_events("role", cause=RoleCause.DISK_HUNG),
    "leadership-transferred": _count_events("recv", type="timeout-now"),
    "vote-rejected": _count_events("role", cause=RoleCause.VOTE_REJECTED),
    "entry-overwritten": _overwrites,
    "snapshot-written": _count_events("disk", op=SNAPSHOT_WRITE),
    "snapshot-installed": _leader_snapshots,
    "state-restored-at-start": lambda trace: (
        _count_events("disk", op=SNAPSHOT_INSTALL)(trace) - _leader_snapshots(trace)
    ),
    "replica-restarted": _restarts,
    "store-retired": _count_events("note", code=NoteCode.STORE_RETIRED),
    "learner-caught-up": _learner_configurations,
    "append-rejected": _count_events("recv", type="append-reply", accepted=False),
    "message-dropped": _count_events("drop"),
    "message-relayed": lambda trace: sum(event.has("via") for event in trace.kind("recv")),
    "write-during-partition": _completed_during_partition("submit"),
    "read-during-partition": _completed_during_partition("read"),
    "unknown-outcome": _count_events("op", ph="info"),
    "request-retried": _retried,
    "version-conflict-seen": _count_events("op", ph="fail", code="version-conflict"),
    "job-collected": _count_events("job", do="collect"),
    "cron-run-started": _count_events("roll", phase="run"),
    "gpu-allocated": lambda trace: sum(event.has("gpus") for event in trace.kind("place") if event.get("do") == "bind"),
    "exclusive-cpus-allocated": lambda trace: sum(
        event.has("cpus") for event in trace.kind("place") if event.get("do") == "bind"
    ),
    "rollout-progressed": lambda trace: sum(event.has("replaced") for event in trace.kind("roll")),
    "node-overcommitted": _overcommitted,
    "node-drained": _count_events("node", do="state", state="draining"),
    "plan-rejected": _count_events("place", do="refuse"),
    "allocation-preempted": lambda trace: sum(not event.has("gang") for event in trace.kind("preempt")),
    "allocation-moved": _count_events("rebalance", do="move"),
    "drained-live": _count_events("live-drain", do="done"),
    "migrated-live": _count_events("migrate", do="succeeded", method="simulated"),
    "migrated-by-restart": _count_events("migrate", do="succeeded", method="restart"),
    "migrated-by-stop-start": _count_events("migrate", do="succeeded", method="stop-start"),
    "transfer-aborted": _count_events("migrate", do="aborting"),
    "allocation-evicted": lambda trace: sum(event.has("evicted") for event in trace.kind("node")),
    "disruption-budget-conflict": _count_events("place", code="budget-used-up"),
    "shard-owners-changed": _owners_changed,
    "node-lost": _count_events("lease", do="lost"),
    "node-loss-rate-limited": _count_events("lease", do="storm"),
    "lease-expired": _count_events("lease", do="expire"),
    "workload-fenced": _count_events("run", do="fenced"),
    "renewal-rejected": _count_events("lease", do="refused"),
    "placed-elsewhere": _replaced_elsewhere,
    "workload-adopted": _count_events("run", do="adopt"),
    "exit-unknown": lambda trace: sum(
        event.mapping("exit").get("status_known") is False for event in trace.kind("run") if event.get("do") == "exit"
    ),
    "stale-token-rejected": _count_events("effect", accepted=False),
    "lock-contended": _count_events("lock", do="wait"),
    "lock-expired": _count_events("lock", do="expired"),
    "provisional-start": _provisional_starts,
    "provisional-adopted": _count_events("merge", do="adopted"),
    "provisional-evicted-by-merge": _count_events("merge", do="evicted"),
    "provisional-evicted-by-agent": _count_events("provisional", do="evict"),
    "provisional-edit-rejected": _count_events("merge", do="rejected"),
    "conflict-with-committed-edit": _count_events("merge", lost_to=WinningEdit.COMMITTED),
    "conflict-between-forks": _count_events("merge", lost_to=WinningEdit.PROVISIONAL),
    "stop-against-update": _count_events("merge", stop_against_update=True),
    "three-way-split": _count_forks(_is_third_side),
    "restart-during-split": _count_forks(lambda _, fork, unmerged: _is_resumed(fork, unmerged, restarted=True)),
    "split-during-merge": _count_forks(lambda _, fork, unmerged: _is_resumed(fork, unmerged, restarted=False)),
    "agent-back-before-merge": _early_agents,
    "digests-compared": _count_events("digest"),
    "stale-vote-at-candidate": _stale_messages("vote-reply", "candidate"),
    "stale-append-reply-at-leader": _stale_messages("append-reply", "leader"),
    "stale-append-delivered": _stale_messages("append", "follower", "candidate", "leader"),
    "report-delayed-across-election": _reports_across_elections,
    "power-lost-before-sync": _count_events("window", window="sync", when="before"),
    "power-lost-after-sync": _count_events("window", window="sync", when="after"),
    "power-lost-before-rename": _count_events("window", window="rename", when="before"),
    "power-lost-after-rename": _count_events("window", window="rename", when="after"),
    "power-lost-at-remove": _count_events("window", window="remove"),
    "power-lost-at-directory-sync": _count_events("window", window="directory-sync"),
    "power-lost-at-snapshot-install": _count_events("window", window="snapshot-install"),
    "power-lost-at-vote": _count_events("window", window="vote"),
    "power-lost-at-node-sync": _count_events("window", window="node-sync"),
    "client-request-reset": _count_events("window", window="client-request"),
    "forwarded-request-reset": _count_events("window", window="forwarded-request"),
    "isolated-after-forwarding": _count_events("window", window="forwarded-write"),
    "agent-request-reset": _count_events("window", window="agent-request"),
}
