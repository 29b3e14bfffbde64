"""Garbage collections scan a bounded number of objects, and frozen garbage is freed in the end."""

from __future__ import annotations

import asyncio
import gc
import sys
import time
import weakref
from collections.abc import Iterator

import pytest

from cluster.runtime.collector import SCAN_S_MAX, Collector

UNFROZEN_MAX = 20_000


def counting_collector(**options: int) -> Collector:
    """Return a collector on whose clock scanning `UNFROZEN_MAX` objects takes exactly `SCAN_S_MAX`."""
    scanned = 0

    def count(phase: str, info: dict[str, int]) -> None:
        nonlocal scanned
        if phase == "start":
            scanned += sum(len(gc.get_objects(generation)) for generation in range(info["generation"] + 1))

    gc.disable()
    gc.callbacks.append(count)
    return Collector(cpu_s=lambda: scanned * SCAN_S_MAX / UNFROZEN_MAX, **options)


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


def test_frozen_garbage_is_freed_once_the_heap_passes_the_limit() -> None:
    collector = counting_collector(full_scan_blocks_min=sys.getallocatedblocks() + 5 * UNFROZEN_MAX)
    cycle, kept = Cycle(), [[[] for _ in range(UNFROZEN_MAX + 1)]]
    alive = weakref.ref(cycle)
    collector.step()
    del cycle
    for more, is_freed in ((UNFROZEN_MAX + 1, False), (6 * UNFROZEN_MAX, True)):
        kept.append([[] for _ in range(more)])
        collector.step()
        assert (alive() is None) == is_freed


def test_collector_takes_no_references_to_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    """They might be the unfinished tuples of another thread, which then fails with SystemError."""
    for name in ("get_objects", "get_referrers", "get_referents"):
        monkeypatch.delattr(gc, name)
    collector, frozen, kept = Collector(), gc.get_freeze_count(), []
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
