"""One namespace cannot take all slots of a node's pool."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import Mock

from agents.images.store import CONCURRENT_PULLS_MAX, ImageStore
from agents.sandboxer.execs import EXECS_MAX, Execs
from agents.slots import SharedSlots
from cluster.config.settings import ImagesSection


def test_each_namespace_gets_half_of_the_free_slots_also_in_the_sandboxer() -> None:
    slots, execs = SharedSlots(EXECS_MAX), Execs(Mock(), Mock(), Mock())
    for namespace, share in (("ab", EXECS_MAX // 2), ("a", EXECS_MAX // 4), ("c", EXECS_MAX // 8)):
        allocations, launch = [f"{namespace}/web.{number}" for number in range(EXECS_MAX)], Mock()
        for allocation in allocations:
            execs.start(Mock(), (allocation, 1), launch)
        assert sum(map(slots.try_take, allocations)) == launch.call_count == share


async def test_namespaces_take_turns_and_cancelled_waiters_lose_no_slot() -> None:
    slots, served = SharedSlots(1), []

    async def use(allocation: str) -> None:
        async with slots.hold(allocation):
            served.append(allocation)

    async with slots.hold("a/0"):
        tasks = [asyncio.create_task(use(name)) for name in ("a/1", "a/2", "a/3", "a/4", "b/1", "b/2")]
        await asyncio.sleep(0)
        tasks[0].cancel()
    tasks[4].cancel()  # it has just been given the slot
    await asyncio.wait(tasks, timeout=5)
    assert served == ["a/2", "b/2", "a/3", "a/4"]
    assert slots.try_take("a/5")


async def test_a_queued_pull_does_not_hold_up_another_namespace_that_needs_the_image(tmp_path: Path) -> None:
    store = ImageStore(tmp_path, ImagesSection())

    async def hang(image: str) -> None:
        async with store._turn_to_build(image, "greedy/web.0", lambda: False):
            await asyncio.Future()

    images = [str(number) for number in range(CONCURRENT_PULLS_MAX + 1)]
    tasks = [asyncio.create_task(hang(image)) for image in images]
    await asyncio.sleep(0)
    async with asyncio.timeout(5), store._turn_to_build(images[-1], "other/web.0", lambda: False) as must_build:
        assert must_build
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
