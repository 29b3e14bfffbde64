"""Coverage points ("sometimes" assertions): count how often a run reached situations that tend to expose bugs.

A clean fuzzing campaign says nothing about a situation that it never reached, so reports list those.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from chaos.trace.checkers.snapshots import INSTALL, WRITE
from chaos.trace.events import Event, Life, Trace
from chaos.trace.faults import Affliction, afflictions

Count = Callable[[Trace], int]
LINK_KINDS: Final = (
    "partition",
    "one-way-partition",
    "bridge",
    "ring",
    "flap",
    "isolate",
    "drop-inbound",
    "drop-outbound",
    "cut",
    "refuse",
)
"""Faults that block messages between machines."""


def sometimes(trace: Trace) -> dict[str, int]:
    """Return how often the run reached each coverage point."""
    return {name: count(trace) for name, count in SITUATIONS.items()}


def never_reached(runs: Iterable[Mapping[str, int]]) -> list[str]:
    """Return the coverage points that none of these runs reached."""
    reached = dict.fromkeys(SITUATIONS, 0)
    for run in runs:
        for name, count in run.items():
            reached[name] = reached.get(name, 0) + count
    return [name for name, count in reached.items() if not count]


def _which(kind: str, **wanted: object) -> Count:
    """Return a function that counts the events of a kind with these field values."""

    def count(trace: Trace) -> int:
        found = trace.kind(kind)
        for name, value in wanted.items():
            found = [event for event in found if event.f.get(name) == value]
        return len(found)

    return count


def _leaders(trace: Trace) -> list[Event]:
    return [event for event in trace.kind("role") if event.f.get("role") == "leader"]


def _cuts(trace: Trace) -> list[Affliction]:
    return [each for each in trace.derive(afflictions) if each.kind in LINK_KINDS]


def _elected_again(trace: Trace) -> int:
    return max(0, len({event.number("term") for event in _leaders(trace)}) - 1)


def _elected_under_partition(trace: Trace) -> int:
    later = _leaders(trace)[1:]
    return sum(any(cut.since_s <= event.t <= cut.until_s for cut in _cuts(trace)) for event in later)


def _two_at_a_time(trace: Trace) -> int:
    """Count the elections during which a deposed leader still believed that it was the leader."""
    leading: dict[Life, Event] = {}
    found = 0
    for event in trace.kind("role"):
        life = (event.n, event.inc)
        if event.f.get("role") == "leader":
            found += any(other != life and not _ended(trace, other, event) for other in leading)
            leading[life] = event
        else:
            leading.pop(life, None)
    return found


def _ended(trace: Trace, life: Life, event: Event) -> bool:
    facts = trace.lives[life]
    return facts.last_hlc < event.hlc


def _overwrote(trace: Trace) -> int:
    """Count the appends that overwrote durable entries."""
    last: dict[Life, int] = {}
    found = 0
    for event in trace.kind("append"):
        life, first = (event.n, event.inc), event.number("first")
        snapshot = event.number("snapshot") >= 0
        found += not snapshot and first <= last.get(life, 0)
        last[life] = event.number("index")
    return found


def _from_a_leader(trace: Trace) -> int:
    """Count the installs of a leader's snapshot, excluding a replica's own snapshot at startup."""
    return sum(event.number("snapshot") == event.number("first") for event in trace.kind("append"))


def _answered_meanwhile(op: str) -> Count:
    def count(trace: Trace) -> int:
        asked = [e for e in trace.kind("op") if e.f.get("op") == op and e.f.get("ph") == "ok"]
        cuts = _cuts(trace)
        return sum(any(cut.since_s <= event.t <= cut.until_s for cut in cuts) for event in asked)

    return count


def _asked_again(trace: Trace) -> int:
    answers: dict[str, int] = {}
    for event in trace.kind("op"):
        if event.f.get("ph") == "ok" and event.f.get("op") != "read" and event.text("client").startswith("client"):
            answers[event.text("id")] = answers.get(event.text("id"), 0) + 1
    return sum(count > 1 for count in answers.values())


def _replaced_elsewhere(trace: Trace) -> int:
    where: dict[str, str] = {}
    moved: set[tuple[str, int]] = set()
    for event in trace.kind("place"):
        if event.f.get("do") == "bind":
            before = where.get(event.text("allocation"))
            if before not in (None, event.text("node")):
                moved.add((event.text("allocation"), event.number("epoch")))
            where[event.text("allocation")] = event.text("node")
    return len(moved)


def _overcommitted(trace: Trace) -> int:
    """Count the placements that left a node with more CPU allocated than it has."""
    has: dict[str, int] = {}
    booked: dict[tuple[str, int], int] = {}
    """The CPU request of every attempt seen, or 0 once it is released."""
    taken: dict[str, int] = {}
    count = 0
    for event in trace.kind("node", "place"):
        node, attempt = event.text("node"), (event.text("allocation"), event.number("epoch"))
        if event.k == "node":
            has[node] = event.part("capacity").get("cpu_millicores", has.get(node, 0))
        elif event.f.get("do") == "bind" and attempt not in booked:
            booked[attempt] = event.part("requests").get("cpu_millicores", 0)
            taken[node] = taken.get(node, 0) + booked[attempt]
            count += taken[node] > has.get(node, taken[node])
        elif event.f.get("do") == "release" and attempt in booked:
            taken[node] -= booked[attempt]
            booked[attempt] = 0
    return count


def _stopped_by_its_lease(trace: Trace) -> int:
    return sum(event.f.get("do") == "fenced" for event in trace.kind("run"))


def _learned(trace: Trace) -> int:
    return sum(bool(event.part("learners")) for event in trace.kind("note") if "voters" in event.f)


def _restarts(trace: Trace) -> int:
    return sum(event.number("index") > 0 for event in trace.kind("store"))


def _owners_changed(trace: Trace) -> int:
    return max(0, len({event.number("epoch") for event in trace.kind("shard")}) - 1)


def _noted(start: str) -> Count:
    return lambda trace: sum(event.text("text").startswith(start) for event in trace.kind("note"))


def _why(kind: str, start: str) -> Count:
    return lambda trace: sum(event.text("why").startswith(start) for event in trace.kind(kind))


SITUATIONS: Final[dict[str, Count]] = {
    "leader-changed": _elected_again,
    "elected-under-partition": _elected_under_partition,
    "stale-leader-overlap": _two_at_a_time,
    "leader-lost-quorum": _why("role", "no majority answered within"),
    "leader-disk-stalled": _why("role", "its own write hangs"),
    "leadership-transferred": _which("recv", type="timeout-now"),
    "vote-rejected": _why("role", "a majority refused its vote"),
    "entry-overwritten": _overwrote,
    "snapshot-written": _which("disk", op=WRITE),
    "snapshot-installed": _from_a_leader,
    "state-restored-at-start": lambda trace: _which("disk", op=INSTALL)(trace) - _from_a_leader(trace),
    "replica-restarted": _restarts,
    "store-retired": _noted("store "),
    "learner-caught-up": _learned,
    "append-rejected": _which("recv", type="append-reply", accepted=False),
    "message-dropped": lambda trace: len(trace.kind("drop")),
    "write-during-partition": _answered_meanwhile("submit"),
    "read-during-partition": _answered_meanwhile("read"),
    "unknown-outcome": _which("op", ph="info"),
    "request-retried": _asked_again,
    "version-conflict-seen": _which("op", ph="fail", code="version-conflict"),
    "job-collected": _which("job", do="collect"),
    "cron-run-started": _which("roll", phase="run"),
    "gpu-allocated": lambda trace: sum(
        "gpus" in event.f for event in trace.kind("place") if event.f.get("do") == "bind"
    ),
    "rollout-progressed": lambda trace: sum("replaced" in event.f for event in trace.kind("roll")),
    "node-overcommitted": _overcommitted,
    "node-drained": _which("node", do="state", state="draining"),
    "plan-rejected": _which("place", do="refuse"),
    "allocation-preempted": lambda trace: sum(
        event.f.keys().isdisjoint(("moved_to", "gang")) for event in trace.kind("preempt")
    ),
    "allocation-moved": lambda trace: sum("moved_to" in event.f for event in trace.kind("preempt")),
    "allocation-evicted": lambda trace: sum("evicted" in event.f for event in trace.kind("node")),
    "disruption-budget-conflict": _why("place", "budget-used-up"),
    "shard-owners-changed": _owners_changed,
    "node-lost": _which("lease", do="lost"),
    "node-loss-rate-limited": _which("lease", do="storm"),
    "lease-expired": _which("lease", do="expire"),
    "workload-fenced": _stopped_by_its_lease,
    "renewal-rejected": _which("lease", do="refused"),
    "placed-elsewhere": _replaced_elsewhere,
    "workload-adopted": _which("run", do="adopt"),
    "exit-unknown": lambda trace: sum(
        event.part("exit").get("status_known") is False for event in trace.kind("run") if event.f.get("do") == "exit"
    ),
    "stale-token-rejected": _which("effect", accepted=False),
    "lock-contended": _which("lock", do="wait"),
    "lock-expired": _which("lock", do="expired"),
    "digests-compared": lambda trace: len(trace.kind("digest")),
}
