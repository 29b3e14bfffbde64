"""Above the catalog's byte budget, a node gets only what it uses, and keeps nothing that could become stale."""

from __future__ import annotations

import asyncio
from ipaddress import IPv4Network
from random import Random
from typing import Any

import msgspec
import pytest

from agents.network.overlay import NodeCatalog
from agents.network.policy import LocalWorkload, policies_of
from agents.network.ruleset import Node, Ruleset
from agents.network.subscription import Subscription
from agents.supervision.reconcile import Reconciler
from cluster.config.settings import LinksSection
from scheduler.jobspec.network import resolve_network_policy
from scheduler.model import commands
from scheduler.model.agent_protocol import Desired
from scheduler.model.networking.catalog import Catalog, CatalogGap, NetworkPolicySpec
from scheduler.model.networking.catalog_stream import (
    EVERYTHING,
    CatalogBatch,
    CatalogSubscription,
    label_topic,
    rules_topic,
)
from scheduler.model.networking.network import ClusterNetwork
from scheduler.sessions import catalog as publishing
from scheduler.sessions.catalog import BATCH_S_MAX, DELAY_S, PARTIAL_S_MIN, ByteBudget
from scheduler.state.catalog import parts as catalog_parts
from scheduler.state.catalog import views as catalog_views
from scheduler.state.catalog.feed import CatalogFeed
from tests.support.scheduler.catalog_cluster import LAST, Cluster
from tests.support.scheduler.scheduler_world import SchedulerWorld
from tests.support.scheduler.services import job, put_service
from tests.support.scheduler.snapshots import restored
from tests.support.virtual_loop import run_virtually

DEFAULTS = LinksSection()
ADDRESS, VIRTUAL_IP = "10.192.0.2", "242.64.0.1"


def rules_of(catalog: Catalog, node: str = LAST, *workloads: LocalWorkload) -> Ruleset:
    subnet = IPv4Network(catalog.nodes[node].subnet)
    rules = Ruleset(
        Node(cluster="c", name=node, address="192.0.2.1", network=ClusterNetwork(), subnet=subnet, dns_port=53)
    )
    rules.update(rules.delta_to(catalog.full()), workloads)
    return rules


async def subscribe(cluster: Cluster, *topics: str) -> None:
    cluster.wires[LAST].inbox.put_nowait(CatalogSubscription(1, topics))
    await cluster.wait()


def test_cut_off_node_among_100_reaches_a_service_that_it_never_used() -> None:
    async def main() -> None:
        nodes = [f"a{number}" for number in range(100)]
        cluster = Cluster(DEFAULTS.catalog_messages_per_s, bytes_per_s=DEFAULTS.catalog_bytes_per_s, nodes=nodes)
        for node in nodes[1:30]:
            cluster.place(f"on-{node}", node)
            await cluster.wait()
        cluster.place("web", address=ADDRESS)
        await cluster.wait(2 * BATCH_S_MAX)
        cut_off = NodeCatalog(cluster.catalog("a99").full())
        cut_off.set_cut_off(True)
        virtual_ip = cut_off.current.services["default/web"].address
        assert f"{virtual_ip} . 80 : {ADDRESS} . 80" in rules_of(cut_off.current, "a99").table.take_all()

    run_virtually(main())


