"""Every coverage point is counted when it occurs, and only then."""

from __future__ import annotations

from typing import Any

import pytest

from chaos.trace.coverage import COVERAGE_POINTS, sometimes
from chaos.trace.events import Event, Trace, trace_of
from cluster.trace_codes import NoteCode, RoleCause, WinningEdit
from testbed.traces.faults import on_links
from tests.support.traces.full_run import full_run
from tests.support.traces.long_run import records

Told = tuple[str, str, dict[str, Any]]
"""(node, kind, fields)."""

LEADS: Told = ("n1", "role", {"role": "leader", "term": 1, "leader": "n1", "why": "elected"})
LEADS_TOO: Told = ("n2", "role", {"role": "leader", "term": 2, "leader": "n2", "why": "elected"})
CUT: Told = ("c", "fault", {"id": "f", "kind": "partition", "target": "n1", **on_links("n1=n2")})
HEAL: Told = ("c", "heal", {"id": "f", "kind": "partition", "target": "n1"})
ALIVE: Told = ("n1", "note", {"text": "still here"})


def follows(cause: RoleCause) -> Told:
    return "n1", "role", {"role": "follower", "term": 1, "leader": None, "cause": cause}


def fork(process: str) -> Told:
    return process, "provisional", {"do": "fork", "edits": 1}


def conflict(lost_to: WinningEdit, *, stop_against_update: bool = False) -> Told:
    return "n1", "merge", {"do": "conflict", "lost_to": lost_to, "stop_against_update": stop_against_update}


def op(op: str, phase: str) -> Told:
    return "c", "op", {"id": "r", "client": "client-r", "op": op, "ph": phase, "key": "k", "value": {}}


def place(do: str, node: str, epoch: int, cpu: int = 0) -> Told:
    requests = {"cpu_millicores": cpu}
    return "n1", "place", {"do": do, "allocation": "j.0", "node": node, "epoch": epoch, "requests": requests}


def run(do: str, **more: Any) -> Told:
    return "a1", "run", {"do": do, "allocation": "j.0", "epoch": 1, **more}


def append(first: int, index: int, **more: Any) -> Told:
    return "n1", "append", {"first": first, "index": index, "term": 1, "last_term": 1, **more}


def window(name: str, when: str = "after") -> Told:
    return "c", "window", {"window": name, "node": "n1", "when": when}


def receives(type_: str, term: int, role: str) -> list[Told]:
    """Return the events of a replica that receives a message of `term` when it has a role in term 2."""
    return [("n2", "role", {"role": role, "term": 2}), ("n2", "recv", {"type": type_, "term": term})]


