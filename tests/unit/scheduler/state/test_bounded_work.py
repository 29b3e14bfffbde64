"""No step of a replica costs the product of two counts that a tenant controls. The tests count work, not time."""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from cluster.auth import Caller, Scope
from cluster.errors import Forbidden
from scheduler.api.endpoints.catalog import NamespaceQuery
from scheduler.api.endpoints.exports import ExportHandlers, _is_small
from scheduler.api.security.access import admitted_job
from scheduler.controllers.worker import DECISIONS
from scheduler.errors import JobFileError
from scheduler.fsm import FSM
from scheduler.jobspec.resolve import resolve_object
from scheduler.jobspec.schema import PREFERRED, REQUIRED
from scheduler.model import commands
from scheduler.model.limits import JOB_ITEMS_MAX, LIMITS, SERVICES_PER_JOB_MAX
from scheduler.model.networking.catalog import ServicePort, ServiceSpec
from scheduler.model.networking.network import ClusterNetwork
from scheduler.model.types import ResolvedJob
from scheduler.planner.planner import FAILED_CYCLES_MAX, Planner
from scheduler.sessions.catalog import CatalogPublisher
from scheduler.state.apply.jobs.deployment import rollout_due
from scheduler.state.catalog.feed import CatalogFeed, Cursor
from scheduler.state.catalog.parts import STEP_ENTRIES
from tests.support.api_calls import api_call
from tests.support.scheduler.scheduler_world import SchedulerWorld

SMALL = {"requests": {"cpu": "1m", "memory": "1Mi", "pids": 1}}


def spec(name: str, namespace: str = "noisy", **fields: Any) -> ResolvedJob:
    return resolve_object({"name": name, "namespace": namespace, "command": ["/bin/true"], "resources": SMALL} | fields)


def submit(world: SchedulerWorld, name: str, namespace: str = "noisy", **fields: Any) -> None:
    result = world.submit(spec(name, namespace, **fields))
    assert not result.code, result.message


def calls_in(work: Callable[[], object]) -> int:
    """Count the calls of Python functions."""
    count = 0

    def observe(frame: object, event: str, argument: object) -> None:
        nonlocal count
        count += event == "call"

    sys.setprofile(observe)
    try:
        work()
    finally:
        sys.setprofile(None)
    return count


def expressions(count: int, values: int = 1) -> dict[str, Any]:
    listed = [f"v{number}" for number in range(values)]
    return {"matchExpressions": [{"key": f"k{n}", "operator": "NotIn", "values": listed} for n in range(count)]}


def pod_terms(count: int, key: str = "", **more: Any) -> list[dict[str, Any]]:
    return [{"topologyKey": key or f"t{n}", "labelSelector": expressions(1), **more} for n in range(count)]


def node_terms(*terms: dict[str, Any]) -> dict[str, Any]:
    return {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": list(terms)}}}


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"affinity": node_terms(*[expressions(32)] * 5)}, "160 labels and expressions in total"),
        ({"affinity": node_terms(expressions(9, 256))}, "2304 values in total"),
        (
            {"affinity": {"podAffinity": {REQUIRED: pod_terms(17)}, "podAntiAffinity": {REQUIRED: pod_terms(16)}}},
            "33 pod affinity terms",
        ),
        ({"affinity": node_terms(*[expressions(32, 256)] * 32)}, f"affinity: the job has more than {JOB_ITEMS_MAX}"),
        ({"unknown": [[]] * 500_000}, f"more than {JOB_ITEMS_MAX} values"),
    ],
    ids=["expressions", "values", "terms", "items", "unknown-field"],
)
def test_nested_lists_of_a_job_are_limited_in_total(fields: dict[str, Any], why: str) -> None:
    def refuse() -> None:
        with pytest.raises(JobFileError, match=why):
            spec("web", **fields)

    assert calls_in(refuse) < 50_000


@pytest.mark.parametrize("key", ["", "skerry/node"], ids=["invented-keys", "real-key"])
def test_rules_of_jobs_without_workloads_cost_another_namespace_little(key: str) -> None:
    world = SchedulerWorld("a1", "a2")
    preferred = [{"weight": 1, "podAffinityTerm": term} for term in pod_terms(2, key)]
    for number in range(100):
        affinity = {"podAntiAffinity": {REQUIRED: pod_terms(20, key or f"t{number}"), PREFERRED: preferred}}
        submit(world, f"idle{number}", replicas=0, affinity=affinity)
    submit(world, "web", "shop", affinity={"podAntiAffinity": {PREFERRED: preferred}})
    assert calls_in(world.schedule) < 2_000
    assert world.state_of("shop/web.0") == "placed"


