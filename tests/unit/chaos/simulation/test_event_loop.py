"""Scheduling policies of the simulated event loop, and what each may reorder."""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from contextvars import copy_context
from random import Random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chaos.simulation.loop.event_loop import PCT_FAIR, Livelock, PctOrder, chooser
from chaos.simulation.loop.incarnation import ROOT
from chaos.simulation.loop.tasks import SimHandle, SimTask
from chaos.simulation.profile import Policy
from chaos.simulation.world import World

POLICIES: tuple[Policy, ...] = ("fifo", "random", "pct")


class Stepped:
    """A callback that is bound to a task, as asyncio's steps of tasks are."""

    def __init__(self, task: int | None) -> None:
        if task is not None:
            self.__self__ = SimTask.__new__(SimTask)
            self.__self__.number = task


def handle(number: int, task: int | None) -> Any:
    """A step of task `task`, or a plain callback."""
    return SimHandle(Stepped(task), (number,), copy_context(), ROOT)


def number_of(made: Any) -> int:
    number: int = made._args[0]
    return number


@pytest.mark.parametrize("policy", POLICIES)
@given(seed=st.integers(0, 10**6), kinds=st.lists(st.one_of(st.none(), st.integers(0, 5)), max_size=40))
def test_nothing_is_lost_and_plain_callbacks_keep_their_order(
    policy: Policy, seed: int, kinds: list[int | None]
) -> None:
    rng, choose, ready = Random(seed), chooser(policy, Random(seed)), deque[SimHandle]()
    waiting = [handle(number, kind) for number, kind in enumerate(kinds)]
    taken: list[Any] = []
    while waiting or ready:
        if waiting and rng.random() < 0.6:
            ready.append(waiting.pop(0))
        elif ready:
            taken.append(choose(ready))
    assert sorted(map(number_of, taken)) == list(range(len(kinds)))
    plain = [number_of(handle) for handle in taken if handle.task is None]
    assert plain == sorted(plain)


def test_random_policy_picks_ready_tasks_uniformly() -> None:
    first: Counter[int] = Counter()
    choose = chooser("random", Random(1))
    for _ in range(6000):
        first[number_of(choose(deque(handle(number, number if number < 5 else None) for number in range(6))))] += 1
    assert all(850 < count < 1150 for count in first.values())


def orders(policy: Policy, seeds: range) -> set[tuple[int, ...]]:
    """Return the orders in which a world runs five tasks that wake at the same moment."""
    found = set()
    for seed in seeds:
        ran: list[int] = []

        async def one(number: int, ran: list[int] = ran) -> None:
            await asyncio.sleep(1)
            ran.append(number)

        async def main() -> None:
            async with asyncio.TaskGroup() as group:
                for number in range(4):
                    group.create_task(one(number))

        with World(seed, policy=policy) as world:
            world.run(main())
        found.add(tuple(ran))
    return found


def test_fifo_is_asyncios_order_and_the_others_find_all_orders() -> None:
    assert orders("fifo", range(5)) == {(0, 1, 2, 3)}
    assert len(orders("random", range(300))) == 24
    assert len(orders("pct", range(300))) == 24


@pytest.mark.parametrize("policy", POLICIES)
def test_busy_waiting_task_does_not_starve_others(policy: Policy) -> None:
    async def main() -> None:
        done: list[int] = []

        async def worker() -> None:
            for _ in range(20):
                await asyncio.sleep(0)
            done.append(1)

        async def poller() -> None:
            while len(done) < 3:  # noqa: ASYNC110  on purpose
                await asyncio.sleep(0)

        async with asyncio.TaskGroup() as group:
            for _ in range(3):
                group.create_task(poller())
                group.create_task(worker())

    for seed in range(5):
        with World(seed, policy=policy) as world:
            world.run(main())


def test_livelock_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("chaos.simulation.loop.event_loop.LIVELOCK_STEPS", 1000)

    async def spins_here() -> None:
        while True:  # noqa: ASYNC110  on purpose
            await asyncio.sleep(0)

    with World(1) as world, pytest.raises(Livelock, match="spins_here"):
        world.run(spins_here())


def test_pct_deprioritises_the_next_task_at_its_change_points() -> None:
    def order_of_four(changes: list[int]) -> list[int]:
        order = PctOrder(Random(3))
        order._changes = changes
        ready = deque(handle(number, number) for number in range(4))
        return [number_of(order.choose(ready)) for _ in range(4)]

    first, *others = order_of_four([])
    assert order_of_four([1]) == [*others, first]


def test_pct_periodically_runs_the_oldest_handle() -> None:
    order = PctOrder(Random(1))
    urgent, patient = handle(0, 0), handle(1, 1)
    order._priorities, order._changes = {0: 0.1, 1: 0.9}, []
    ready = deque([patient])
    taken = []
    for _ in range(PCT_FAIR):
        ready.append(urgent)
        taken.append(order.choose(ready))
    assert taken == [urgent] * (PCT_FAIR - 1) + [patient]
