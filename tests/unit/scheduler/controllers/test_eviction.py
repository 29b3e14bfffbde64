"""An allocation is evicted when its `tolerationSeconds` for a NoExecute taint expires, and no sooner."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import UNSET
from msgspec.structs import replace
from structlog import get_logger

from scheduler.controllers.eviction import IDLE_S, PAUSE_S, EvictionController
from scheduler.explain.placement import explain
from scheduler.fsm import FSM
from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.commands import Evict, SetNodeTaints, decode
from scheduler.model.types import OUT_OF_SERVICE, Taint, TaintEffect, Toleration
from scheduler.state.apply.nodes.attributes import eviction_due
from tests.support.scheduler.scheduler_world import SchedulerWorld, job

GONE, BACK = Taint("gone", "", TaintEffect.NO_EXECUTE), (("gone", ""),)
OTHER = Taint("other", "", TaintEffect.NO_EXECUTE)


def stays(seconds: Any, key: str = "gone") -> Toleration:
    return Toleration(key, "Exists", effect="NoExecute", seconds=seconds)


def running(*tolerations: Toleration, replicas: int = 1) -> SchedulerWorld:
    world = SchedulerWorld("a1", "a2")
    world.submit(job(tolerations=tolerations, replicas=replicas))
    for ordinal in range(replicas):
        world.plan(world.at(f"default/web.{ordinal}", "a1"))
        world.runs(f"default/web.{ordinal}")
    return world


def taint(world: SchedulerWorld, *put: Taint, remove: Any = ()) -> None:
    assert not world.apply(SetNodeTaints("a1", put, remove, world.now_ms)).code


def looks(world: SchedulerWorld, after_s: float = 0.0) -> str:
    """Advance the clock by `after_s`, apply the evictions that are due, and return the allocation's state."""
    world.now_ms += round(1000 * after_s)
    command, _ = eviction_due(world.state.store, world.now_ms, list(world.state.store.nodes.evicting))
    if command is not None:
        world.apply(command)
        assert eviction_due(world.state.store, world.now_ms, list(world.state.store.nodes.evicting))[0] is None, (
            "once is enough"
        )
    return world.state_of("default/web.0")


def test_allocation_moves_when_its_toleration_expires() -> None:
    world = running(stays(30))
    taint(world, GONE)
    assert looks(world, 29.999) == "running"
    assert looks(world, 0.001) == "stopping"
    world.ends("default/web.0")
    world.schedule()
    assert (world.formatted("default/web.0").node, world.state_of("default/web.0")) == ("a2", "placed")


def test_removing_a_taint_cancels_eviction_and_a_new_taint_restarts_the_timer() -> None:
    world = running(stays(30))
    taint(world, GONE)
    assert looks(world, 20) == "running"
    taint(world, remove=BACK)
    assert looks(world, 20) == "running"
    taint(world, GONE)
    assert (looks(world, 20), looks(world, 10)) == ("running", "stopping")


def test_another_taint_or_reregistration_does_not_restart_the_timer() -> None:
    world = running(stays(30), stays(UNSET, "other"))
    taint(world, GONE)
    world.now_ms += 20_000
    taint(world, OTHER)
    world.register("a1", cpu=5000)
    assert (looks(world, 9), looks(world, 1)) == ("running", "stopping")


def test_first_matching_toleration_and_first_expiring_taint_apply() -> None:
    world = running(stays(30), stays(5), stays(UNSET, "other"))
    taint(world, GONE, OTHER)
    assert (looks(world, 29), looks(world, 1)) == ("running", "stopping")
    world = running(stays(30), stays(10, "other"))
    taint(world, GONE, OTHER)
    assert (looks(world, 9), looks(world, 1)) == ("running", "stopping")