@pytest.mark.parametrize(
    ("limit", "fields"),
    [
        ("affinity-terms", {"affinity": {"podAntiAffinity": {REQUIRED: pod_terms(32)}}}),
        ("dependencies", {"depends_on": [f"db{number}" for number in range(32)]}),
    ],
)
def test_rules_that_name_other_jobs_have_a_share(limit: str, fields: dict[str, Any]) -> None:
    world = SchedulerWorld("a1")
    for number in range(LIMITS[limit].share // 32):
        submit(world, f"web{number}", **fields)
    assert limit in world.submit(spec("web", **fields)).message
    submit(world, "web", "shop", **fields)


def test_anti_affinity_holds_after_a_restore_and_ignores_idle_jobs() -> None:
    world = SchedulerWorld("a1")
    submit(world, "db")
    world.schedule()
    for number in range(300):
        submit(world, f"idle{number}", replicas=0)
    world.state.restore(world.state.index, 1, list(world.state.freeze().chunks()))
    submit(world, "web", affinity={"podAntiAffinity": {REQUIRED: pod_terms(32, "skerry/node")}})
    assert calls_in(world.schedule) < 32 * 300
    assert world.state_of("noisy/web.0") == "pending"


def test_placing_a_reader_does_not_look_at_all_readers_of_its_volume() -> None:
    world = SchedulerWorld("a1")
    volumes = {"volumes": [{"name": "v", "local": {"name": "v"}}]}
    fields = volumes | {"volumeMounts": [{"name": "v", "mountPath": "/v", "readOnly": True}]}
    submit(world, "readers", replicas=200, **fields)
    while world.schedule().placed:
        pass
    submit(world, "reader", **fields)
    assert calls_in(lambda: world.plan(world.at("noisy/reader.0", "a1"))) < 500
    row = world.state.store.volumes.named.get("noisy/v")
    assert row is not None
    assert len(world.state.store.volumes.users(row)) == 201


def test_stalled_rollout_does_not_match_every_revision_against_every_service() -> None:
    world = SchedulerWorld("a1")
    for number in range(200):
        put_service(world, f"s{number}", app="web", tier="other")
    for version in range(11):
        submit(world, "web", labels={"app": "web"}, env={"V": str(version)}, strategy={"auto_rollback": True})
    assert calls_in(lambda: rollout_due(world.state.store, world.now_ms + 3_600_000)) < 1_000


def test_invented_label_keys_leave_nothing_in_the_topology() -> None:
    topology = SchedulerWorld("a1").state.store.nodes.topology()
    assert len({id(topology.domains(f"k{number}")) for number in range(100)}) == 1
    assert len({id(topology.values(f"k{number}")) for number in range(100)}) == 1


def test_node_affinity_is_evaluated_once_for_a_whole_plan() -> None:
    world = SchedulerWorld("a1", "a2")
    submit(world, "web", replicas=40, affinity=node_terms(*[expressions(32, 16)] * 4))
    assert calls_in(world.schedule) < 40 * 500
    assert world.state.store.jobs.by_id["noisy/web"].live == 40


@pytest.mark.parametrize("reach", [{"namespaces": ["shop"]}, {"namespaceSelector": {}}], ids=["listed", "selected"])
def test_tenant_cannot_keep_other_namespaces_off_a_pool(reach: dict[str, Any]) -> None:
    store, tenant = FSM().store, Caller(scope=Scope.SUBMIT, namespaces=("noisy",))
    job = spec("wall", affinity={"podAntiAffinity": {REQUIRED: pod_terms(1, "skerry/pool", **reach)}})
    with pytest.raises(Forbidden):
        admitted_job(tenant, store, job)
    admitted_job(Caller(scope=Scope.SUBMIT), store, job)
    own = spec("wall", affinity={"podAntiAffinity": {REQUIRED: pod_terms(1, "skerry/pool", namespaces=["noisy"])}})
    admitted_job(tenant, store, own)


@pytest.mark.parametrize("jobs", [100, 700], ids=["short-queue", "long-queue"])
def test_unschedulable_jobs_of_a_high_priority_do_not_starve_another_namespace(jobs: int) -> None:
    world = SchedulerWorld("a1")
    for number in range(jobs):
        submit(world, f"stuck{number}", priority=1000, nodeSelector={"never": f"v{number}"})
    submit(world, "web", "shop")
    planner = Planner(world.state)
    for _ in range(FAILED_CYCLES_MAX + 1):
        world.state.store.jobs.unblock_events += 1  # as after any stop or exit
        if placements := planner.plan(world.now_ms, limit=DECISIONS).placements:
            break
    assert [placement.allocation for placement in placements] == ["shop/web.0"]


def test_report_does_not_examine_a_dependency_once_for_each_waiting_job() -> None:
    world = SchedulerWorld("a1")
    submit(world, "db", replicas=2)
    world.schedule()
    for number in range(400):
        submit(world, f"web{number}", depends_on=["db", "missing"])
    assert calls_in(lambda: world.runs("noisy/db.0")) < 400
    assert calls_in(lambda: world.runs("noisy/db.1")) < 400 * 12


def put_service(world: SchedulerWorld, name: str, ports: int = 1, **selector: str) -> str:
    listed = tuple(ServicePort(name=f"p{number}", port=number + 1, target_port=80) for number in range(ports))
    code: str = world.apply(
        commands.PutService(ServiceSpec(name=name, namespace="noisy", selector=selector, ports=listed))
    ).code
    return code


@pytest.mark.parametrize("restored", [False, True])
def test_few_services_can_select_one_job_whichever_comes_first(restored: bool) -> None:
    world = SchedulerWorld("a1")
    submit(world, "web", labels={"app": "web"})
    assert not any(put_service(world, f"web{number}", app="web") for number in range(SERVICES_PER_JOB_MAX))
    assert not any(put_service(world, f"db{number}", app="db") for number in range(SERVICES_PER_JOB_MAX + 1))
    if restored:
        world.state.restore(world.state.index, 1, list(world.state.freeze().chunks()))
    assert put_service(world, "another", app="web") == "selected-too-often"
    assert put_service(world, "web0", ports=2, app="web") == ""
    assert world.submit(spec("db", labels={"app": "db"})).code == "selected-too-often"
    assert world.submit(spec("web", labels={"app": "db"})).code == "selected-too-often"
    submit(world, "web", labels={"app": "other"})
    assert put_service(world, "another", app="web") == ""


def test_catalog_is_derived_and_encoded_in_small_steps() -> None:
    world = SchedulerWorld("a1")
    for number in range(300):
        submit(world, f"web{number}", replicas=0, labels={"app": "web"}, ports=[{"containerPort": 80}])
    feed = CatalogFeed(world.state)
    feed.refresh()
    for number in range(SERVICES_PER_JOB_MAX):
        put_service(world, f"web-{number}", ports=32, app="web")
    for number in range(300):
        put_service(world, f"unrelated{number}", app=f"v{number}")
    assert not feed.advance(STEP_ENTRIES // 5)
    assert len(feed.catalog.services) < 300 + SERVICES_PER_JOB_MAX
    feed.refresh()

    pages = list(feed.updates(1, Cursor()))
    assert len(pages) > 2
    submit(world, "web0", replicas=0, labels={"app": "other"}, ports=[{"containerPort": 80}])
    assert calls_in(feed.refresh) < 4 * SERVICES_PER_JOB_MAX * 300
    assert "noisy/web0" not in feed.catalog.services["noisy/web-0"].jobs


@pytest.mark.parametrize("name_all_jobs", [True, False])
def test_catalog_work_for_a_job_does_not_grow_with_its_neighbours(name_all_jobs: bool) -> None:
    def calls_beside(neighbours: int) -> int:
        world = SchedulerWorld("a1", network=ClusterNetwork())
        submit(world, "neighbour", replicas=neighbours)
        world.schedule()
        for ordinal in range(neighbours):
            world.report(f"noisy/neighbour.{ordinal}", "running", address=f"10.192.0.{ordinal + 2}")
        feed, calls = CatalogFeed(world.state, name_all_jobs=name_all_jobs), 0
        feed.refresh()
        for app in ("web", "renamed"):
            submit(world, "web", labels={"app": app}, ports=[{"containerPort": 80}])
            world.schedule()
            calls += calls_in(feed.refresh)
        return calls

    calls_beside(1)  # fills caches
    assert calls_beside(50) < 1.2 * calls_beside(1)


def test_export_of_few_entries_with_many_combinations_is_not_small() -> None:
    world = SchedulerWorld("a1")
    submit(world, "web", replicas=40, labels={"app": "web"}, ports=[{"containerPort": 80}])
    world.schedule()
    feed = CatalogFeed(world.state)
    feed.refresh()
    assert _is_small(feed.catalog)
    for number in range(8):
        put_service(world, f"web{number}", ports=64, app="web")
    feed.refresh()
    assert not _is_small(feed.catalog)


async def test_tenant_cannot_export_every_combination() -> None:
    world = SchedulerWorld("a1")
    submit(world, "web", replicas=40, labels={"app": "web"}, ports=[{"containerPort": 80}])
    world.schedule()
    for number in range(8):
        put_service(world, f"web{number}", ports=64, app="web")
    services: Any = SimpleNamespace(read_barrier=AsyncMock(), catalog=CatalogPublisher(CatalogFeed(world.state), {}))

    async def export(namespace: str) -> bytes:
        call = api_call(query=NamespaceQuery(), caller=Caller(scope=Scope.READ, namespaces=(namespace,)))
        return await ExportHandlers(services).prometheus(call)

    with pytest.raises(Forbidden, match="targets"):
        await export("noisy")
    assert await export("shop") == b"[]"
