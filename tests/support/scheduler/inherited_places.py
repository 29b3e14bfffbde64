"""Jobs of every kind, and small clusters on which to update them."""

from __future__ import annotations

from typing import Any

from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.types import ResolvedJob
from tests.support.scheduler.controlled_world import Cluster
from tests.support.scheduler.scheduler_world import STOPPED

HOUR_MS = 3_600_000
RECREATE = {"strategy": {"type": "Recreate"}}
ORDERED = {"replicas": 2, "podManagementPolicy": "OrderedReady", "minReadySeconds": 0}
KINDS: dict[str, dict[str, Any]] = {
    "rolling": {"replicas": 2},
    "recreate": {"replicas": 2, **RECREATE},
    "surge": {"replicas": 2, "strategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 1}}},
    "canary": {"replicas": 2, "strategy": {"canary": 1}},
    "auto-rollback": {"replicas": 2, "strategy": {"auto_rollback": True}},
    "ordered": ORDERED,
    "ordered-recreate": ORDERED | RECREATE,
    "system": {"kind": "system"},
    "batch": {"replicas": 2, "kind": "batch"},
    "parallelism": {"replicas": 6, "kind": "batch", "parallelism": 2},
    "gang": {"replicas": 2, "gang": True},
    "gang-recreate": {"replicas": 2, "gang": True, **RECREATE},
    "gang-batch": {"replicas": 2, "gang": True, "kind": "batch"},
}
COUNTED_KINDS = [kind for kind in KINDS if kind != "system"]


def spec(name: str = "web", cpu: int = 600, release: int = 1, **fields: Any) -> ResolvedJob:
    resources = {"requests": {"cpu": f"{cpu}m"}}
    return resolve_object({"name": name, "command": ["x", str(release)], "resources": resources, **fields})


def set_quota(world: Cluster, cpu: int) -> None:
    world.apply(commands.SetNamespace("default", {"cpu": cpu}, (), 1, world.now_ms))


def two_nodes(*specs: ResolvedJob, cpu: int = 1000, quota: int = 0) -> Cluster:
    world = Cluster(cpu=cpu)
    world.register("a2", cpu=cpu)
    if quota:
        set_quota(world, quota)
    for submitted in specs:
        assert not world.submit(submitted).code
        finish(world)
    return world


def stopping(world: Cluster) -> list[str]:
    store = world.state.store
    reachable = (row for rows in store.nodes.rows for row in rows if not store.attempts.lost_index[row])
    return [store.allocation_of(row) for row in reachable if store.attempts.stop_index[row]]


def finish(world: Cluster) -> list[str]:
    """Let attempts exit one by one, and return the allocations that started."""
    started = []
    for _ in range(6):
        for allocation in stopping(world)[:1]:
            world.ends(allocation, STOPPED)
        started += world.settle(20_000)
    return started


def live(world: Cluster, name: str) -> int:
    return world.state.store.jobs.by_id[f"default/{name}"].live


def stop_all(world: Cluster) -> None:
    for allocation in stopping(world):
        world.ends(allocation, STOPPED)
