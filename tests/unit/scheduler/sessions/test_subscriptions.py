"""A node gets the changes that concern it at once, the others in batches, and none twice after reconnecting."""

from __future__ import annotations

import asyncio
from functools import partial
from random import Random
from unittest.mock import AsyncMock

import pytest
from msgspec.msgpack import encode

from agents.network.dns.lookups import PENDING_MAX, REPEAT_S, LookupReporter
from agents.network.overlay import NodeCatalog
from agents.network.subscription import CHANGE_INTERVAL_S, CHANGES_BURST, CONFIRM_S, KEPT_S, Subscription
from scheduler.model.agent_protocol import Desired
from scheduler.model.networking.catalog import CatalogGap, CatalogUpdate
from scheduler.model.networking.catalog_stream import (
    EVERYTHING,
    TOPICS_MAX,
    UNPACKED_BYTES_MAX,
    CatalogBatch,
    CatalogSubscription,
    label_topic,
    pack,
)
from scheduler.sessions.catalog import BATCH_S_MAX
from scheduler.state.catalog import feed as feeds
from scheduler.state.catalog import parts as catalog_parts
from scheduler.state.catalog.feed import CatalogFeed, Cursor
from tests.support.scheduler.catalog_cluster import LAST, NODES, Cluster
from tests.support.scheduler.scheduler_world import SchedulerWorld
from tests.support.scheduler.services import job, put_service
from tests.support.scheduler.snapshots import restored
from tests.support.virtual_loop import run_virtually


def test_messages_do_not_grow_with_the_rate_of_unrelated_changes() -> None:
    async def count(changes_per_s: int, *topics: str) -> int:
        cluster = Cluster()
        cluster.wires[LAST].inbox.put_nowait(CatalogSubscription(1, topics))
        await cluster.wait()
        before = len(cluster.batches())
        for number in range(20 * changes_per_s):
            cluster.world.submit(job(f"web-{number}"))
            await cluster.wait(1 / changes_per_s)
        messages = len(cluster.batches()) - before
        await cluster.wait(2 * BATCH_S_MAX)
        assert len(cluster.catalog().services) == 20 * changes_per_s, "a node that is cut off now knows them all"
        return messages

    assert [run_virtually(count(rate, "default/db")) for rate in (1, 16)] == [2, 2]
    assert [run_virtually(count(rate, EVERYTHING)) for rate in (1, 16)] == [20, 320]


def test_small_cluster_gets_every_change_at_once() -> None:
    async def main() -> None:
        cluster = Cluster(messages_per_s=100)
        for number in range(20):
            cluster.world.submit(job(f"web-{number}"))
            await cluster.wait()
            assert f"default/web-{number}" in cluster.catalog().services

    run_virtually(main())


@pytest.mark.parametrize(
    "topic",
    ["default/web", "default/front", "default/peers", "242.64.0.1", "10.192.0.2", label_topic("*", "app", "shop")],
)
def test_subscriber_catches_up_and_then_follows_its_topic(topic: str) -> None:
    async def main() -> None:
        cluster = Cluster()
        await cluster.wait()
        cluster.place("web", address="10.192.0.2", labels={"app": "shop"}, subdomain="peers")
        put_service(cluster.world)
        await cluster.wait()
        assert not cluster.catalog().endpoints
        cluster.wires[LAST].inbox.put_nowait(CatalogSubscription(7, (topic,)))
        await cluster.wait()
        assert cluster.catalog().endpoints
        assert cluster.batches()[-1].subscription == 7
        cluster.world.ends("default/web.0")
        await cluster.wait()
        assert not cluster.catalog().endpoints

    run_virtually(main())


def test_rules_routes_and_node_ports_need_no_subscription() -> None:
    async def main() -> None:
        cluster = Cluster()
        await cluster.wait()
        cluster.place("plain", LAST)
        await cluster.wait()
        cluster.place("db", LAST, ingress=[])
        await cluster.wait()
        assert [type(message) for message in cluster.wires[LAST].sent[2:]] == [Desired, CatalogBatch, Desired]
        for change in (
            partial(cluster.world.submit, job("plain", ingress=[])),
            partial(cluster.world.submit, job("anywhere", ports=[], ingress=[], consistency="available")),
            partial(cluster.world.register, "b"),
            partial(put_service, cluster.world, ports=[{"port": 80, "nodePort": 30_000}]),
            partial(cluster.place, "web", labels={"app": "shop"}),
            partial(cluster.world.runs, "default/web.0"),
        ):
            change()
            await cluster.wait()
            assert cluster.catalog().index == cluster.world.state.index, change

    run_virtually(main())


@pytest.mark.parametrize(("subnet_prefix", "address"), [(29, ""), (24, "10.192.0.2")], ids=["near", "unforeseen"])
def test_reuse_of_an_address_makes_its_release_urgent(subnet_prefix: int, address: str) -> None:
    async def main() -> None:
        cluster = Cluster(subnet_prefix=subnet_prefix)
        cluster.place("web", address="10.192.0.2")
        await cluster.wait()
        cluster.world.ends("default/web.0")
        await cluster.wait()
        assert "default/web" in cluster.catalog().endpoints
        cluster.place("other", address=address)
        await cluster.wait()
        assert "default/web" not in cluster.catalog().endpoints

    run_virtually(main())


def reconnect(node: NodeCatalog, feed: CatalogFeed) -> list[CatalogBatch]:
    batches = list(feed.batches(1, Cursor(resume_index=node.position[1])))
    for batch in batches:
        node.on_committed(batch)
    return batches


