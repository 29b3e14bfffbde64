"""The work and traffic of the catalog stay bounded with many sessions and large changes."""

from __future__ import annotations

import asyncio
from functools import partial
from unittest.mock import Mock

import pytest
from msgspec.msgpack import decode, encode

from scheduler.model.networking.catalog import Catalog, CatalogUpdate
from scheduler.model.networking.catalog_stream import EVERYTHING
from scheduler.model.networking.network import ClusterNetwork
from scheduler.sessions import catalog as publishing
from scheduler.sessions.catalog import DELAY_S, SESSIONS_PER_DELAY, CatalogPublisher
from scheduler.state.catalog.feed import CatalogFeed, Cursor
from tests.support.scheduler.scheduler_world import SchedulerWorld
from tests.support.scheduler.services import job
from tests.support.virtual_loop import run_virtually


def received(pages: list[CatalogUpdate]) -> list[CatalogUpdate]:
    return [decode(encode(page), type=CatalogUpdate) for page in pages]


def test_registration_sends_nothing_for_a_node_without_a_subnet() -> None:
    world = SchedulerWorld("a1")
    feed, cursor = CatalogFeed(world.state), Cursor()
    world.submit(job())
    assert list(feed.updates(1, cursor))
    world.register("a2")
    assert list(feed.updates(1, cursor)) == []


def test_many_registrations_become_one_delta_and_new_sessions_share_the_encoded_catalog() -> None:
    world = SchedulerWorld(*(f"a{number}" for number in range(40)), network=ClusterNetwork())
    feed, cursor = CatalogFeed(world.state), Cursor()
    (first,) = feed.updates(1, cursor)
    world.register("b")
    pages, catalog = list(feed.updates(1, Cursor())), Catalog()
    assert pages[0].nodes is first.nodes
    assert [catalog.apply(page) is not None for page in received(pages)] == [False, True]
    assert len(catalog.nodes) == 41
    for number in range(128):
        world.register(f"c{number}")
        feed.refresh()
    (delta,) = received(list(feed.updates(1, cursor)))
    assert (delta.since, len(delta.nodes)) == (first.index, 129)


def test_rounds_notify_a_bounded_number_of_sessions_at_a_time() -> None:
    world, sessions = SchedulerWorld("a1"), 10 * SESSIONS_PER_DELAY
    notified: list[int] = []

    def push(number: int, version: int) -> bool:
        is_new = version > versions.get(number, 0)
        if is_new:
            versions[number] = version
            notified.append(number)
        return is_new

    versions: dict[int, int] = {}
    by_node = {str(number): Mock(stream=Mock(push_catalog=partial(push, number))) for number in range(sessions)}
    publisher = CatalogPublisher(CatalogFeed(world.state), by_node)
    for node in by_node:
        publisher.subscribe(node, [EVERYTHING])

    async def change_continuously() -> None:
        for number in range(20):
            world.submit(job(f"web-{number}"))
            publisher.applied()
            await asyncio.sleep(DELAY_S / 4)
        assert 0 < len(notified) <= 6 * SESSIONS_PER_DELAY
        await asyncio.sleep(60)

    run_virtually(change_continuously())
    assert sorted(notified) == sorted([*range(sessions)] * 2)
    assert publisher.feed.sealed_version == publisher.feed.version


async def test_large_change_is_derived_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(publishing, "STEP_ENTRIES", 2)
    world = SchedulerWorld(*(f"a{number}" for number in range(20)))
    world.submit(job(replicas=20))
    world.schedule()
    publisher = CatalogPublisher(CatalogFeed(world.state), {})
    refreshed, turns = asyncio.ensure_future(publisher.refresh()), 0
    while not refreshed.done():
        turns += 1
        await asyncio.sleep(0)
    assert turns > 4
    assert len(publisher.feed.catalog.endpoints["default/web"]) == 20


def test_waiting_for_a_change_ends_with_the_change_or_the_timeout() -> None:
    async def main() -> None:
        world, loop = SchedulerWorld("a1"), asyncio.get_running_loop()
        publisher = CatalogPublisher(CatalogFeed(world.state), {})
        await publisher.refresh()
        version, started_s = publisher.feed.version, loop.time()
        await publisher.wait_for_change(version, 10)
        assert loop.time() - started_s == pytest.approx(10)

        waiting = asyncio.gather(*(publisher.wait_for_change(version, 10) for _ in range(2)))
        await asyncio.sleep(1)
        world.submit(job())
        publisher.applied()
        await waiting
        await publisher.wait_for_change(version, 10)
        await publisher.refresh()  # another reader has derived the change already
        await publisher.wait_for_change(version, 10)
        assert loop.time() - started_s == pytest.approx(11)

    run_virtually(main())
