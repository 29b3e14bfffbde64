"""Garbage collections scan a bounded number of objects, and are rare while they are short."""

from __future__ import annotations

import asyncio
import gc
import time
import weakref
from collections.abc import Iterator

import pytest

from cluster.runtime.collector import (
    FREEZE_S,
    FULL_SCAN_BLOCKS_MIN,
    INTERVAL_S_MAX,
    INTERVAL_S_MIN,
    SMALL_HEAP_BLOCKS_MAX,
    SMALL_HEAP_SCAN_INTERVAL_S,
    STEPS_PER_HEAP_CHECK,
    Collector,
    collect_regularly,
)

UNFROZEN_MAX = 20_000


def counting_collector() -> Collector:
    """Return a collector on whose clock scanning `UNFROZEN_MAX` objects takes exactly `FREEZE_S`."""
    scanned = 0

    def count(phase: str, info: dict[str, int]) -> None:
        nonlocal scanned
        if phase == "start":
            scanned += sum(len(gc.get_objects(generation)) for generation in range(info["generation"] + 1))

    gc.disable()
    collector = Collector(cpu_s=lambda: scanned * FREEZE_S / UNFROZEN_MAX)
    gc.callbacks.extend([collector.on_collection, count])
    return collector


class Cycle:
    def __init__(self) -> None:
        self.itself = self


@pytest.fixture(autouse=True)
def isolated() -> Iterator[None]:
    thresholds, callbacks = gc.get_threshold(), list(gc.callbacks)
    gc.freeze()
    yield
    gc.enable()
    gc.unfreeze()
    gc.set_threshold(*thresholds)
    gc.callbacks[:] = callbacks


def test_objects_left_to_scan_are_bounded_while_the_heap_grows() -> None:
    collector, kept = counting_collector(), []
    for _ in range(20):
        kept.append([[] for _ in range(UNFROZEN_MAX // 4)])
        collector.step()
        assert len(gc.get_objects()) < UNFROZEN_MAX + 100


def test_old_garbage_is_collected_instead_of_frozen() -> None:
    collector, cycle = counting_collector(), Cycle()
    alive = weakref.ref(cycle)
    collector.step()
    del cycle
    kept = [[] for _ in range(UNFROZEN_MAX + 1)]
    collector.step()
    assert kept
    assert alive() is None


def test_frozen_garbage_is_freed_as_soon_as_the_heap_is_huge(monkeypatch: pytest.MonkeyPatch) -> None:
    collector, cycle, kept = counting_collector(), Cycle(), [[] for _ in range(UNFROZEN_MAX + 1)]
    alive = weakref.ref(cycle)
    collector.step()
    del cycle, kept
    for blocks, is_freed in ((FULL_SCAN_BLOCKS_MIN, False), (FULL_SCAN_BLOCKS_MIN + 1, True)):
        monkeypatch.setattr("sys.getallocatedblocks", lambda blocks=blocks: blocks)
        for _ in range(STEPS_PER_HEAP_CHECK):
            collector.step()
        assert (alive() is None) == is_freed


@pytest.mark.parametrize(("blocks", "is_freed"), [(SMALL_HEAP_BLOCKS_MAX, True), (SMALL_HEAP_BLOCKS_MAX + 1, False)])
def test_frozen_garbage_is_freed_hourly_in_a_small_heap(
    monkeypatch: pytest.MonkeyPatch, blocks: int, is_freed: bool
) -> None:
    monkeypatch.setattr("sys.getallocatedblocks", lambda: blocks)
    collector = counting_collector()
    for _ in range(2):
        cycle = Cycle()
        alive = weakref.ref(cycle)
        gc.freeze()
        del cycle
        for _ in range(int(SMALL_HEAP_SCAN_INTERVAL_S / INTERVAL_S_MAX) - STEPS_PER_HEAP_CHECK):
            collector.step()
        assert alive() is not None
        for _ in range(2 * STEPS_PER_HEAP_CHECK):
            collector.step()
        assert (alive() is None) == is_freed


def test_objects_left_to_scan_are_bounded_while_the_heap_grows_between_steps() -> None:
    counting_collector()
    gc.enable()
    kept = [[] for _ in range(10 * UNFROZEN_MAX)]
    assert len(gc.get_objects()) < 2 * UNFROZEN_MAX < len(kept)


def test_collections_are_rare_when_idle_and_frequent_when_they_take_long() -> None:
    collector, kept = counting_collector(), []
    for _ in range(5):
        collector.step()
    assert collector.interval_s == INTERVAL_S_MAX
    for _ in range(3):
        kept.append([[] for _ in range(8 * UNFROZEN_MAX)])
        collector.step()
    assert collector.interval_s == INTERVAL_S_MIN


def test_collector_takes_no_references_to_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    """They might be the unfinished tuples of another thread, which then fails with SystemError."""
    for name in ("get_objects", "get_referrers", "get_referents"):
        monkeypatch.delattr(gc, name)
    collector, frozen, kept = Collector(), gc.get_freeze_count(), []
    gc.callbacks.append(collector.on_collection)
    for _ in range(100):
        kept.append([[] for _ in range(UNFROZEN_MAX)])
        collector.step()
        if gc.get_freeze_count() > frozen + UNFROZEN_MAX // 2:
            return
    pytest.fail("a growing heap was never frozen")


async def test_collections_run_on_a_timer_and_are_measured() -> None:
    collector = Collector()
    collector.start()
    alive = weakref.ref(Cycle())
    async with asyncio.timeout(30):
        while alive() is not None:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    assert collector.pauses.longest_s(time.time()) > 0


async def test_regular_collections_free_old_garbage() -> None:
    gc.disable()
    collect_regularly(0.01)
    for _ in range(2):
        cycle = Cycle()
        alive = weakref.ref(cycle)
        gc.collect()  # moves it to the oldest generation
        del cycle
        async with asyncio.timeout(30):
            while alive() is not None:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
