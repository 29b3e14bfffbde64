"""GPU jobs: parsing, allocation by device, assignment to the node, and explanations while pending."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any

import pytest

from agents.prestart.start_request import spec_of
from agents.settings import settings_from
from cluster.config.loader import load
from cluster.errors import ConfigError
from scheduler.explain.placement import check_feasible, explain
from scheduler.fsm import FSM
from scheduler.jobspec.resolve import JobFileError, resolve_object
from scheduler.model.commands import SetNodeTaints
from scheduler.model.types import GPU_LABEL, Gpus, Taint, TaintEffect
from scheduler.state.capacity.places import GPU
from tests.support.api_calls import as_json
from tests.support.budget import seeds
from tests.support.scheduler.planning import make_plan
from tests.support.scheduler.scheduler_world import STOPPED, SchedulerWorld, job
from tests.support.scheduler.state_views import whole

A100 = Gpus(4, "A100")
SELECTOR = ((GPU_LABEL, "A100"),)
CONFIG = {"agent.id": "a1", "agent.data_dir": "a", "agent.replicas": "127.0.0.1:1", "security.node_token": "t" * 16}


def cluster(**gpus: int) -> SchedulerWorld:
    world = SchedulerWorld()
    for node, count in gpus.items():
        world.register(node, gpus=Gpus(count, "A100"))
    return world


def asks(gpu: object) -> Any:
    return {"name": "train", "command": ["/bin/true"], "resources": {"requests": {"gpu": gpu}}}


def held(world: SchedulerWorld, allocation: str) -> list[int]:
    return list(world.formatted(allocation).gpus)


@pytest.mark.parametrize(("gpu", "thousandths"), [(1, 1000), ("2", 2000), (0.5, 500), ("125m", 125), ("64", 64_000)])
def test_a_job_file_asks_for_whole_gpus_or_a_share_of_one(gpu: object, thousandths: int) -> None:
    assert resolve_object(asks(gpu)).gpu_thousandths == thousandths


@pytest.mark.parametrize("gpu", ["1.5", 0, "-1", "0.0001", 65, "many", True])
def test_other_amounts_of_gpus_are_refused_with_their_field(gpu: object) -> None:
    with pytest.raises(JobFileError) as caught:
        resolve_object(asks(gpu))
    assert caught.value.details["field"] == "resources.requests.gpu"
    assert caught.value.hint


def test_fractional_gpus_share_a_device_and_whole_gpus_are_exclusive() -> None:
    world = cluster(a1=2)
    world.submit(job("half", gpu_thousandths=500, replicas=2))
    world.schedule()
    assert held(world, "default/half.0") == held(world, "default/half.1") == [0]
    world.submit(job("whole", gpu_thousandths=1000, replicas=2))
    world.schedule()
    assert held(world, "default/whole.0") == [1]
    assert world.state_of("default/whole.1") == "pending"
    world.stop("half")
    world.ends("default/half.0", STOPPED)
    world.ends("default/half.1", STOPPED)
    world.schedule()
    assert held(world, "default/whole.1") == [0]


def test_a_plan_that_would_overbook_a_device_is_refused_at_apply() -> None:
    world = cluster(a1=1)
    world.submit(job("one", gpu_thousandths=700))
    world.submit(job("two", gpu_thousandths=700))
    first, second = (world.at(f"default/{name}.0", "a1") for name in ("one", "two"))
    assert not world.plan(first).refused
    (refusal,) = world.plan(second).refused
    assert refusal.code == "no-gpu"
    assert "needs 0.7 GPU, 0.3 free" in refusal.reason
    assert not make_plan(world.state, world.now_ms).placements


def test_assignment_lists_the_devices_and_the_workload_sees_them() -> None:
    world = cluster(a1=4)
    world.submit(job("one", gpu_thousandths=1000))
    world.submit(job("two", gpu_thousandths=2000))
    world.submit(job("none"))
    world.schedule()
    told = {order.allocation: spec_of(order)["agent_env"] for order in world.state.desired_for("a1")[0]}
    assert told["default/one.0"]["CUDA_VISIBLE_DEVICES"] == "0"
    assert told["default/two.0"]["NVIDIA_VISIBLE_DEVICES"] == "1,2"
    assert "CUDA_VISIBLE_DEVICES" not in told["default/none.0"]


def test_pending_job_explains_the_shortage_on_each_node() -> None:
    world = cluster(a1=1, a2=2)
    world.register("a3")
    world.submit(job("most", gpu_thousandths=800, replicas=3))
    world.schedule()
    world.submit(job("half", gpu_thousandths=500, node_selector=SELECTOR))
    found = explain(world.state, "default/half", world.now_ms)
    assert found is not None
    assert {row.node: (row.filter, row.need, row.have) for row in found.nodes} == {
        "a1": ("gpu", "0.5 GPU", "0.2 free"),
        "a2": ("gpu", "0.5 GPU", "0.2 + 0.2 free"),
        "a3": ("node-selector", "labels skerry/gpu=A100", "none of these keys"),
    }
    assert as_json(found.nearest) == {"node": "a1", "change": "free 0.5 GPU on a1, which has 0.2 free, or request less"}
    world.stop("most")
    world.ends("default/most.0", STOPPED)
    assert explain(world.state, "default/half", world.now_ms).counts["fit"] == 1


def test_nearest_miss_is_the_node_with_the_smallest_shortage() -> None:
    world = cluster(a1=1, a2=1, a3=1)
    for node, booked in (("a1", 900), ("a2", 500), ("a3", 800)):
        world.submit(job(f"on-{node}", gpu_thousandths=booked))
        assert not world.plan(world.at(f"default/on-{node}.0", node)).refused
    world.submit(job("more", gpu_thousandths=700))
    found = explain(world.state, "default/more", world.now_ms)
    assert found is not None
    assert found.nearest.node == "a2"


def test_explanation_does_not_suggest_freeing_gpus_on_a_node_without_any() -> None:
    world = SchedulerWorld()
    world.register("plain")
    world.register("small", gpus=Gpus(2, "A100"))
    world.register("large", gpus=Gpus(4, "A100"))
    world.submit(job("shares", gpu_thousandths=600, replicas=6))
    world.schedule()
    for asked, spelled in ((1000, "1"), (3000, "3")):
        world.submit(job(f"wants-{spelled}", gpu_thousandths=asked))
        found = explain(world.state, f"default/wants-{spelled}", world.now_ms)
        assert found is not None
        assert found.nearest.change.startswith(f"free {spelled} GPU on {found.nearest.node}, which has 0.4")
    assert found.nearest.node == "large"
    world.register("large", gpus=Gpus(2, "A100"))
    found = explain(world.state, "default/wants-3", world.now_ms)
    assert found is not None
    assert found.nearest.change == "add a node with 3 GPU, or request less"


def test_request_that_fits_no_node_is_reported_immediately() -> None:
    world = cluster(a1=2)
    world.submit(job("all", gpu_thousandths=2000))
    world.schedule()
    world.apply(SetNodeTaints("a1", (Taint("kept", "", TaintEffect.NO_SCHEDULE),), (), 1))
    assert check_feasible(world.state, job("later", gpu_thousandths=2000)) is None
    never = check_feasible(world.state, job("never", gpu_thousandths=3000))
    assert never is not None
    assert "1 fail gpu" in never.message
    assert check_feasible(SchedulerWorld("plain").state, job("never", gpu_thousandths=1)) is not None


def test_node_with_fewer_gpus_keeps_its_allocations_and_gets_no_more() -> None:
    world = cluster(a1=2)
    world.submit(job("half", gpu_thousandths=500, replicas=4))
    world.schedule()
    world.register("a1", gpus=Gpus(1, "A100"))
    assert held(world, "default/half.3") == [1]
    world.stop("half")
    for ordinal in range(4):
        world.ends(f"default/half.{ordinal}")
    world.submit(job("two", gpu_thousandths=1000, replicas=2))
    world.schedule()
    assert (held(world, "default/two.0"), world.state_of("default/two.1")) == ([0], "pending")


def check(state: FSM) -> None:
    """No device is overallocated, and its free capacity is exactly the part that is neither allocated nor held."""
    store, booked = state.store, Counter[tuple[int, int]]()
    for slot, rows in enumerate(store.nodes.rows):
        for row in rows:
            if (share := store.attempts.gpus.get(row)) is not None:
                assert len(set(share.devices)) == len(share.devices)
                booked.update({(slot, device): share.thousandths for device in share.devices})
        for placeholder in store.placeholders.on.get(slot, {}).values():
            shares = {key: amount for key, amount in placeholder.place.items() if key.startswith(GPU)}
            booked.update({(slot, int(key.removeprefix(GPU))): amount for key, amount in shares.items()})
    assert all(amount <= 1000 for amount in booked.values())
    for slot in range(len(store.nodes)):
        free = store.nodes.gpus.free_of(slot)
        count = store.nodes.entries[slot].gpus.count
        assert free == [1000 * (device < count) - booked[slot, device] for device in range(len(free))]


@pytest.mark.parametrize("seed", seeds(12, in_ci=3))
@pytest.mark.usefixtures("stops_without_a_place")
def test_devices_are_never_overallocated_in_random_histories(seed: int) -> None:
    rng, world = Random(seed), cluster(a1=1, a2=3, a3=4)
    names = [f"j{number}" for number in range(8)]
    for step in range(40):
        name = rng.choice(names)
        gpu = rng.choice((0, 230, 470, 500, 1000, 2000))
        if rng.random() < 0.6:
            world.submit(job(name, gpu_thousandths=gpu, replicas=rng.randint(1, 4)))
        else:
            world.stop(name)
        assert not world.schedule().refused, "a plan for the present state stands"
        for node in ("a1", "a2", "a3"):
            for stop in world.state.desired_for(node)[1]:
                if rng.random() < 0.7:
                    world.report(stop.allocation, "exited", STOPPED, node=node, epoch=stop.epoch)
        check(world.state)
        if step == 20:
            again = FSM()
            again.restore(world.state.index, world.state.term, [b"".join(world.state.freeze().chunks())])
            assert whole(again) == whole(world.state)
            world.state = again
            check(world.state)


def test_an_agent_offers_the_gpus_of_its_configuration() -> None:
    assert settings_from(load(environ={}, flags=CONFIG | {"agent.gpus": "4:A100"})).gpus == A100
    assert not settings_from(load(environ={}, flags=CONFIG)).gpus.count
    for wrong in ("A100", "0:A100", "99:A100", "4:A 100", "4"):
        with pytest.raises(ConfigError):
            settings_from(load(environ={}, flags=CONFIG | {"agent.gpus": wrong}))
