"""Every kind of hold protects every resource, and planners see the same free capacity as apply."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any

import msgspec
import pytest

from scheduler.explain.placement import explain
from scheduler.fsm import FSM
from scheduler.model.commands import Placement
from scheduler.model.types import Cpus, Gpus, Limits, ResolvedJob
from scheduler.planner.planner import Planner
from scheduler.state.capacity.holds import BookedNode, Hold, HoldKind, Reservation
from scheduler.state.tables.jobs import JobRecord
from tests.support.budget import sample, seeds
from tests.support.scheduler.scheduler_world import BAD, GIB, MIB, SchedulerWorld, job

MINUTE_MS = 60_000
NODES = ("a1", "a2")
KINDS = [kind for kind in HoldKind if kind is not HoldKind.SYSTEM]
"""`RESTART` stands for a placeholder."""
CODES = {
    "cpu": "no-cpu",
    "memory": "no-memory",
    "gpus": "no-gpu",
    "gpu-shares": "no-gpu",
    "exclusive-cpus": "no-exclusive-cpus",
    "ports": "port-taken",
}
"""The rejection for each resource."""


def cluster(rng: Random, *nodes: str) -> SchedulerWorld:
    """Return nodes on which exclusive CPUs run out long before millicores do."""
    world = SchedulerWorld()
    for node in nodes:
        policy = rng.choice(["none", "best-effort", "restricted", "single-numa-node"])
        cpus = msgspec.convert(([(cpu // 4, (cpu,)) for cpu in range(8)], policy), Cpus)
        world.register(node, cpu=32_000, memory=8 * GIB, gpus=Gpus(4, "t4"), cpus=cpus)
    return world


def needing(rng: Random, name: str, resource: str, **changes: Any) -> ResolvedJob:
    """Return a job that needs a random amount of one resource, and little of the others."""
    cores = rng.randint(1, 3)
    requests: dict[str, dict[str, Any]] = {
        "cpu": {"cpu_millicores": rng.randint(4_000, 12_000)},
        "memory": {"memory_bytes": rng.randint(1, 3) * GIB},
        "gpus": {"gpu_thousandths": 1000 * rng.randint(1, 2)},
        "gpu-shares": {"gpu_thousandths": rng.choice([300, 500, 700])},
        "exclusive-cpus": {"cpu_millicores": 1000 * cores, "limits": Limits(1000 * cores, 64 * MIB, 0)},
        "ports": {"ports": [8080]},
    }
    return job(name, **{"kind": "batch", "preemption": "Never", **requests[resource], **changes})


def submit(world: SchedulerWorld, spec: ResolvedJob) -> JobRecord:
    world.submit(spec)
    return world.state.store.jobs.by_id[f"default/{spec.workload.job}"]


def hold(world: SchedulerWorld, holder: JobRecord, kind: HoldKind, node: str, start_ms: int) -> None:
    store = world.state.store
    slot = store.nodes.slot_of[node]
    if kind is HoldKind.BOOKING:
        store.holds.book(holder, [BookedNode(slot, start_ms, holder.replicas)])
    elif kind is HoldKind.RESERVATION:
        generation = store.nodes.entries[slot].generation
        reserved = Hold(kind, slot, 0, holder.version, generation, start_ms=start_ms)
        store.holds.reserve(Reservation(holder, (reserved,)))
    elif kind is HoldKind.RESTART:
        if world.plan(world.at(holder.allocation(0), node)).placed:
            world.ends(holder.allocation(0), BAD)
    else:
        store.holds.nominate(holder, 0, slot, kind)
    world.plan()  # planners read nominations once per log index


def fill(world: SchedulerWorld, rng: Random, resource: str) -> set[str]:
    """Propose more allocations than fit, as a stale planner might. Return the codes of the rejections."""
    codes = set()
    for number in range(20):
        intruder = submit(world, needing(rng, f"intruder{number}", resource))
        codes |= {refusal.code for refusal in world.plan(world.at(intruder.allocation(0), "a1")).refused}
    return codes


@pytest.mark.parametrize("resource", CODES)
@pytest.mark.parametrize("kind", [*KINDS, None])
@pytest.mark.slow_combinations
def test_holder_still_fits_after_others_have_filled_the_node(kind: HoldKind | None, resource: str) -> None:
    displaced = 0
    for seed in range(4):
        rng = Random(seed)
        world = cluster(rng, "a1")
        holder = submit(world, needing(rng, "holder", resource, estimate_ms=MINUTE_MS))
        if kind is not None:
            hold(world, holder, kind, "a1", world.now_ms + MINUTE_MS)
        assert fill(world, rng, resource) == {CODES[resource]}, seed
        displaced += len(world.plan(world.at(holder.allocation(0), "a1")).refused)
        assert world.state.store.holds.on == world.state.store.placeholders.on == {}, "a placement uses up its hold"
    assert bool(displaced) == (kind is None), "only a job without a hold loses its capacity"


@pytest.mark.parametrize("resource", CODES)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.slow_combinations
def test_release_wakes_a_job_that_the_hold_kept_pending(kind: HoldKind, resource: str) -> None:
    world = cluster(Random(0), "a1")
    holder = submit(world, needing(Random(0), "holder", resource, estimate_ms=MINUTE_MS))
    hold(world, holder, kind, "a1", world.now_ms + MINUTE_MS)
    other = submit(world, needing(Random(0), "other", resource, replicas=20))
    planner = Planner(world.state)

    def place_other() -> int:
        result = world.plan(*planner.plan(world.now_ms, is_local=lambda name: name == other.id).placements)
        assert not result.refused
        return len(result.placed)

    place_other()
    assert place_other() == 0
    explanation = explain(world.state, other.id, world.now_ms)
    assert explanation is not None
    assert explanation.counts["fit"] == 0
    restored = FSM()
    restored.restore(world.state.index, world.state.term, world.state.freeze().chunks())
    assert restored.store.holds.on == world.state.store.holds.on
    assert restored.store.placeholders.on == world.state.store.placeholders.on
    world.state.store.release_capacity(holder)
    world.plan()
    assert place_other() == 1


def random_holds(rng: Random, running_max: int, **probe: Any) -> tuple[SchedulerWorld, JobRecord]:
    """Return two nodes with random attempts and holds, and a pending job that competes for the same resources."""
    world, resources = cluster(rng, *NODES), rng.sample(list(CODES), 2)

    def random_job(name: str, estimates_ms: list[int], **changes: Any) -> JobRecord:
        changes = {"estimate_ms": rng.choice(estimates_ms), "priority": rng.choice([1, 1, 2]), **changes}
        return submit(world, needing(rng, name, rng.choice(resources), **changes))

    for number in range(rng.randint(0, running_max)):
        running = random_job(f"running{number}", [0, MINUTE_MS, 5 * MINUTE_MS], priority=0)
        world.plan(world.at(running.allocation(0), rng.choice(NODES)))
    for number in range(rng.randint(1, 5)):
        holder = random_job(f"holder{number}", [MINUTE_MS, 5 * MINUTE_MS], replicas=rng.randint(1, 2))
        start_ms = world.now_ms + rng.randint(0, 4) * MINUTE_MS
        hold(world, holder, rng.choice(KINDS), rng.choice(NODES), start_ms)
    return world, random_job("probe", [0, 0, MINUTE_MS, 3 * MINUTE_MS], **probe)


def plan_for(world: SchedulerWorld, probe: JobRecord) -> tuple[Placement, ...]:
    return Planner(world.state).plan(world.now_ms, is_local=lambda name: name == probe.id).placements


@pytest.mark.parametrize("seed", seeds(500, in_ci=40))
@pytest.mark.slow_except("?")
def test_planner_places_exactly_what_is_available(seed: int) -> None:
    world, probe = random_holds(Random(seed), 4, replicas=30)
    store, available = world.state.store, Counter[str]()
    for node in NODES:
        with store.placeholders.lent(probe, (), store.placeholders.lower(probe)):
            free = store.precedence.available_to(probe, 0, store.nodes.slot_of[node], world.now_ms)
            available[node] = count = free.fit_count(probe, 30)
            assert free.check(probe, count + 1) is not None
            assert count == 0 or free.check(probe, count) is None

    placements = plan_for(world, probe)
    assert Counter(placement.node for placement in placements) == available
    result = world.plan(*placements)
    if result.refused:
        # Apply packs the claimed shares onto devices again after each placement, which can leave room for fewer.
        assert 0 < probe.spec.gpu_thousandths < 1000
        assert result.placed


@pytest.mark.parametrize("seed", sample(range(500), in_ci=[*range(30), 62, 102, 196, 398]))
@pytest.mark.slow_except("?", "62", "102", "196", "398")
def test_no_plan_is_rejected_forever_with_preemption_and_gangs(seed: int) -> None:
    rng = Random(seed)
    changes = {"preemption": "PreemptLowerPriority", "gang": rng.random() < 0.5, "replicas": rng.randint(1, 4)}
    world, probe = random_holds(rng, 12, **changes)
    for _ in range(probe.replicas):
        placements = plan_for(world, probe)
        refused = world.plan(*placements).refused
        assert not placements or len(refused) < len(placements), refused
