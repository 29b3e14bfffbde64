"""Work that waits for another job's capacity or quota does not keep that job from running."""

from __future__ import annotations

from itertools import product

import pytest
from msgspec.structs import replace

from chaos.simulation.fuzz.oracles.placement import check_placement
from chaos.simulation.mutations import apply_mutations
from scheduler.model import commands
from scheduler.model.types import ResolvedJob
from tests.support.budget import sample
from tests.support.scheduler.controlled_world import Cluster
from tests.support.scheduler.inherited_places import (
    COUNTED_KINDS,
    HOUR_MS,
    KINDS,
    finish,
    set_quota,
    spec,
    stop_all,
    two_nodes,
)

QUEUED = {
    "service": spec("queued", 350),
    "gang": spec("queued", 175, replicas=2, gang=True),
    "deadline": replace(spec("queued", 350, kind="batch"), estimate_ms=HOUR_MS, deadline_after_ms=9 * HOUR_MS),
}


def run_steps(world: Cluster, steps: str, update: ResolvedJob) -> None:
    """Submit the update, and lose, remove or drain the node of web.0, in the given order."""
    node = world.formatted("default/web.0").node
    for step in steps.split():
        if step == "lose":
            world.lose(node)
        elif step == "remove":
            world.apply(commands.RemoveNode(node, world.now_ms))
        elif step == "drain":
            world.cordon(node, "draining")
        else:
            assert not world.submit(update).code


def running(world: Cluster) -> list[str]:
    """Let the cluster settle, and return the job of each attempt that is not lost."""
    finish(world)
    store = world.state.store
    return [store.job_of(row).name for rows in store.nodes.rows for row in rows if not store.attempts.lost_index[row]]


@pytest.mark.parametrize("queued", QUEUED)
@pytest.mark.parametrize("kind", sample(COUNTED_KINDS, COUNTED_KINDS, in_gate=("batch", "parallelism", "recreate")))
@pytest.mark.slow_combinations
def test_job_that_waits_for_held_quota_claims_no_node(kind: str, queued: str) -> None:
    for cpu, steps in product((300, 450), ("lose update remove", "lose remove update", "update drain")):
        world = two_nodes(spec(cpu=300, **KINDS[kind]), QUEUED[queued], quota=900)
        run_steps(world, steps, spec(cpu=cpu, release=2, **KINDS[kind]))
        assert running(world) == ["web", "web"], (cpu, steps)


def test_reservation_ends_when_the_rest_of_the_quota_is_held() -> None:
    large = spec("queued", 800, nodeSelector={"skerry/node": "a2"})
    world = two_nodes(spec(cpu=300, **KINDS["batch"]), large, quota=1400)
    assert world.state.store.holds.reservations()
    run_steps(world, "lose remove", large)
    set_quota(world, 1100)
    assert running(world) == ["web", "web"]


@pytest.mark.parametrize("mutations", [(), ("reservation-ignores-held-quota",)])
def test_oracle_notices_a_reservation_that_waits_for_held_quota(mutations: tuple[str, ...]) -> None:
    with apply_mutations(mutations):
        world = two_nodes(spec(cpu=300, **KINDS["batch"]), QUEUED["service"], quota=900)
        run_steps(world, "lose update remove", spec(cpu=450, release=2, **KINDS["batch"]))
        finish(world)
    assert bool(check_placement(world.state, ["a2"], world.now_ms)) == bool(mutations)


@pytest.mark.parametrize("kind", ["batch", "gang-batch", "recreate"])
@pytest.mark.parametrize(("before", "after"), [(1, 3), (3, 1), (2, 3)])
def test_system_job_does_not_keep_a_job_from_its_shared_hold(kind: str, before: int, after: int) -> None:
    first, second = (spec(cpu=600 // count, **KINDS[kind] | {"replicas": count}) for count in (before, after))
    world = Cluster(first, spec("queued", 900, kind="system"))
    world.submit(second)
    assert running(world) == ["web"] * after


@pytest.mark.parametrize("steps", ["lose", "lose update", "update drain"])
@pytest.mark.parametrize("queued_kind", ["service", "system"])
def test_job_that_waits_for_a_gang_does_not_keep_it_incomplete(queued_kind: str, steps: str) -> None:
    queued = spec("queued", 1000, kind=queued_kind, nodeSelector={"skerry/node": "a2"})
    world = two_nodes(spec(cpu=450, **KINDS["gang-batch"]), queued)
    run_steps(world, steps, spec(cpu=450, release=2, **KINDS["gang-batch"]))
    assert running(world) == ["web", "web"]


@pytest.mark.parametrize("gang", [False, True])
def test_gang_that_needs_a_held_place_does_not_reserve_the_node_that_its_owner_needs(gang: bool) -> None:
    world = Cluster(spec(kind="batch", gang=gang), spec("neighbour", 300), spec("queued", replicas=2, gang=True))
    world.register("a2", cpu=1000)
    finish(world)
    assert world.state.store.holds.reservations()
    world.submit(spec(cpu=900, kind="batch", gang=gang))
    assert running(world) == ["neighbour", "web"]


@pytest.mark.parametrize("kind", sample(COUNTED_KINDS, COUNTED_KINDS, in_gate=("rolling", "parallelism", "gang")))
def test_shrinking_job_keeps_a_place_for_the_allocation_that_lost_its_node(kind: str) -> None:
    fewer = {"parallelism" if kind == "parallelism" else "replicas": 1}
    for release, steps in ((1, "lose update"), (2, "lose update"), (2, "lose remove update"), (2, "drain update")):
        world = two_nodes(spec(**KINDS[kind]), spec("queued"))
        run_steps(world, steps, spec(release=release, **KINDS[kind] | fewer))
        stop_all(world)
        assert world.plan(world.at("default/queued.0", "a2")).refused, (release, steps)
        assert running(world) == ["web"], (release, steps)


@pytest.mark.parametrize(("steps", "expected"), [("lose update", ["web"]), ("update", ["queued", "web"])])
def test_large_shrinking_job_keeps_a_place_only_if_it_needs_one(
    steps: str, expected: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("scheduler.state.capacity.retention.OWNERS_MAX", 0)
    world = two_nodes(spec(**KINDS["rolling"]), spec("queued"))
    run_steps(world, steps, spec(**KINDS["rolling"] | {"replicas": 1}))
    stop_all(world)
    assert bool(world.plan(world.at("default/queued.0", "a2")).refused) == ("queued" not in expected)
    assert sorted(running(world)) == expected


def test_smaller_revision_keeps_the_rest_of_its_place_for_a_displaced_allocation() -> None:
    world = two_nodes(spec(**KINDS["batch"]), spec("queued", kind="system"))
    run_steps(world, "drain update", spec(cpu=300, **KINDS["batch"]))
    assert running(world) == ["web", "web"]
    assert not world.state.store.placeholders.by_job