REPORT_SENT: Told = ("a1", "send", {"type": "Status", "m": "a1/1"})
REPORT_RECEIVED: Told = ("n1", "recv", {"type": "Status", "m": "a1/1"})
HAS_TWO: Told = ("n1", "node", {"do": "register", "node": "a1", "capacity": {"cpu_millicores": 2000}})
REACHED: dict[str, list[Told]] = {
    "leader-changed": [LEADS, follows(RoleCause.OTHER), LEADS_TOO],
    "elected-under-partition": [LEADS, follows(RoleCause.OTHER), CUT, LEADS_TOO, HEAL],
    "stale-leader-overlap": [LEADS, LEADS_TOO, ALIVE],
    "leader-lost-quorum": [LEADS, follows(RoleCause.CHECK_QUORUM)],
    "leader-disk-stalled": [LEADS, follows(RoleCause.DISK_HUNG)],
    "leadership-transferred": [("n2", "recv", {"type": "timeout-now", "fr": "n1"})],
    "vote-rejected": [follows(RoleCause.VOTE_REJECTED)],
    "entry-overwritten": [append(1, 5), append(4, 6)],
    "snapshot-written": [("n1", "disk", {"op": "snapshot-write", "index": 4})],
    "snapshot-installed": [append(4, 4, snapshot=4, recovered=True)],
    "state-restored-at-start": [("n1", "disk", {"op": "snapshot-install", "index": 4})],
    "replica-restarted": [("n1", "store", {"id": "s", "index": 4})],
    "store-retired": [("n1", "note", {"code": NoteCode.STORE_RETIRED})],
    "learner-caught-up": [("n1", "note", {"text": "configuration 4", "voters": {"n1": "a"}, "learners": {"n2": "b"}})],
    "append-rejected": [("n1", "recv", {"type": "append-reply", "accepted": False})],
    "message-dropped": [("n1", "drop", {"why": "down"})],
    "message-relayed": [("n3", "recv", {"fr": "n1", "via": ["n2"]})],
    "write-during-partition": [CUT, op("submit", "ok"), HEAL],
    "read-during-partition": [CUT, op("read", "ok"), HEAL],
    "unknown-outcome": [op("submit", "info")],
    "request-retried": [op("submit", "ok"), op("submit", "ok")],
    "plan-rejected": [place("refuse", "a1", 3)],
    "allocation-preempted": [("n1", "preempt", {"job": "default/j", "victims": ["default/k.0"]})],
    "drained-live": [("n1", "live-drain", {"do": "done", "node": "a1"})],
    "allocation-moved": [("n1", "rebalance", {"do": "move", "allocation": "default/k.0"})],
    "migrated-live": [("n1", "migrate", {"do": "succeeded", "method": "simulated"})],
    "migrated-by-restart": [("n1", "migrate", {"do": "succeeded", "method": "restart"})],
    "migrated-by-stop-start": [("n1", "migrate", {"do": "succeeded", "method": "stop-start"})],
    "transfer-aborted": [("n1", "migrate", {"do": "aborting"})],
    "allocation-evicted": [("n1", "node", {"do": "marks", "node": "a1", "evicted": ["default/j.0"]})],
    "disruption-budget-conflict": [("n1", "place", {"do": "refuse", "code": "budget-used-up"})],
    "shard-owners-changed": [("n1", "shard", {"epoch": 1}), ("n1", "shard", {"epoch": 2})],
    "node-lost": [("n1", "lease", {"do": "lost", "node": "a1"})],
    "node-loss-rate-limited": [("n1", "lease", {"do": "storm"})],
    "lease-expired": [("a1", "lease", {"do": "expire"})],
    "workload-fenced": [run("fenced")],
    "renewal-rejected": [("n1", "lease", {"do": "refused"})],
    "placed-elsewhere": [place("bind", "a1", 3), place("release", "a1", 3), place("bind", "a2", 4)],
    "version-conflict-seen": [("c", "op", {"op": "submit", "ph": "fail", "code": "version-conflict"})],
    "job-collected": [("n1", "job", {"do": "collect", "job": "default/j"})],
    "cron-run-started": [("n1", "roll", {"index": 4, "phase": "run", "due_ms": 1_000})],
    "exclusive-cpus-allocated": [("n1", "place", {"do": "bind", "index": 4, "cpus": [1]})],
    "gpu-allocated": [("n1", "place", {"do": "bind", "index": 4, "gpus": {"devices": [0], "thousandths": 500}})],
    "rollout-progressed": [("n1", "roll", {"index": 4, "phase": "rolling", "replaced": [0]})],
    "node-overcommitted": [HAS_TWO, place("bind", "a1", 3, 1500), place("bind", "a1", 4, 1500)],
    "node-drained": [("n1", "node", {"do": "state", "state": "draining", "node": "a1"})],
    "workload-adopted": [run("adopt")],
    "exit-unknown": [run("exit", exit={"status_known": False})],
    "stale-token-rejected": [("a1", "effect", {"key": "j.0", "token": "1:3", "accepted": False})],
    "lock-contended": [("n1", "lock", {"do": "wait"})],
    "lock-expired": [("n1", "lock", {"do": "expired"})],
    "provisional-start": [("a1", "run", {"do": "start", "epoch": 1 << 52})],
    "provisional-adopted": [("n1", "merge", {"do": "adopted"})],
    "provisional-evicted-by-merge": [("n1", "merge", {"do": "evicted"})],
    "provisional-evicted-by-agent": [("a1", "provisional", {"do": "evict"})],
    "provisional-edit-rejected": [("n1", "merge", {"do": "rejected"})],
    "conflict-with-committed-edit": [conflict(WinningEdit.COMMITTED)],
    "conflict-between-forks": [conflict(WinningEdit.PROVISIONAL)],
    "stop-against-update": [conflict(WinningEdit.COMMITTED, stop_against_update=True)],
    "three-way-split": [
        CUT,
        ("c", "fault", {"id": "g", "kind": "isolate", "target": "n3", **on_links("n3=n1 n3=n2")}),
        *map(fork, ("n1", "n2", "n3")),
    ],
    "restart-during-split": [fork("n1"), fork("n1/again")],
    "split-during-merge": [fork("n1"), fork("n1")],
    "agent-back-before-merge": [
        ("a1", "provisional", {"do": "admit"}),
        ("a1", "lease", {"do": "grant"}),
        *[ALIVE] * 1_000,
        ("n1", "provisional", {"do": "merged"}),
    ],
    "digests-compared": [("n1", "digest", {"index": 4, "digest": "x"})],
    "stale-vote-at-candidate": receives("vote-reply", 1, "candidate"),
    "stale-append-reply-at-leader": receives("append-reply", 1, "leader"),
    "stale-append-delivered": receives("append", 1, "follower"),
    "report-delayed-across-election": [REPORT_SENT, LEADS, REPORT_RECEIVED],
    "power-lost-before-sync": [window("sync", "before"), window("sync")],
    "power-lost-after-sync": [window("sync", "before"), window("sync")],
    "power-lost-before-rename": [window("rename", "before"), window("rename")],
    "power-lost-after-rename": [window("rename", "before"), window("rename")],
    "power-lost-at-remove": [window("remove")],
    "power-lost-at-directory-sync": [window("directory-sync")],
    "power-lost-at-snapshot-install": [window("snapshot-install")],
    "power-lost-at-vote": [window("vote")],
    "power-lost-at-node-sync": [window("node-sync"), window("sync")],
    "client-request-reset": [window("client-request")],
    "forwarded-request-reset": [window("forwarded-request")],
    "isolated-after-forwarding": [window("forwarded-write")],
    "agent-request-reset": [window("agent-request")],
}


