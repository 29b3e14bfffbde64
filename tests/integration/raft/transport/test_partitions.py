"""Links under one-way and two-way partitions, and recovery with closed or hanging connections."""

from __future__ import annotations

import asyncio
import time

import pytest

from cluster.errors import PeerUnreachable
from raft.transport.framing import STOPPING
from testbed.polling import eventually
from tests.support.budget import sample
from tests.support.clusters.transport_cluster import Member, append, both_up, pair

HEAL_S = 0.8  # 300 ms on an idle machine, but tests share the CPUs


async def flows(source: Member, target: Member, base: int) -> None:
    """Send new messages from `source` until one arrives at `target`."""
    number = base

    def arrived() -> bool:
        nonlocal number
        number += 1
        source.links.send(target.node, append(number))
        return any(index > base for index in target.indexes(source.node))

    await eventually(arrived, f"messages flow from {source.node} to {target.node}")


async def lost(source: Member, target: Member, relay_swallows, base: int) -> None:
    """Send until the cut has dropped more bytes."""
    before = relay_swallows()

    def swallowed() -> bool:
        source.links.send(target.node, append(base))
        return relay_swallows() > before

    await eventually(swallowed, "the cut swallows messages")
    assert base not in target.indexes(source.node)


async def wait_s(seconds: float) -> None:
    loop = asyncio.get_running_loop()
    end = loop.time() + seconds
    await eventually(lambda: loop.time() >= end, "time passed", seconds + 5)


async def test_a_cut_of_one_direction_leaves_the_other_open():
    async with pair(relayed=True) as (one, two, relays):
        await both_up(one, two)
        # n1 → n2: what n1 sends on its own link, and what n1 answers on n2's
        relays["n1~n2"].cut(forward=True, backward=False)
        relays["n2~n1"].cut(forward=False, backward=True)
        await lost(one, two, lambda: relays["n1~n2"].forward_bytes_swallowed, 5000)
        await flows(two, one, 100)
        await wait_s(3.5)  # longer than every liveness timeout; the open direction must survive
        await flows(two, one, 10_000)
        assert 5000 not in two.indexes("n1")


@pytest.mark.parametrize("cut_s", sample([0.3, 4.0], in_ci=[0.3]))
async def test_traffic_flows_again_soon_after_a_partition_ends_with_eof(cut_s):
    async with pair(relayed=True) as (one, two, relays):
        await both_up(one, two)
        for relay in relays.values():
            relay.cut()
        await lost(one, two, lambda: relays["n1~n2"].forward_bytes_swallowed, 5000)
        await wait_s(cut_s)
        loop = asyncio.get_running_loop()
        started = loop.time()
        for relay in relays.values():
            relay.heal()
        await asyncio.gather(flows(one, two, 10_000), flows(two, one, 20_000))
        assert loop.time() - started < HEAL_S


async def test_a_connection_that_hangs_for_ever_after_a_cut_is_replaced():
    async with pair(relayed=True) as (one, two, relays):
        await both_up(one, two)
        for relay in relays.values():
            relay.cut()
        await lost(one, two, lambda: relays["n1~n2"].forward_bytes_swallowed, 5000)
        for relay in relays.values():
            relay.heal(end_connections=False)
        await asyncio.gather(flows(one, two, 10_000), flows(two, one, 20_000))


@pytest.mark.soak
async def test_a_long_cut_that_leaves_connections_hanging_heals_at_once():
    async with pair(relayed=True) as (one, two, relays):
        await both_up(one, two)
        for relay in relays.values():
            relay.cut()
        await wait_s(4.0)
        loop = asyncio.get_running_loop()
        started = loop.time()
        for relay in relays.values():
            relay.heal(end_connections=False)
        await asyncio.gather(flows(one, two, 10_000), flows(two, one, 20_000))
        assert loop.time() - started < HEAL_S


async def test_requests_into_a_partition_end_as_unknown_and_soon():
    async with pair(relayed=True) as (one, two, relays):
        await both_up(one, two)
        for relay in relays.values():
            relay.cut()
        loop = asyncio.get_running_loop()
        started = loop.time()
        with pytest.raises(PeerUnreachable) as caught:
            await one.links.request("n2", "propose", b"", timeout_s=30)
        assert caught.value.outcome == "unknown"
        assert loop.time() - started < 6.0  # the link times out after 3 s, long before the request
        assert two.served == []


async def test_a_deadline_that_ends_inside_a_partition_leaves_the_outcome_unknown():
    async with pair(relayed=True) as (one, two, relays):
        await both_up(one, two)
        for relay in relays.values():
            relay.cut()
        with pytest.raises(PeerUnreachable) as caught:
            await one.links.request("n2", "propose", b"", timeout_s=0.4)
        assert caught.value.outcome == "unknown"


async def test_hanging_dials_during_a_cut_stay_bounded():
    async with pair(relayed=True) as (one, two, relays):
        await both_up(one, two)
        for relay in relays.values():
            relay.cut()
        await wait_s(4.0)
        assert one.gone == [], "who is cut off may be well"
        assert len(one.links._links["n2"]._attempts) <= 16
        for relay in relays.values():
            relay.heal()
        await asyncio.gather(flows(one, two, 10_000), flows(two, one, 20_000))
        await eventually(lambda: not one.links._links["n2"]._attempts, "the other attempts were given up")
        await eventually(lambda: two.links._acceptor.count("n1") == 1, "one link remains at the peer")


async def test_link_recovers_when_its_address_no_longer_leads_to_the_process_that_refused_it() -> None:
    async with pair() as (one, two, _):
        await both_up(one, two)
        await two.links.close()  # its listener now refuses links
        await eventually(lambda: one.links._links["n2"].down_reason == STOPPING, "n1 is refused")
        assert two.listener is not None
        two.listener.stop_accepting()
        successor = Member("n2")
        successor.port = two.port
        await successor.listen_first()
        successor.start({"n1": f"127.0.0.1:{one.port}"})
        try:
            await both_up(one, successor)
        finally:
            await successor.stop()


async def test_silence_counts_from_the_first_dial():
    """The time in which a replica started, or had no peer, must not look like a disconnection in its trace."""
    alone = Member("n1")
    alone.start({})
    try:
        await wait_s(HEAL_S)
        alone.links.set_peers({"n2": "127.0.0.1:1"})
        assert alone.links.silent_ms() == 0
        await eventually(alone.links.silent_ms, "the peer's pong is overdue")
    finally:
        await alone.stop()


async def test_slow_start_of_a_replica_is_no_silence():
    member = Member("n1")
    member.start({"n2": "127.0.0.1:1"})
    try:
        time.sleep(HEAL_S)  # noqa: ASYNC251 - the transport exists, but must not run yet
        assert member.links.silent_ms() == 0
        await eventually(member.links.silent_ms, "the peer's pong is overdue")
    finally:
        await member.stop()