@pytest.mark.parametrize(("nodes", "is_partial"), [(124, False), (125, True)])
@pytest.mark.slow_except("124-False")
def test_churn_leaves_a_small_cluster_its_whole_catalog(
    nodes: int, is_partial: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    begin_batch = CatalogFeed.begin_batch
    monkeypatch.setattr(CatalogFeed, "begin_batch", lambda feed: begin_batch(feed) + 40_000)

    async def main() -> None:
        names = [f"a{number}" for number in range(nodes)]
        cluster = Cluster(DEFAULTS.catalog_messages_per_s, bytes_per_s=DEFAULTS.catalog_bytes_per_s, nodes=names)
        await cluster.wait()
        cluster.place("web", address=ADDRESS)
        await cluster.wait(2 * BATCH_S_MAX)
        assert ("default/web" not in cluster.catalog().services) == is_partial

    run_virtually(main())


def test_node_keeps_its_view_while_it_waits_for_the_whole_catalog() -> None:
    async def main() -> None:
        cluster = Cluster(bytes_per_s=0)
        cluster.place("web", address=ADDRESS)
        await subscribe(cluster, "default/web")
        cluster.tasks[-1].cancel()  # as if the fanout's read barrier did not return
        await subscribe(cluster, EVERYTHING)
        assert "default/web" in cluster.catalog().endpoints
        cluster.world.ends("default/web.0")
        await cluster.wait()
        assert not cluster.catalog().endpoints

    run_virtually(main())


def test_view_is_updated_although_every_round_finds_a_large_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(publishing, "STEP_ENTRIES", 1)

    async def main() -> None:
        cluster = Cluster(bytes_per_s=0)
        cluster.place("web", address=ADDRESS)
        await subscribe(cluster, "default/web")
        assert cluster.catalog().endpoints
        cluster.world.ends("default/web.0")
        for number in range(20):
            for prefix in "ab":
                cluster.world.submit(job(f"{prefix}{number}"))
            cluster.publisher.applied()
            await asyncio.sleep(DELAY_S / 2)
        assert not cluster.catalog().endpoints

    run_virtually(main())


def test_replica_stops_listing_all_jobs_once_no_node_wants_them() -> None:
    async def main() -> None:
        cluster = Cluster(bytes_per_s=0)
        await subscribe(cluster, EVERYTHING)
        await subscribe(cluster)
        await asyncio.sleep(PARTIAL_S_MIN)
        cluster.place("batch", address=ADDRESS, ports=[])
        await cluster.wait()
        assert not cluster.publisher.feed.catalog.endpoints

    run_virtually(main())


def test_default_budget_covers_100_full_nodes_but_not_10000_empty_ones() -> None:
    budget = ByteBudget(DEFAULTS.catalog_bytes_per_s)
    assert not budget.is_exceeded(100 * (100 + 100 * 253), 0)
    assert budget.is_exceeded(10_000 * 10_000, 0)


def test_traffic_ends_with_the_budget_and_the_whole_catalog_returns_after_a_quiet_time() -> None:
    async def main() -> None:
        cluster = Cluster(100, bytes_per_s=100)
        cluster.place("batch", address=ADDRESS, ports=[])
        await cluster.wait()
        assert "default/batch" in cluster.catalog().endpoints
        messages = []
        for port in range(1, 60):
            put_service(cluster.world, ports=[{"port": port}])
            await cluster.wait()
            messages.append(len(cluster.batches()))
        assert messages[0] < messages[30] == messages[-1]
        assert not cluster.catalog().endpoints, "nobody would tell the node of their end"
        cluster.place("later", address="10.192.0.3", ports=[])
        await cluster.wait()
        assert "default/later" not in cluster.publisher.feed.catalog.endpoints
        await asyncio.sleep(PARTIAL_S_MIN)
        cluster.publisher.review_budget()
        await asyncio.sleep(1)
        assert sorted(cluster.catalog().endpoints) == ["default/batch", "default/later"]
        assert not cluster.catalog().is_partial

    run_virtually(main())


@pytest.mark.parametrize(
    ("topic", "fields"),
    [
        ("default/web", {"ports": []}),
        (ADDRESS, {"ports": []}),
        (EVERYTHING, {"ports": []}),
        ("default/peers", {"ports": [], "subdomain": "peers"}),
        ("default/front", {"labels": {"app": "shop"}}),
        (VIRTUAL_IP, {}),
    ],
)
def test_node_has_a_job_exactly_while_it_follows_it(topic: str, fields: dict[str, Any]) -> None:
    async def main() -> None:
        cluster = Cluster(bytes_per_s=0)
        cluster.place("web", address=ADDRESS, **fields)
        put_service(cluster.world)
        await cluster.wait()
        for topics in ((), (topic,), (), (topic,)):
            await subscribe(cluster, *topics)
            assert bool(cluster.catalog().endpoints) == bool(topics)
        cluster.world.ends("default/web.0")
        await cluster.wait()
        assert not cluster.catalog().endpoints

    run_virtually(main())


@pytest.mark.parametrize("bytes_per_s", [None, 0], ids=["whole", "partial"])
@pytest.mark.parametrize("keeps_following", [True, False])
def test_reused_address_inherits_neither_access_nor_traffic(bytes_per_s: int | None, keeps_following: bool) -> None:
    async def main() -> None:
        cluster, db = Cluster(bytes_per_s=bytes_per_s), LocalWorkload("default/db.0", 1, "10.192.9.2")
        cluster.place("web", address=ADDRESS, labels={"app": "shop"})
        cluster.place("db", LAST, ingress=[{"labels": {"app": "shop"}}])
        await cluster.wait()
        await subscribe(cluster, *rules_of(cluster.catalog(), LAST, db).enforcer.topics())
        assert ADDRESS in rules_of(cluster.catalog(), LAST, db).table.elements("peers0")
        if not keeps_following:
            await subscribe(cluster)
        cluster.world.ends("default/web.0")
        cluster.place("intruder", address=ADDRESS, ports=[])
        await cluster.wait()
        table = rules_of(cluster.catalog(), LAST, db).table
        assert db.address in table.elements("ingress")
        assert ADDRESS not in table.take_all()

    run_virtually(main())


def test_rules_arrive_before_their_workload_and_stay_while_the_node_asks() -> None:
    async def main() -> None:
        cluster = Cluster(bytes_per_s=0)
        cluster.world.submit(job("db", ingress=[], ports=[]))
        await cluster.wait()
        assert not cluster.catalog().policies
        cluster.world.plan(cluster.world.at("default/db.0", LAST))
        await cluster.wait()
        assert [type(message) for message in cluster.wires[LAST].sent[2:]] == [CatalogBatch, Desired]
        cluster.world.submit(job("db", ingress=[], egress=[], ports=[]))
        await cluster.wait()
        assert cluster.catalog().policies["default/db"].egress == ()
        cluster.world.ends("default/db.0")
        await subscribe(cluster, rules_topic("default/db"))
        assert "default/db" in cluster.catalog().policies

    run_virtually(main())


@pytest.mark.parametrize("reconnects", [False, True])
@pytest.mark.parametrize("has_rules", [True, False], ids=["attempt ends", "job drops its rules"])
def test_starting_workload_loses_its_rules_only_if_its_job_has_none(has_rules: bool, reconnects: bool) -> None:
    async def main() -> None:
        cluster, node, subscription, reconciler = Cluster(bytes_per_s=0), NodeCatalog(), Subscription(), Reconciler(1)
        subscription.live_jobs = reconciler.live_jobs
        subscription.session_started(is_supported=True)
        wire = cluster.wires[LAST]

        async def receive_catalog() -> None:
            wire.sent.clear()
            await cluster.wait()
            for batch in cluster.batches():
                node.on_committed(batch, subscription)

        cluster.place("db", LAST, ingress=[], ports=[])
        await receive_catalog()
        reconciler.apply_desired(next(message for message in wire.sent if isinstance(message, Desired)))
        if has_rules:
            cluster.world.ends("default/db.0")
        else:
            cluster.world.submit(job("db", ports=[]))
        cluster.place("next", LAST, ports=[])  # an end that the node has reported causes no push by itself
        if reconnects:
            cluster.publisher.feed.views.by_node[LAST].index = 0  # a new session's view starts afresh
        await receive_catalog()
        assert "default/db" in node.current.policies
        wire.inbox.put_nowait(subscription.next_request())
        await receive_catalog()
        assert ("default/db" in node.current.policies) == has_rules
        assert not subscription.keep_rules(["default/other"], 0)

    run_virtually(main())


@pytest.mark.parametrize("bytes_per_s", [None, 0], ids=["whole", "partial"])
@pytest.mark.parametrize("labels", [{"app": "sohp"}, {}], ids=["mistyped", "removed"])
def test_policies_see_old_copies_with_their_own_labels(bytes_per_s: int | None, labels: dict[str, str]) -> None:
    async def main() -> None:
        cluster = Cluster(bytes_per_s=bytes_per_s)
        db = LocalWorkload("default/db.0", 1, "10.192.9.2", labels=(("app", "db"),))
        cluster.place("db", LAST, db.address, ports=[], labels={"app": "db"})
        cluster.place("web", address=ADDRESS, labels={"app": "shop"})
        policy = {"name": "db", "ingress": [{"labels": {"app": "shop"}}], "selector": {"matchLabels": {"app": "db"}}}
        spec = resolve_network_policy(msgspec.convert(policy, NetworkPolicySpec))
        cluster.world.apply(commands.PutNetworkPolicy(spec))
        await cluster.wait(2 * BATCH_S_MAX)
        await subscribe(cluster, *rules_of(cluster.catalog(), LAST, db).enforcer.topics())
        surge = {"rollingUpdate": {"maxUnavailable": 0, "maxSurge": 1}}
        cluster.world.submit(job("db", ports=[], labels=labels, strategy=surge))
        cluster.world.submit(job("web", labels=labels, strategy=surge))
        cluster.world.plan(cluster.world.at("default/web.1", "a1"))
        cluster.world.report("default/web.1", "running", address="10.192.0.3")
        await cluster.wait(2 * BATCH_S_MAX)
        table = rules_of(cluster.catalog(), LAST, db).table
        assert db.address in table.elements("ingress"), "the old copy is still restricted"
        assert list(table.elements("peers0")) == [ADDRESS]

    run_virtually(main())


@pytest.mark.parametrize("bytes_per_s", [None, 0], ids=["whole", "partial"])
@pytest.mark.parametrize("attempt", ["stopping", "lost", "unknown"])
def test_workload_gets_new_rules_until_it_exits(bytes_per_s: int | None, attempt: str) -> None:
    async def main() -> None:
        cluster, db = Cluster(bytes_per_s=bytes_per_s), LocalWorkload("default/db.1", 1, "10.192.9.2")
        world = cluster.world
        cluster.place("db", address=ADDRESS, ports=[], replicas=2)
        await cluster.wait()
        if attempt == "unknown":
            world.apply(commands.StopUnknown(LAST, ((db.allocation, 1),), world.now_ms))
        else:
            world.plan(world.at(db.allocation, LAST))
            world.report(db.allocation, "running", address=db.address)
        if attempt == "lost":
            world.lose(LAST)
            world.plan(world.at(db.allocation, "a1"))
            world.register(LAST)
        world.submit(job("db", ports=[]))
        world.schedule()
        await cluster.wait()
        assert any(isinstance(message, Desired) and message.stops for message in cluster.wires[LAST].sent)
        world.submit(job("db", ports=[], ingress=[]))
        await cluster.wait(2 * BATCH_S_MAX)
        catalog = cluster.catalog()
        assert policies_of(catalog, db, catalog.policies.values())

    run_virtually(main())


def test_ordinary_placements_send_nothing_to_other_nodes() -> None:
    async def main() -> None:
        cluster = Cluster(bytes_per_s=0)
        cluster.place("web", labels={"app": "shop"})
        cluster.place("anywhere", ports=[], consistency="available")
        put_service(cluster.world, ports=[{"port": 80, "nodePort": 30_000}])
        policy = msgspec.convert({"name": "deny", "ingress": [], "selector": {}}, NetworkPolicySpec)
        cluster.world.apply(commands.PutNetworkPolicy(resolve_network_policy(policy)))
        await cluster.wait()
        before = cluster.batches()
        for number in range(5):
            cluster.place(f"job-{number}", address=ADDRESS, ingress=[])
            await cluster.wait()
            cluster.world.ends(f"default/job-{number}.0")
        await cluster.wait(2 * BATCH_S_MAX)
        assert cluster.batches() == before

    run_virtually(main())


def test_nodes_node_ports_and_available_jobs_reach_every_node() -> None:
    async def main() -> None:
        cluster = Cluster(bytes_per_s=0)
        cluster.place("web", labels={"app": "shop"})
        cluster.place("unused")
        put_service(cluster.world)
        await cluster.wait()
        cluster.place("anywhere", address=ADDRESS, ports=[], consistency="available")
        put_service(cluster.world, ports=[{"port": 80, "nodePort": 30_000}])
        cluster.world.register("b")
        await cluster.wait()
        assert sorted(cluster.catalog().endpoints) == ["default/anywhere", "default/web"]
        assert "b" in cluster.catalog().nodes

    run_virtually(main())


def test_another_replica_sends_only_the_nodes_that_are_missing() -> None:
    def connect(feed: CatalogFeed) -> CatalogBatch:
        (batch,) = feed.view_batches(1, feed.views.open("a0", node.network_digest))
        node.on_committed(batch)
        assert node.current.nodes == feed.catalog.nodes
        return batch

    world, node = SchedulerWorld("a0", "a1", network=ClusterNetwork()), NodeCatalog()
    connect(CatalogFeed(restored(world.state)))
    feed = CatalogFeed(world.state)
    assert not connect(feed).parts
    world.register("b")
    batch = connect(feed)
    assert [entry.node for entry in batch.unpack().nodes] == ["b"]
    with pytest.raises(CatalogGap):
        NodeCatalog().on_committed(batch)
    assert NodeCatalog(node.committed.full()).position == (1, 0), "a restarted agent must not resume a whole catalog"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_any_history_gives_the_view_that_a_new_replica_would_send(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalog_views, "HISTORY_ENTRIES_MIN", 2)
    monkeypatch.setattr(catalog_views, "WITHDRAWN_MAX", 2)
    monkeypatch.setattr(catalog_parts, "BATCH_BYTES_MAX", 150)
    rng, world = Random(seed), SchedulerWorld("a0", "a1", network=ClusterNetwork())
    choices = ["default/a", "default/b", "default/front", VIRTUAL_IP, ADDRESS, label_topic("*", "app", "shop")]
    feed, node, mirror, topics = CatalogFeed(world.state), NodeCatalog(), Catalog(), choices
    feed.set_partial(True)
    feed.subscribe("a1", topics)
    view = feed.views.open("a1", 0)
    for step in range(250):
        name, app = rng.choice("abc"), {"app": rng.choice(("shop", "blog"))}
        allocation = f"default/{name}.{rng.randrange(3)}"
        match rng.randrange(8):
            case 0:
                world.submit(job(name, replicas=3, labels=app, ingress=rng.choice((None, []))))
                world.schedule()
            case 1:
                put_service(world, selector=app)
            case 2:
                topics = rng.sample(choices, 2)
                feed.subscribe("a1", topics)
            case 3 if step % 3 == 0:
                world.stop(name)
            case action if (shown := world.state.allocation(allocation)) and shown.node:
                if action == 4:
                    world.ends(allocation)
                else:
                    address = f"10.192.{shown.node[1]}.{rng.randint(2, 4)}"
                    world.report(allocation, "running", ready=rng.random() < 0.5, address=address)
        feed.advance(rng.choice((1, 100)))
        if rng.random() < 0.7:
            continue
        feed.refresh()
        for batch in feed.view_batches(1, view) if view.is_outdated else ():
            node.on_committed(batch)
        update = node.take_update()
        mirror = mirror if update.since else Catalog()
        mirror.merge(update)
        fresh, expected = CatalogFeed(restored(world.state)), NodeCatalog()
        fresh.subscribe("a1", topics)
        for batch in fresh.view_batches(1, fresh.views.open("a1", 0)):
            expected.on_committed(batch)
        for kind in ("services", "endpoints", "jobs", "nodes"):
            assert getattr(mirror, kind) == getattr(expected.current, kind), (step, kind)
