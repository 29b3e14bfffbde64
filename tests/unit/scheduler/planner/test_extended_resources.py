"""Storage, extended resources and UDP ports: job file, allocation and explanations."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from scheduler.engine.capacity import NAMES_MAX
from scheduler.errors import JobFileError
from scheduler.explain.placement import check_feasible, explain
from scheduler.fsm import FSM
from scheduler.jobspec.resolve import job_from_object, resolve_object
from scheduler.model.resources import RESOURCES, amounts_by_name, requests_of
from scheduler.model.responses.explain import Explanation
from scheduler.model.types import ResolvedJob
from scheduler.planner.planner import Planner
from tests.support.api_calls import as_json
from tests.support.scheduler.planning import make_plan
from tests.support.scheduler.scheduler_world import GIB, STOPPED, SchedulerWorld, job
from tests.support.scheduler.state_queries import node_detail
from tests.support.scheduler.state_views import whole

FPGA = "example.com/fpga"
DONGLE = "example.com/dongle"


def asks(requests: dict[str, Any], **fields: Any) -> ResolvedJob:
    return resolve_object({"name": "web", "command": ["/bin/true"], "resources": {"requests": requests}, **fields})


def explained(world: SchedulerWorld, name: str = "default/web") -> Explanation:
    found = explain(world.state, name, world.now_ms)
    assert found is not None
    return found


def test_job_file_requests_them_next_to_cpu_and_memory() -> None:
    spec = asks({"cpu": 1, "ephemeral-storage": "2Gi", FPGA: 2, DONGLE: "1"})
    assert (spec.storage_bytes, spec.extended) == (2 * GIB, {DONGLE: 1, FPGA: 2})
    amounts = amounts_by_name(requests_of(spec), spec.gpu_thousandths)
    assert [amounts.pop(name) for name in (*RESOURCES, DONGLE, FPGA)] == [1000, 64 << 20, 64, 2 * GIB, 1, 2]
    assert amounts == {}


@pytest.mark.parametrize("requests", [{}, {"cpu": 1}, {"ephemeral-storage": "2Gi", FPGA: 2}])
def test_parsed_job_file_round_trips_through_the_api(requests: dict[str, Any]) -> None:
    written = {"name": "web", "command": ["/bin/true"], "resources": {"requests": requests}}
    sent = msgspec.json.decode(msgspec.json.encode(job_from_object(written)))
    assert resolve_object(sent) == resolve_object(written)


@pytest.mark.parametrize(
    ("requests", "field", "reason"),
    [
        ({FPGA: 0}, FPGA, "not a whole number"),
        ({FPGA: "1.5"}, FPGA, "not a whole number"),
        ({FPGA: True}, FPGA, "not a whole number"),
        ({"fpga/": 1}, "fpga/", "invalid resource name"),
        ({"kubernetes.io/batch": 1}, "kubernetes.io/batch", "invalid resource name"),
        ({"ephemeral-storage": "1m"}, "ephemeral-storage", "thousandths of a byte"),
        ({f"x.io/r{number}": 1 for number in range(17)}, "", "17 extended resources, more than 16"),
    ],
)
def test_invalid_amount_is_rejected_with_its_field(requests: Any, field: str, reason: str) -> None:
    with pytest.raises(JobFileError, match=reason) as caught:
        asks(requests)
    assert caught.value.details["field"] == f"resources.requests.{field}".rstrip(".")
    assert caught.value.hint


def test_only_nodes_with_enough_free_capacity_are_chosen() -> None:
    world = SchedulerWorld("a1")
    world.register("a2", storage=10 * GIB, extended={FPGA: 3})
    world.submit(asks({FPGA: 2, "ephemeral-storage": "4Gi"}, replicas=2))
    world.schedule()
    assert [world.state_of(f"default/web.{n}") for n in (0, 1)] == ["placed", "pending"]
    found = explained(world)
    assert {row.node: (row.filter, row.need, row.have) for row in found.nodes} == {
        "a1": ("ephemeral-storage", 4 * GIB, 0),
        "a2": (FPGA, 2, 1),
    }
    assert found.counts[FPGA] == found.counts["ephemeral-storage"] == 1
    assert found.reason.endswith(
        "0 of 2 nodes fit: 1 fail ephemeral-storage, 1 fail example.com/fpga; nearest is a2: "
        "free 1 more example.com/fpga on a2, or request at most 1 instead of 2"
    )
    node = node_detail(world.state, "a2")
    assert node is not None
    assert node.allocated == {
        "cpu_millicores": 100, "memory_bytes": 64 << 20, "pids": 64, "storage_bytes": 4 * GIB, FPGA: 2
    }  # fmt: skip
    world.stop()
    world.ends("default/web.0", STOPPED)
    assert node_detail(world.state, "a2").allocated.get(FPGA, 0) == 0


def test_the_nearest_node_is_one_that_has_the_resource() -> None:
    world = SchedulerWorld("a1")
    world.register("a2", extended={FPGA: 2})
    world.submit(asks({FPGA: 2}, replicas=2))
    world.schedule()
    assert as_json(explained(world).nearest) == {"node": "a2", "change": "free 2 more example.com/fpga on a2"}


def test_explanation_never_suggests_requesting_zero() -> None:
    world = SchedulerWorld("a1", cpu=200)
    world.submit(job("full", replicas=2))
    world.schedule()
    world.submit(job(extended={FPGA: 1}))
    assert explained(world).nearest.change == "free 100m more cpu on a1; add a node with 1 example.com/fpga"
    verdict = check_feasible(world.state, job("more", extended={FPGA: 1}))
    assert verdict is not None
    assert verdict.message.endswith("no node could ever hold it, even empty: 1 fail example.com/fpga")
    assert verdict.details["nearest"]["change"] == "add a node with 1 example.com/fpga"


@pytest.mark.parametrize(
    ("first", "code", "reason"),
    [
        ({"storage_bytes": 600}, "no-ephemeral-storage", "needs 600 ephemeral-storage, 400 of 1000 are free"),
        ({"extended": {FPGA: 2}}, "no-resource", "needs 2 example.com/fpga, 1 of 3 are free"),
        ({"extended": {DONGLE: 1}}, "no-resource", "needs 1 example.com/dongle, 0 of 0 are free"),
    ],
)
def test_a_stale_plan_cannot_overfill_a_node(first: dict[str, Any], code: str, reason: str) -> None:
    world = SchedulerWorld()
    world.register("a1", storage=1000, extended={FPGA: 3})
    world.submit(job(replicas=2, **first))
    refused = world.plan(world.at("default/web.0", "a1"), world.at("default/web.1", "a1")).refused
    assert (refused[-1].code, refused[-1].reason) == (code, reason)
    assert len(refused) == (2 if DONGLE in first.get("extended", {}) else 1)


def test_tcp_and_udp_ports_with_one_number_do_not_conflict() -> None:
    world = SchedulerWorld("a1")
    for name, ports in (("dns", {"ports": (53,), "udp": (53,)}), ("late", {"udp": (53,)}), ("web", {"ports": (80,)})):
        world.submit(job(name, **ports))
    world.schedule()
    assert [world.state_of(f"default/{name}.0") for name in ("dns", "late", "web")] == ["placed", "pending", "placed"]
    node = node_detail(world.state, "a1")
    assert node is not None
    assert node.ports == [53, 80, "53/UDP"]
    change = explained(world, "default/late").nearest.change
    assert change == "free port 53/UDP on a1 (held by default/dns.0)"
    assert world.plan(world.at("default/late.0", "a1")).refused[0].reason == "port 53/UDP is taken on the node"


def test_udp_ports_do_not_imply_a_network() -> None:
    dns = {"name": "dns", "hostPort": 53, "protocol": "UDP"}
    spec = asks({}, ports=[dns, {"name": "tcp", "hostPort": 53}])
    assert (spec.workload.network, spec.workload.host_ports()) == ("", ((53, "UDP"), (53, "TCP")))
    assert asks({}, ports=[{"name": "tcp", "hostPort": 53}]).workload.protocols == ()


def test_newly_advertised_resource_unblocks_its_job() -> None:
    world = SchedulerWorld("a1")
    kept = Planner(world.state)
    world.submit(job(extended={FPGA: 1}))
    assert kept.plan(world.now_ms).blocked == ("default/web",)
    world.register("a2", extended={FPGA: 1})
    (placement,) = kept.plan(world.now_ms).placements
    assert placement.node == "a2"


def test_unused_resource_names_free_their_slots() -> None:
    """Replicas that started at different times use different slots for a name, but must make the same decisions."""
    world = SchedulerWorld()
    for number in range(NAMES_MAX // 16):
        world.register(f"a{number}", extended={f"x.io/r{number}-{index}": 1 for index in range(16)})
    refused = world.register("late", extended={FPGA: 1})
    assert refused.code == "too-many-resources"
    assert node_detail(world.state, "late") is None
    world.submit(job(extended={"x.io/r0-0": 1}))
    world.schedule()
    assert world.register("a0", extended={f"x.io/s{number}": 1 for number in range(15)}).outcome == "updated"
    again = FSM()
    again.restore(world.state.index, 1, world.state.freeze().chunks())
    assert again.store.nodes.capacities.resources != world.state.store.nodes.capacities.resources
    assert whole(again) == whole(world.state)
    for state in (world.state, again):
        assert not state.store.nodes.capacities.can_track(None, [FPGA]), "what an attempt still holds counts"
        assert state.store.nodes.capacities.can_track(None, ["x.io/r0-0"])
    world.stop()
    world.ends("default/web.0", STOPPED)
    assert world.register("late", extended={FPGA: 1}).outcome == "registered"
    world.submit(job("next", extended={FPGA: 1}))
    assert [placement.node for placement in make_plan(world.state, world.now_ms).placements] == ["late"]


def test_returning_resource_name_keeps_its_slot() -> None:
    world = SchedulerWorld()
    for extended in ({FPGA: 1}, {}, {FPGA: 1, DONGLE: 1}):
        world.register("a1", extended=extended)
    world.submit(asks({FPGA: 1, DONGLE: 1}))
    assert world.schedule().placed


def test_lower_priority_is_preempted_for_an_extended_resource() -> None:
    world = SchedulerWorld()
    world.register("a1", extended={FPGA: 1})
    world.submit(job("low", extended={FPGA: 1}))
    world.schedule()
    world.submit(job("high", extended={FPGA: 1}, priority=5))
    (placement,) = make_plan(world.state, world.now_ms).placements
    assert [name for name, _ in placement.victims or ()] == ["default/low.0"]


def test_request_for_an_unknown_resource_is_its_own_class() -> None:
    world = SchedulerWorld("a1")
    planner = Planner(world.state)
    world.submit(job("plain"))
    assert len(planner.plan(world.now_ms).placements) == 1
    world.submit(job("special", extended={"example.com/fpga": 1}))
    assert [placement.allocation for placement in planner.plan(world.now_ms).placements] == ["default/plain.0"]