def test_new_allocations_avoid_nodes_that_would_evict_them() -> None:
    """Otherwise the allocation would be placed and evicted repeatedly while no other node has capacity."""
    world = SchedulerWorld("a1")
    taint(world, GONE)
    world.submit(job(tolerations=(stays(30), stays(UNSET))))
    world.schedule()
    assert world.plan(world.at("default/web.0", "a1")).refused[0].code == "node-tainted"
    found = explain(world.state, "default/web", world.now_ms)
    assert found is not None
    assert "1 fail taints" in found.reason
    taint(world, remove=BACK)
    world.schedule()
    assert world.state_of("default/web.0") == "placed"


def test_old_allocation_uses_the_tolerations_of_its_revision() -> None:
    """Otherwise a rolling update would stop all allocations at once."""
    rolling = resolve_object(
        {"name": "web", "command": ["/bin/sleep", "9"], "strategy": {"rollingUpdate": {"maxUnavailable": 1}}}
    ).update
    world = running(stays(UNSET), replicas=3)
    taint(world, GONE)
    world.now_ms += 100_000
    world.submit(job(tolerations=(stays(30),), replicas=3, update=rolling))
    looks(world)
    states = [world.state_of(f"default/web.{ordinal}") for ordinal in range(3)]
    assert states.count("stopping") == 1


@pytest.mark.parametrize(
    ("before", "now", "leaves_s"),
    [
        ((stays(30),), (stays(UNSET),), 30),
        ((stays(30),), (), 30),
        ((), (stays(30),), 0),
        ((), (stays(UNSET),), 0),
        ((stays(UNSET),), (stays(30),), None),
    ],
)
def test_allocation_awaiting_rollout_is_evicted_by_its_own_revision(before: Any, now: Any, leaves_s: Any) -> None:
    """A canary may wait for days. Meanwhile, allocations of the old revision must still leave a tainted node."""
    canary = resolve_object({"name": "web", "command": ["/bin/sleep", "9"], "strategy": {"canary": 1}}).update
    world = running(*before, replicas=2)
    world.submit(job(tolerations=now, replicas=2, update=canary))
    (old,) = (name for name in ("default/web.0", "default/web.1") if world.state_of(name) == "running")
    taint(world, GONE)
    if leaves_s:
        looks(world, leaves_s - 1)
        assert world.state_of(old) == "running"
    looks(world, 1)
    assert world.state_of(old) == ("running" if leaves_s is None else "stopping")


def test_rollback_does_not_backdate_a_taint() -> None:
    canary = resolve_object({"name": "web", "command": ["/bin/sleep", "9"], "strategy": {"canary": 1}}).update
    world = running(stays(30), replicas=2)
    world.submit(job(tolerations=(stays(UNSET),), replicas=2, update=canary))
    (old,) = (name for name in ("default/web.0", "default/web.1") if world.state_of(name) == "running")
    world.now_ms += 100_000
    taint(world, GONE)
    world.submit(job(tolerations=(stays(30),), replicas=2, update=canary))
    looks(world, 29)
    assert world.state_of(old) == "running"


def test_stopping_allocation_on_an_out_of_service_node_is_replaced() -> None:
    """The node will never report the exit, and the stop is ordered only once."""
    world = running(stays(30, ""))
    taint(world, GONE)
    assert looks(world, 30) == "stopping"
    world.lose("a1")
    taint(world, Taint(OUT_OF_SERVICE, "", TaintEffect.NO_EXECUTE))
    looks(world)
    world.schedule()
    assert world.formatted("default/web.0").node == "a2"


def test_timer_survives_leader_change_and_restore() -> None:
    world = running(stays(30))
    taint(world, GONE)
    looks(world, 20)
    restored = FSM()
    restored.restore(world.state.index, world.state.term, world.state.freeze().chunks())
    assert restored.digest() == world.state.digest()
    world.state = restored
    assert (looks(world, 9), looks(world, 1)) == ("running", "stopping")


def test_explain_shows_the_time_until_eviction() -> None:
    world = running(stays(30))
    taint(world, GONE)
    found = explain(world.state, "default/web", world.now_ms + 10_000)
    assert found is not None
    assert "evicted when tolerationSeconds runs out: 1 on a1, the first in 20 s" in found.reason