def test_another_replica_sends_only_what_was_missed_unless_that_leaves_an_entry_behind() -> None:
    world, node = SchedulerWorld("a1"), NodeCatalog()
    world.submit(job("old"))
    feed = CatalogFeed(world.state)
    feed.refresh()
    reconnect(node, CatalogFeed(restored(world.state)))
    world.submit(job("new"))
    (batch,) = reconnect(node, feed)
    assert [service.name for service in batch.unpack().services] == ["new"]

    world.submit(job("brief"))
    reconnect(node, CatalogFeed(restored(world.state)))
    world.stop("brief")  # `feed` never sees its service
    with pytest.raises(CatalogGap):
        reconnect(node, feed)
    reconnect(node, feed)
    assert sorted(node.current.services) == ["default/new", "default/old"]


def test_any_mix_of_batches_deltas_and_sessions_gives_the_catalog_at_its_index(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feeds, "DELTAS_KEPT", 4)
    monkeypatch.setattr(catalog_parts, "BATCH_BYTES_MAX", 150)
    rng, world, node, cursor = Random(0), SchedulerWorld("a1"), NodeCatalog(), Cursor()
    feed, services_at = CatalogFeed(world.state), {}
    for _ in range(500):
        name = rng.choice("abcde")
        world.submit(job(name)) if rng.random() < 0.5 else world.stop(name)
        feed.refresh()
        services_at[world.state.index] = dict(feed.catalog.services)
        rng.choice((feed.seal, feed.seal, feed.begin_batch))()
        if rng.random() < 0.05:
            cursor = Cursor(resume_index=node.position[1])
        if rng.random() < 0.3:
            for batch in feed.batches(1, cursor, rng.choice((None, feed.sealed_version, feed.batch_version))):
                node.on_committed(batch)
            assert node.current.services == services_at[cursor.index]


def test_batch_cannot_expand_beyond_its_limit() -> None:
    part = pack(encode(CatalogUpdate(1, 1, gone_jobs=("x" * (UNPACKED_BYTES_MAX // 2),))))
    assert CatalogBatch(1, 1, 0, (part,)).unpack().gone_jobs
    with pytest.raises(CatalogGap):
        CatalogBatch(1, 1, 0, (part, part)).unpack()


def test_cut_off_node_waits_once_and_its_topics_are_limited_and_expire() -> None:
    async def main() -> None:
        subscription, clock = Subscription(), asyncio.get_running_loop().time
        subscription.session_started(is_supported=True)
        began_s = clock()
        for name in ("default/a", "default/b"):
            subscription.use([name])
            await subscription.wait_until_confirmed()
        assert clock() - began_s == pytest.approx(CONFIRM_S)
        subscription.use(map(str, range(TOPICS_MAX)))
        assert len(subscription.topics) == TOPICS_MAX
        await asyncio.sleep(KEPT_S + 1)
        subscription.use(["default/a"])
        request = subscription.next_request()
        assert request is not None
        assert request.topics == ("default/a",)

    run_virtually(main())


def test_flood_of_topics_displaces_neither_other_owners_nor_services_in_use() -> None:
    async def main() -> None:
        subscription = Subscription()
        subscription.is_listed = "crawler/db".__eq__
        subscription.use(["crawler/db"], "crawler")
        subscription.use(["shop/web", "242.64.0.1"], "shop")
        await asyncio.sleep(KEPT_S - 1)
        subscription.renew(["242.64.0.1"])
        flood = [f"org/site-{number}" for number in range(3 * TOPICS_MAX)]
        subscription.require(["shop:app=web"])
        subscription.use(flood, "crawler")
        assert len(subscription.topics) == TOPICS_MAX
        assert {"crawler/db", "shop/web", "shop:app=web", flood[-1]} < set(subscription.topics)
        await asyncio.sleep(2)
        subscription.renew([f"242.65.{number // 256}.{number % 256}" for number in range(3 * TOPICS_MAX)])
        assert "242.64.0.1" in subscription.topics
        for count in (TOPICS_MAX // 2, 2 * TOPICS_MAX):
            peers = [f"shop:app={number}" for number in range(count)]
            subscription.require(peers)
            assert all(map(subscription.has, peers)), "a network rule always gets its peers"

    run_virtually(main())


def test_flood_of_lookups_is_rate_limited_and_delays_no_other_namespace() -> None:
    async def main() -> None:
        subscription, reporter = Subscription(), LookupReporter("")
        flood = [f"org/site-{number}" for number in range(2 * CHANGES_BURST)]
        assert len(reporter.report(flood, "crawler")) == PENDING_MAX
        assert reporter.report(["shop/web"], "shop")
        for topic in flood:
            subscription.use([topic], "crawler")
        assert len(subscription.topics) <= CHANGES_BURST + 1
        await asyncio.sleep(CHANGE_INTERVAL_S)
        subscription.renew([])
        assert subscription.has(flood[-1])
        subscription.use(["shop/web"], "shop")
        assert subscription.has("shop/web")

    run_virtually(main())


def test_flood_of_subscriptions_ends_the_session() -> None:
    async def main() -> None:
        cluster = Cluster()
        for number in range(1, 100):
            cluster.wires[LAST].inbox.put_nowait(CatalogSubscription(number, (f"default/web-{number}",)))
        await cluster.wait()
        assert cluster.tasks[NODES.index(LAST)].done()

    run_virtually(main())


def test_lookup_waits_for_the_agent_again_after_a_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        reporter = LookupReporter("")
        monkeypatch.setattr(reporter, "_send", AsyncMock(return_value=frozenset()))
        reporting = asyncio.create_task(reporter.run())
        for pause_s, waits in ((0, True), (1, False), (REPEAT_S, False), (3 * REPEAT_S, True)):
            await asyncio.sleep(pause_s)
            assert bool(reporter.report(["default/web"], "default")) is waits
        reporting.cancel()

    run_virtually(main())
