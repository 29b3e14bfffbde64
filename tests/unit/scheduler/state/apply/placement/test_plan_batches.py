"""Applying placements in batches, and only against the indexed rules, equals checking everything one by one."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from scheduler.engine.rules import domain_counts, pod_affinity, topology_spread
from scheduler.fsm import FSM
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.commands import Placement, RegisterNode, Reserve, SetNamespace
from scheduler.model.types import Capacity, ResolvedJob
from scheduler.state.apply.placement import checks, plan_apply
from scheduler.state.results import PlanResult
from scheduler.state.tables.jobs import JobTable
from scheduler.state.tables.nodes import NodeTable
from tests.support.scheduler.scheduler_world import BAD, GIB, NODE_FAULT, SchedulerWorld, job

NODES = [f"a{number}" for number in range(8)]
NAMESPACES = ("default", "other")
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"


def random_term(rng: Random) -> dict[str, Any]:
    operator = rng.choice(("In", "In", "NotIn", "Exists"))
    values = [] if operator == "Exists" else rng.sample("abc", rng.randint(1, 2))
    selector = {"matchExpressions": [{"key": "app", "operator": operator, "values": values}]}
    return {"topologyKey": rng.choice(("zone", "skerry/node")), "labelSelector": selector}


def random_job(rng: Random, name: str) -> ResolvedJob:
    scope = rng.choice(({}, {}, {"namespaces": ["other"]}, {"namespaceSelector": {}}))
    two_zones = {"matchExpressions": [{"key": "zone", "operator": "In", "values": ["z0", "z1"]}]}
    spread = {**random_term(rng), "maxSkew": rng.randint(1, 2), "whenUnsatisfiable": "DoNotSchedule"}
    options = [
        {"topologySpreadConstraints": [spread]},
        {"affinity": {"podAffinity": {REQUIRED: [random_term(rng)]}}},
        {"affinity": {"podAntiAffinity": {REQUIRED: [random_term(rng) | scope]}}},
        {"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [two_zones]}}}},
        {"ports": [{"name": "http", "containerPort": 80}]},
        {"ports": [{"name": "http", "hostPort": 80}]},
        {"deadline": "9h", "estimated_run_time": "1h"},
        {"priority": 1},
    ]
    fields = {
        "name": name,
        "namespace": rng.choice(NAMESPACES),
        "kind": "batch",
        "command": ["/bin/true"],
        "replicas": 6,
        "labels": {"app": rng.choice("abc")},
        "resources": {"requests": {"cpu": rng.choice(("100m", "200m"))}},
    }
    for option in rng.sample(options, rng.randint(0, 2)):
        fields |= option
    return resolve_object(fields)


def random_placements(rng: Random, world: SchedulerWorld) -> list[Placement]:
    placements = []
    for record in rng.choices(list(world.state.store.jobs), k=3):
        for ordinal in [*rng.sample(range(6), 4), rng.randrange(7)]:
            first, spare = (world.at(record.allocation(ordinal), node) for node in rng.sample(NODES, 2))
            spares = ((spare.node, spare.node_generation),) * rng.randint(0, 1)
            if rng.random() < 0.05:
                first = replace(first, node="unregistered")
            placements.append(replace(first, spares=spares, victims=() if rng.random() < 0.05 else None))
    return placements


def random_log(seed: int) -> list[bytes]:
    rng, world = Random(seed), SchedulerWorld()
    for number, node in enumerate(NODES):
        capacity, address = Capacity(400, 4 * GIB, 100_000), f"10.0.0.{1 + number % 5}"
        labels = {"zone": f"z{number % 3}"} if number else {}
        world.apply(RegisterNode(node, "i1", "b1", capacity, "full", "", address, world.now_ms, labels=labels))
    for number in range(6):
        world.submit(random_job(rng, f"j{number}"))
    quota = {"cpu": rng.choice((600, 1500, 9000)), "host-ports": 1}
    assert not world.apply(SetNamespace("other", quota, (), 0, world.now_ms)).code
    for _ in range(6):
        for allocation, _, _ in world.plan(*random_placements(rng, world)).placed:
            if rng.random() < 0.2:
                world.ends(allocation, BAD)
        world.now_ms += 6000
        world.apply(Reserve(world.now_ms))
    return world.log


def log_with_placeholders(seed: int) -> list[bytes]:
    """Return a log in which services that spread together lose copies, and are then placed on random nodes."""
    rng, world = Random(seed), SchedulerWorld(*NODES[:3])
    selector = {"matchLabels": {"app": "a"}}
    spread = [{"topologyKey": "skerry/node", "maxSkew": 1, "labelSelector": selector}]
    for priority in range(2):
        fields = {"name": f"j{priority}", "command": ["/bin/true"], "replicas": 4, "priority": priority}
        world.submit(resolve_object(fields | {"labels": {"app": "a"}, "topologySpreadConstraints": spread}))
    for _ in range(12):
        pending = [job.allocation(ordinal) for job in world.state.store.jobs for ordinal in job.pending.ordinals()]
        placements = [world.at(allocation, rng.choice(NODES[:3])) for allocation in pending]
        for allocation, _, _ in world.plan(*placements).placed:
            if rng.random() < 0.6:
                world.ends(allocation, NODE_FAULT)
        world.now_ms += 60_000
    return world.log


def replay(log: list[bytes]) -> tuple[FSM, list[Any]]:
    state = FSM()
    return state, [state.apply(index, 1, entry) for index, entry in enumerate(log, 1)]


def test_fast_and_slow_apply_agree(monkeypatch: pytest.MonkeyPatch) -> None:
    rejections, batches_saved = Counter[str](), 0
    for seed in range(25):
        log = random_log(seed)
        fast, results = replay(log)
        with monkeypatch.context() as patch:
            patch.setattr(plan_apply, "_can_batch", lambda store, job: False)
            patch.setattr(JobTable, "depends_on_workloads", lambda jobs, job: True)
            patch.setattr(NodeTable, "shares_dynamic_ports", lambda nodes, slot: True)
            for module in (domain_counts, pod_affinity, topology_spread):
                patch.setattr(module, "required_labels", lambda selector: [])
            slow, expected = replay(log)
        assert (results, fast.digest()) == (expected, slow.digest()), f"seed {seed}"
        batches_saved += slow.store.placement_batches - fast.store.placement_batches
        plans = [result for result in results if isinstance(result, PlanResult)]
        rejections.update(rejection.code for plan in plans for rejection in plan.refused)
    assert batches_saved > 100
    assert {"topology-spread", "anti-affinity", "node-affinity", "over-quota", "no-free-port"} <= rejections.keys()


@pytest.mark.slow
def test_fast_and_slow_apply_agree_on_the_skew_when_placeholders_are_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in range(25):
        log = log_with_placeholders(seed)
        with monkeypatch.context() as patch:
            patch.setattr(plan_apply, "_can_batch", lambda store, job: False)
            _, expected = replay(log)
        assert replay(log)[1] == expected, f"seed {seed}"


def test_hold_released_earlier_in_the_batch_does_not_block_a_placement() -> None:
    world = SchedulerWorld("a1", "a2", cpu=100)
    world.submit(job(replicas=2))
    assert not world.plan(world.at("default/web.0", "a2", victims=())).refused
    assert not world.plan(world.at("default/web.0", "a1"), world.at("default/web.1", "a2")).refused


@pytest.mark.parametrize("replicas", [1, 2])
def test_single_stop_on_a_node_changes_only_its_own_endpoint(replicas: int) -> None:
    world, ports = SchedulerWorld("a1"), [{"name": "http", "containerPort": 80}]
    for name in ("web", "other"):
        world.submit(resolve_object({"name": name, "command": ["/bin/true"], "replicas": replicas, "ports": ports}))
    assert len(world.schedule().placed) == 2 * replicas
    store = world.state.store
    store.nodes.endpoints_changed.clear()
    world.stop("web")
    changed = {store.allocation_of(row) for row in store.nodes.endpoints_changed[0]}
    assert changed >= {f"default/web.{ordinal}" for ordinal in range(replicas)}
    assert replicas > 1 or len(changed) == 1


@pytest.mark.parametrize(
    ("check", "node_cpu", "quota_cpu"), [("check_quota", 9000, 200), ("check_capacity", 100, 9000)]
)
@pytest.mark.parametrize("is_mutated", [False, True])
def test_block_has_no_second_copy_of_a_check(
    monkeypatch: pytest.MonkeyPatch, check: str, node_cpu: int, quota_cpu: int, is_mutated: bool
) -> None:
    world = SchedulerWorld("a1", "a2", cpu=node_cpu)
    world.submit(job(replicas=4))
    assert not world.apply(SetNamespace("default", {"cpu": quota_cpu}, (), 0, world.now_ms)).code
    if is_mutated:
        monkeypatch.setattr(checks, check, lambda *_: None)
    placements = [world.at(f"default/web.{ordinal}", node) for ordinal, node in enumerate(["a1", "a2"] * 2)]
    assert len(world.plan(*placements).placed) == (4 if is_mutated else 2)
