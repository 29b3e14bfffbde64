"""Jobs with equal rules share them after a snapshot. A restored replica must still decide as the others do."""

from __future__ import annotations

from msgspec.structs import replace

from scheduler.jobspec.resolve import resolve_object
from scheduler.state.apply.placement.checks import check_constraints
from tests.support.scheduler.scheduler_world import SchedulerWorld


def test_jobs_with_one_spread_constraint_count_their_own_eligible_nodes() -> None:
    world, labels = SchedulerWorld("a1", "a2"), {"tier": "db"}
    spread = {
        "topologyKey": "skerry/node",
        "maxSkew": 1,
        "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {"matchLabels": labels},
    }
    common = {"command": ["db"], "labels": labels, "topologySpreadConstraints": [spread]}
    world.submit(resolve_object({"name": "pinned", "nodeSelector": {"skerry/node": "a1"}, **common}))
    world.schedule()
    world.submit(resolve_object({"name": "free", **common}))
    store = world.state.store
    pinned, free = (store.jobs.by_id[f"default/{name}"] for name in ("pinned", "free"))
    free.put(replace(free.spec, rules=pinned.spec.rules))
    assert check_constraints(store, pinned, "a1") is None
    assert check_constraints(store, free, "a1") is not None