def test_controller_evicts_only_the_expired_allocation() -> None:
    world, proposed = running(stays(1)), list[commands.Command]()
    taint(world, GONE)

    async def propose(data: bytes, *, timeout_s: float) -> None:
        proposed.append(decode(data))
        world.apply(proposed[-1])

    async def look() -> None:
        consensus: Any = SimpleNamespace(propose=propose)
        keeper = EvictionController(
            consensus=consensus, state=world.state, wall_ms=lambda: world.now_ms, log=get_logger()
        )
        with suppress(TimeoutError):
            await asyncio.wait_for(keeper.run(), 0.02)

    asyncio.run(look())
    assert proposed == []
    world.now_ms += 1000
    asyncio.run(look())
    assert proposed == [Evict(("a1",), world.now_ms)]
    assert world.state_of("default/web.0") == "stopping"


def test_idle_controller_wakes_when_a_node_is_tainted() -> None:
    """Otherwise an allocation with a one-second toleration would stay until the controller's next pass."""
    world, told = running(stays(1)), list[commands.Command]()

    async def wait() -> None:
        heard = asyncio.Event()

        async def propose(data: bytes, *, timeout_s: float) -> None:
            told.append(decode(data))
            world.apply(told[-1])
            heard.set()

        consensus: Any = SimpleNamespace(propose=propose)
        keeper = EvictionController(
            consensus=consensus, state=world.state, wall_ms=lambda: world.now_ms, log=get_logger()
        )
        looking = asyncio.create_task(keeper.run())
        await asyncio.sleep(2 * PAUSE_S)
        taint(world, GONE)
        world.now_ms += 1000
        keeper.applied(world.state.index)
        async with asyncio.timeout(IDLE_S / 3):
            await heard.wait()
        looking.cancel()

    asyncio.run(wait())
    assert told == [Evict(("a1",), world.now_ms)]


class Pod:
    """Compare with the rule in the Kubernetes documentation, for one node whose taints are added at various times."""

    def __init__(self, tolerations: tuple[Toleration, ...], placed_ms: int) -> None:
        self.tolerations, self.placed_ms = tolerations, placed_ms

    def leaves_ms(self, taints: dict[str, int]) -> float:
        ends = [float("inf")]
        for key, came_ms in taints.items():
            matching = [toleration for toleration in self.tolerations if toleration.key in ("", key)]
            if not matching:
                return came_ms
            if matching[0].seconds is not UNSET:
                ends.append(max(came_ms, self.placed_ms) + 1000 * matching[0].seconds)
        return min(ends)


KEYS = st.sampled_from(["gone", "other", ""])
TOLERATIONS = st.lists(st.builds(stays, st.one_of(st.just(UNSET), st.integers(1, 20)), KEYS), max_size=3).map(tuple)
STEPS = st.lists(
    st.tuples(st.sampled_from(["taint", "untaint", "look"]), st.sampled_from([GONE, OTHER]), st.integers(0, 9)),
    max_size=12,
)


@given(tolerations=TOLERATIONS, steps=STEPS)
def test_toleration_seconds_match_kubernetes(
    tolerations: tuple[Toleration, ...], steps: list[tuple[str, Taint, int]]
) -> None:
    world = running(*(replace(toleration) for toleration in tolerations))
    pod, taints = Pod(tolerations, world.now_ms), dict[str, int]()
    for do, which, after_s in steps:
        looks(world, after_s)
        if world.state_of("default/web.0") == "running":
            if do == "taint":
                taints.setdefault(which.key, world.now_ms)
                taint(world, which)
            elif do == "untaint" and taints.pop(which.key, None) is not None:
                taint(world, remove=((which.key, ""),))
        left = pod.leaves_ms(taints) <= world.now_ms
        assert looks(world) == ("stopping" if left else "running")
        if left:
            return
