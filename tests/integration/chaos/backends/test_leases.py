"""Leased faults in the chaos proxy, and the fallback for a stock Toxiproxy server."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import pytest

from chaos.backends.leases import Lease, LeaseHolder, LeaseTable
from chaos.backends.links import ProxyLinks, reset_proxy
from chaos.backends.proxy.proxies import AlreadyExists, NotFound, Registry
from chaos.backends.proxy.server import application
from chaos.backends.proxy.toxics import BadRequest
from chaos.backends.toxiproxy_client import ToxiproxyClient
from chaos.errors import FaultUnsupported
from cluster.faults.effects import LinkEffect, LinkTraffic
from tests.support.toxiproxy import Events, serving, stock_toxiproxy

CUT = LinkEffect(cut=True)
BOTH_WAYS = [("n1", "n2"), ("n2", "n1")]


class Rig:
    def __init__(self, registry: Registry, events: Events, url: str) -> None:
        self.registry, self.events, self.url = registry, events, url

    def injector(self, ttl_ms: int = 60_000) -> tuple[ProxyLinks, LeaseHolder]:
        holder = LeaseHolder("h", self.events, ttl_ms)
        return ProxyLinks(ToxiproxyClient(self.url), holder), holder

    def streams(self) -> set[str]:
        proxies = self.registry.proxies().items()
        return {f"{name} {toxic.stream}" for name, proxy in proxies for toxic in proxy.toxics.values()}


@pytest.fixture
async def rig() -> AsyncIterator[Rig]:
    events = Events()
    registry = Registry(events)
    for name in ("n1~n2", "n2~n1", "a1~n1"):
        await registry.create({"name": name, "upstream": "127.0.0.1:1"})
    async with serving(application(registry)) as url:
        yield Rig(registry, events, url)
    await registry.close()


@pytest.mark.parametrize(
    ("pair", "effect", "streams"),
    [
        (("n1", "a1"), LinkEffect(latency_ms=400, jitter_ms=5), {"a1~n1 downstream"}),
        (("a1", "n1"), LinkEffect(latency_ms=400, bytes_per_s=2000), {"a1~n1 upstream"}),
        (("n1", "a1"), CUT, {"a1~n1 downstream"}),
        (("n1", "n2"), CUT, {"n1~n2 upstream", "n1~n2 downstream"}),
        (("n1", "n2"), LinkEffect(bytes_per_s=16_000), {"n1~n2 upstream", "n2~n1 downstream"}),
    ],
)
async def test_fault_acts_on_the_streams_of_its_direction_and_is_reported_as_active(
    rig: Rig, pair: tuple[str, str], effect: LinkEffect, streams: set[str]
) -> None:
    links, _ = rig.injector()
    await links.impair("f", [pair], effect)
    assert rig.streams() == streams
    assert await rig.injector()[0].active() == {pair: effect}
    await links.heal("f")
    assert await links.active() == {}


async def test_loss_is_rejected(rig: Rig) -> None:
    with pytest.raises(FaultUnsupported):
        await rig.injector()[0].impair("f", BOTH_WAYS, LinkEffect(loss=0.1))
    assert rig.streams() == set()


async def test_reset_also_hits_an_idle_connection(rig: Rig) -> None:
    accepted: asyncio.Queue[asyncio.StreamWriter] = asyncio.Queue()
    async with await asyncio.start_server(lambda _, writer: accepted.put_nowait(writer), "127.0.0.1", 0) as server:
        proxy = await rig.registry.update("a1~n1", {"upstream": f"127.0.0.1:{server.sockets[0].getsockname()[1]}"})
        reader, writer = await asyncio.open_connection("127.0.0.1", int(proxy.spec.listen.rpartition(":")[2]))
        with contextlib.closing(writer), contextlib.closing(await accepted.get()):
            await rig.injector()[0].impair("f", [("n1", "a1")], LinkEffect(reset=True))
            with pytest.raises(ConnectionResetError):
                await asyncio.wait_for(reader.read(), 30)


@pytest.mark.parametrize(
    ("last", "error"),
    [
        ({"proxy": "nowhere", "type": "timeout"}, NotFound),
        ({"proxy": "n2~n1", "type": "typo"}, BadRequest),
        ({"proxy": "n1~n2", "type": "timeout"}, AlreadyExists),
    ],
)
async def test_fault_with_one_bad_toxic_never_takes_effect(
    rig: Rig, last: dict[str, Any], error: type[Exception]
) -> None:
    body = {"id": "f", "lease": {"holder": "h"}, "toxics": [{"proxy": "n1~n2", "type": "timeout"}, last]}
    with pytest.raises(error):
        rig.registry.add_fault(body)
    assert (rig.streams(), rig.events.all) == (set(), [])


async def test_expired_fault_is_removed_and_its_heal_is_traced(rig: Rig) -> None:
    links, holder = rig.injector(ttl_ms=50)
    holder.emit("fault", id="f:n1", kind="isolate", target="n1")
    holder.emit("fault", id="f2:n1", kind="isolate", target="n1")
    await links.impair("f", BOTH_WAYS, CUT)
    assert await rig.events.wait_for_heals() == [("f:n1", "lease-expired")]
    assert rig.streams() == set()


async def test_proxy_traces_the_heal_only_if_the_injector_did_not_heal(rig: Rig) -> None:
    links, holder = rig.injector()
    for fault in ("own", "other"):
        holder.emit("fault", id=f"{fault}:n1", kind="isolate", target="n1")
        await links.impair(fault, BOTH_WAYS, CUT)
    await links.heal("own")
    await reset_proxy(ToxiproxyClient(rig.url))
    await links.heal("other")
    assert rig.events.heals() == [("other:n1", "by-hand")]


async def test_renewal_extends_only_the_leases_of_its_holder() -> None:
    table, undone = LeaseTable(Events()), asyncio.Queue[str]()
    table.grant("renewed", Lease("alive", 100), lambda: undone.put("renewed"))
    table.grant("abandoned", Lease("dead", 300), lambda: undone.put("abandoned"))
    while undone.empty():
        table.renew("alive")
        await asyncio.sleep(0)  # renews in every iteration of the loop, so the test does not depend on load
        table.renew("alive")
    assert [await undone.get(), await undone.get()] == ["abandoned", "renewed"]


async def test_stock_server_gets_single_toxics_and_counts_nothing(rig: Rig) -> None:
    traced = Events()
    async with stock_toxiproxy(rig.url) as url:
        links = ProxyLinks(ToxiproxyClient(url), LeaseHolder("h", traced))
        await links.impair("f", [("n1", "a1")], CUT)
        await links.renew()
        assert await links.active() == {("n1", "a1"): CUT}
        assert not await links.heal("f")
    assert rig.streams() == set()
    assert traced.all == []


async def test_heal_returns_the_traffic_of_each_cut_link_and_no_toxic_is_traced(rig: Rig) -> None:
    links, _ = rig.injector()
    counters = rig.registry.get("a1~n1").counters["downstream"]
    counters.forwarded += 100
    await links.impair("f", [("n1", "n2"), ("n1", "a1")], CUT)
    counters.forwarded += 3
    counters.discarded += 5
    assert await links.heal("f") == [
        LinkTraffic(link=("n1", "n2"), crossed=0, dropped_bytes=0),
        LinkTraffic(link=("n1", "a1"), crossed=3, dropped_bytes=5),
    ]
    assert [kind for kind, _ in rig.events.all] == ["note"]


@pytest.mark.parametrize("change", ["remove", "update", "delete the proxy"])
async def test_changing_one_toxic_by_hand_ends_its_fault_and_traces_the_rest(rig: Rig, change: str) -> None:
    links, holder = rig.injector()
    holder.emit("fault", id="f:n1", kind="isolate", target="n1")
    await links.impair("f", BOTH_WAYS, CUT)
    if change == "remove":
        rig.registry.remove_toxic("n1~n2", "f_timeout_upstream")
    elif change == "update":
        rig.registry.update_toxic("n1~n2", "f_timeout_upstream", {"toxicity": 0})
    else:
        await rig.registry.delete("n1~n2")
    assert rig.events.heals() == [("f:n1", "by-hand")]
    assert [("n2", "n1")] in [fields.get("links") for _, fields in rig.events.all]
    await links.heal("f")
    assert rig.streams() == set()


@pytest.mark.parametrize(
    ("proxy", "toxic", "link", "effect"),
    [
        ("a1~n1", {"type": "latency", "attributes": {"latency": 70}}, ("n1", "a1"), {"latency_ms": 70}),
        ("n1~n2", {"type": "latency", "attributes": {"latency": 70}}, ("n1", "n2"), {}),
        ("a1~n1", {"type": "timeout", "stream": "upstream"}, ("a1", "n1"), {"cut": True}),
        ("a1~n1", {"type": "timeout", "toxicity": 0.5}, ("n1", "a1"), {}),
    ],
)
async def test_toxic_added_by_hand_is_traced_with_its_effect(rig: Rig, proxy, toxic, link, effect) -> None:
    rig.registry.add_toxic(proxy, toxic)
    [(_, fields)] = rig.events.all
    assert (fields["links"], fields["link_effect"]) == ([link], effect)


@pytest.mark.parametrize("listen", ["localhost:0", "127.0.0.1:0", None])
async def test_populate_keeps_the_toxics_of_an_unchanged_proxy(rig: Rig, listen: str | None) -> None:
    body = {"name": "p", "listen": listen, "upstream": "127.0.0.1:1"}
    [proxy] = await rig.registry.populate([body])
    rig.registry.add_toxic("p", {"type": "latency"})
    for same in (body, body | {"listen": proxy.spec.listen}):
        await rig.registry.populate([same])
        assert rig.streams() == {"p downstream"}
    await rig.registry.populate([body | {"upstream": "127.0.0.1:2"}])
    assert rig.streams() == set()


async def test_proxy_traces_a_fault_for_a_trace_that_lacks_its_injector(rig: Rig) -> None:
    links, holder = rig.injector()
    holder.emit("fault", id="f:n1", kind="isolate", target="n1")
    await links.impair("f", BOTH_WAYS, CUT)
    await links.heal("f")
    fault = {"id": "f:n1", "kind": "isolate", "target": "n1"}
    assert [event for event in rig.events.all if event[0].startswith("applied-")] == [
        ("applied-fault", fault | {"links": BOTH_WAYS, "link_effect": {"cut": True}}),
        ("applied-heal", fault),
    ]