def trace(told: list[Told]) -> Trace:
    numbers: dict[str, int] = {}
    events = []
    for at, (node, kind, fields) in enumerate(told, 1):
        numbers[node] = numbers.get(node, 0) + 1
        name, _, incarnation = node.partition("/")
        events.append(Event((1000 + at) << 16, name, incarnation or "x", numbers[node], 1.0 + at / 1000, kind, fields))
    return Trace(events)


@pytest.mark.parametrize("name", COVERAGE_POINTS)
def test_coverage_point_is_counted_once(name: str) -> None:
    assert sometimes(trace(REACHED[name]))[name] == 1


@pytest.mark.parametrize(
    ("name", "told"),
    [
        ("leader-changed", [LEADS]),
        ("stale-vote-at-candidate", receives("vote-reply", 2, "candidate")),
        ("stale-vote-at-candidate", receives("vote-reply", 1, "follower")),
        ("report-delayed-across-election", [LEADS, REPORT_SENT, REPORT_RECEIVED]),
        ("three-way-split", [CUT, *map(fork, ("n1", "n2", "n3"))]),
        ("restart-during-split", REACHED["split-during-merge"]),
        ("split-during-merge", [fork("n1"), ("n1", "provisional", {"do": "merged"}), fork("n1")]),
        ("stop-against-update", [conflict(WinningEdit.COMMITTED)]),
        ("elected-under-partition", [CUT, LEADS, HEAL]),
        ("elected-under-partition", [LEADS, CUT, HEAL, LEADS_TOO]),
        ("stale-leader-overlap", [LEADS, follows(RoleCause.OTHER), LEADS_TOO]),
        ("stale-leader-overlap", [LEADS, LEADS_TOO]),
        ("entry-overwritten", [append(1, 5), append(6, 8)]),
        ("entry-overwritten", [append(1, 5), append(4, 4, snapshot=4)]),
        ("state-restored-at-start", REACHED["snapshot-installed"] + REACHED["state-restored-at-start"]),
        ("replica-restarted", [("n1", "store", {"id": "s", "index": 0})]),
        ("write-during-partition", [CUT, HEAL, op("submit", "ok")]),
        ("placed-elsewhere", [place("bind", "a1", 3), place("bind", "a1", 4)]),
        (
            "node-overcommitted",
            [HAS_TWO, place("bind", "a1", 3, 1500), place("release", "a1", 3, 1500), place("bind", "a1", 4, 1500)],
        ),
        ("node-overcommitted", [HAS_TWO, place("bind", "a1", 3, 1500), place("bind", "a1", 3, 1500)]),
        ("shard-owners-changed", [("n1", "shard", {"epoch": 1}), ("n2", "shard", {"epoch": 1})]),
        ("stale-token-rejected", [("a1", "effect", {"key": "j.0", "token": "1:3", "accepted": True})]),
    ],
)
def test_similar_events_are_not_counted(name: str, told: list[Told]) -> None:
    assert sometimes(trace(told))[name] == 0


def test_empty_run_reaches_nothing() -> None:
    assert set(sometimes(trace([])).values()) == {0}


def test_full_run_reaches_some_points_but_not_all() -> None:
    reached = sometimes(trace_of(records(full_run())))
    assert reached["leader-changed"]
    assert reached["stale-token-rejected"]
    assert not reached["node-loss-rate-limited"]
