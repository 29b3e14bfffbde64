"""Agents of a large cluster against scripted replicas, in virtual time: what they send, and how soon they fail over."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import nullcontext
from itertools import count, pairwise
from types import SimpleNamespace

import pytest

from agents.connection.session import Dialer
from cluster.config.settings import LinksSection
from cluster.net.interfaces import ChannelClosed, DialFailed, DialRefused
from cluster.runtime.rng import SeededRng
from scheduler.model import agent_protocol as protocol
from scheduler.protocols import NoTrace
from scheduler.sessions.redirect import Redirector
from tests.support.virtual_loop import run_virtually

LEASE_MS, NORMAL_MS, SPARSE_MS = 60_000, 10_000, 20_000
BATCH_S = LEASE_MS / 1000 / protocol.BATCHES_PER_LEASE
HELLO = protocol.AgentHello(protocol.PROTOCOL_VERSION, "a1", "i", "b", "", protocol.NO_CAPACITY, "none", "", "")


def now_s() -> float:
    return asyncio.get_running_loop().time()


class ReplicaChannel:
    """A replica that responds with its next batch."""

    def __init__(self, heartbeat_ms: int, fallback: Callable[[], tuple[str, str] | None]) -> None:
        self._fallback = fallback
        self.heartbeat_ms = heartbeat_ms
        self.is_silent = False
        self.opened_s = now_s()
        self.received_s: list[float] = []
        self._responses: asyncio.Queue[protocol.SessionMessage | None] = asyncio.Queue()

    async def send_bytes(self, data: bytes) -> None:
        message = protocol.decode_frame(data).body
        if isinstance(message, protocol.AgentHello):
            self._respond(protocol.SessionAccepted("c", "n", "n", LEASE_MS, self.heartbeat_ms))
        elif isinstance(message, protocol.Heartbeat):
            self.received_s.append(now_s())
            advice = {"heartbeat_ms": self.heartbeat_ms, "fallback": self._fallback()}
            self._respond(protocol.HeartbeatConfirmed(message.number, 1, LEASE_MS, **advice))

    def _respond(self, message: protocol.SessionMessage) -> None:
        asyncio.get_running_loop().call_later(BATCH_S - now_s() % BATCH_S, self._responses.put_nowait, message)

    async def receive(self) -> bytes:
        while (message := await self._responses.get()) is not None:
            if not self.is_silent:
                return protocol.encode_frame(protocol.Frame("", 0, 0, message))
        raise ChannelClosed

    async def close(self) -> None:
        self._responses.put_nowait(None)


class Node:
    """A real `Dialer`, which runs until the test ends."""

    def __init__(self, heartbeat_ms: int, seed: int, replicas: int = 3) -> None:
        self._heartbeat_ms = heartbeat_ms
        self.admits = lambda address: True
        self.silent_addresses: list[str] = []
        self.fallback = lambda: None
        self.dialed: list[str] = []
        self.channels: list[ReplicaChannel] = []
        self.renewals: list[tuple[float, float]] = []
        """When each renewal was sent, and when it was confirmed."""
        numbers = count(1)
        handler = SimpleNamespace(
            wakeup=asyncio.Event(),
            now_ns=lambda: round(now_s() * 1e9),
            conditions=lambda: ((), "", ""),
            hello=lambda: HELLO,
            on_accepted=lambda _: None,
            next_heartbeat=lambda: protocol.Heartbeat(next(numbers), {}, (0, 0)),
            on_heartbeat_confirmed=self._confirmed,
            next_status=lambda _: None,
            status_due_in=lambda _: None,
        )
        network = SimpleNamespace(client=lambda **_: nullcontext(self))
        self.addresses = tuple(f"n{number + 1}:1" for number in range(replicas))
        self._dialer = Dialer(self.addresses, "", handler, NoTrace(), SeededRng(seed), network)
        self._task = asyncio.create_task(self._dialer.run(heartbeat_s=1.0, confirm_timeout_s=0.0))

    async def dial(self, address: str, *_: object, **__: object) -> ReplicaChannel:
        self.dialed.append(address)
        if address in self.silent_addresses:
            await asyncio.Event().wait()
        if not self.admits(address):
            raise DialRefused(429, {"Retry-After": "10"})
        self.channels.append(ReplicaChannel(self._heartbeat_ms, self.fallback))
        return self.channels[-1]

    def _confirmed(self, _: object, sent_ns: int) -> None:
        self._dialer.confirmed()
        self.renewals.append((sent_ns / 1e9, now_s()))

    def least_lease_left_s(self) -> float:
        renewals = pairwise([*self.renewals, (now_s(), now_s())])
        return min(sent_s + LEASE_MS / 1000 - confirmed_s for (sent_s, _), (_, confirmed_s) in renewals)


@pytest.mark.parametrize("heartbeat_ms", [NORMAL_MS, SPARSE_MS])
@pytest.mark.parametrize(("fault", "left_s_min"), [("dies", 36), ("goes silent", 24)])
@pytest.mark.slow_combinations
def test_node_fails_over_in_time_whenever_its_replica_fails(heartbeat_ms: int, fault: str, left_s_min: int) -> None:
    async def lease_left_s(moment: int) -> float:
        node = Node(heartbeat_ms, seed=moment)
        await asyncio.sleep(0.5 + moment / 4)
        node.channels[0].is_silent = True
        if fault == "dies":
            await node.channels[0].close()
        await asyncio.sleep(LEASE_MS / 1000)
        assert len(node.channels) == 2
        return node.least_lease_left_s()

    assert min(run_virtually(lease_left_s(moment)) for moment in range(160)) > left_s_min


@pytest.mark.parametrize("heartbeat_ms", [NORMAL_MS, SPARSE_MS])
def test_nodes_stay_with_a_replica_that_briefly_confirms_nothing(heartbeat_ms: int) -> None:
    async def main() -> None:
        nodes = [Node(heartbeat_ms, seed) for seed in range(50)]
        for delay_s, is_silent in [(30, True), (9, False)]:
            await asyncio.sleep(delay_s)
            for node in nodes:
                node.channels[0].is_silent = is_silent
        await asyncio.sleep(60)
        assert all(len(node.channels) == 1 for node in nodes)

    run_virtually(main())


def test_nodes_of_a_dead_replica_do_not_dial_at_once() -> None:
    async def main() -> Counter[int]:
        nodes = [Node(SPARSE_MS, seed) for seed in range(200)]
        await asyncio.sleep(30)
        for node in nodes:
            await node.channels[0].close()
        await asyncio.sleep(10.2)
        return Counter(int(node.channels[1].opened_s) for node in nodes)

    assert max(run_virtually(main()).values()) < 45


def test_nodes_whose_leases_end_first_get_the_turns_of_busy_replicas() -> None:
    admitted = Counter[int]()

    def admits(address: str) -> bool:
        admitted[int(now_s())] += 1
        return admitted[int(now_s())] <= 5

    async def main() -> float:
        nodes = [Node(SPARSE_MS, seed) for seed in range(220)]  # this takes 44 s, and the first leases last for 40 s
        await asyncio.sleep(30)
        for node in nodes:
            node.admits = admits
            await node.channels[0].close()
        await asyncio.sleep(70)
        return min(node.least_lease_left_s() for node in nodes)

    assert run_virtually(main()) > 0


@pytest.mark.parametrize("fault", ["dies", "goes silent"])
def test_default_admission_rate_covers_a_replica_that_had_all_10000_nodes(fault: str) -> None:
    """Crashes in quick succession, or a partition, can leave every session on one replica."""
    scale, admitted = 50, Counter[tuple[str, int]]()

    def admits(address: str) -> bool:
        if address == "n1:1":
            raise DialFailed("connection refused")
        admitted[address, int(now_s())] += 1
        return admitted[address, int(now_s())] <= LinksSection().admissions_per_s // scale

    async def main() -> float:
        nodes = [Node(SPARSE_MS, seed) for seed in range(10_000 // scale)]
        for node in nodes:
            node.admits = lambda address: address == "n1:1"
        await asyncio.sleep(60)
        for node in nodes:
            node.admits = admits
            if fault == "dies":
                await node.channels[0].close()
            else:
                node.channels[0].is_silent, node.silent_addresses = True, ["n1:1"]
        await asyncio.sleep(70)
        return min(node.least_lease_left_s() for node in nodes)

    assert run_virtually(main()) > 7, "an election may come first"


def test_node_that_busy_replicas_refuse_avoids_a_silent_one_until_its_lease_ends() -> None:
    async def main() -> None:
        node = Node(SPARSE_MS, seed=1)
        await asyncio.sleep(30)
        node.channels[0].is_silent, node.silent_addresses = True, [node.dialed.pop()]
        node.admits = lambda address: False
        await asyncio.sleep(node.renewals[-1][0] + LEASE_MS / 1000 - now_s())
        assert len(node.dialed) > 3
        assert node.silent_addresses[0] not in node.dialed
        await asyncio.sleep(40)
        assert node.silent_addresses[0] in node.dialed

    run_virtually(main())


@pytest.mark.parametrize("seed", range(5))
def test_node_waits_only_once_for_each_of_two_silent_replicas(seed: int) -> None:
    async def main() -> None:
        node = Node(SPARSE_MS, seed, replicas=5)
        await asyncio.sleep(30)
        first = node.addresses.index(node.dialed[0])
        node.channels[0].is_silent, node.silent_addresses = True, [node.addresses[first], node.addresses[first - 2]]
        node.admits = lambda address: False
        await asyncio.sleep(node.renewals[-1][0] + LEASE_MS / 1000 - now_s())
        assert [node.dialed.count(address) for address in node.silent_addresses] == [1, 1]

    run_virtually(main())


@pytest.mark.parametrize(("replicas", "dead"), [(3, []), (5, []), (5, ["n5:1"])])
@pytest.mark.slow_except("3-*")
def test_each_crash_leaves_the_other_replicas_with_equally_many_sessions(replicas: int, dead: list[str]) -> None:
    """The fullest replica crashes each time, and nothing is rebalanced in between."""
    share, nodes, down = 110, {}, list(dead)
    addresses = [f"n{number + 1}:1" for number in range(replicas)]

    def sessions(address: str) -> dict[str, Node]:
        return {name: node for name, node in nodes.items() if node.dialed[-1] == address}

    async def admitting(peers: list[str]) -> dict[str, int]:
        return {peer: share - len(sessions(peer)) for peer in peers if peer not in down}

    def redirector_of(address: str) -> Redirector:
        peers = [peer for peer in addresses if peer != address]
        return Redirector(
            sessions=lambda: sessions(address),
            owner_of=lambda _: None,
            targets=lambda: peers,
            peers=lambda: peers,
            now_s=now_s,
            share=lambda: share,
            address_of=str,
            disconnected=lambda: len(nodes),
            admitting=admitting,
        )

    async def main() -> None:
        redirectors = {address: redirector_of(address) for address in addresses}
        for seed in range(replicas * share):
            node = nodes[f"a{seed}"] = Node(SPARSE_MS, seed, replicas)
            node.admits = lambda address: address not in down
            node.fallback = lambda node=node, seed=seed: redirectors[node.dialed[-1]].fallback_of(f"a{seed}")
        tasks = [asyncio.create_task(redirector.run()) for redirector in redirectors.values()]
        await asyncio.sleep(35)
        for _ in range(3):
            down[:] = dead
            await asyncio.sleep(0 if replicas == 3 else 22)  # only three replicas count on one that is still down
            down.append(max(addresses, key=lambda address: len(sessions(address))))
            for node in sessions(down[-1]).values():
                await node.channels[-1].close()
            await asyncio.sleep(35)
            assert max(len(sessions(address)) for address in addresses) < 1.15 * len(nodes) / (replicas - len(down))
        assert not any(task.done() for task in tasks)

    run_virtually(main())


@pytest.mark.parametrize(("heartbeat_ms", "interval_s"), [(0, 1), (NORMAL_MS, 10), (SPARSE_MS, 20), (LEASE_MS, 20)])
def test_node_follows_a_new_interval_up_to_a_third_of_its_lease(heartbeat_ms: int, interval_s: int) -> None:
    async def main() -> list[float]:
        node = Node(SPARSE_MS, seed=1)
        await asyncio.sleep(30)
        node.channels[0].heartbeat_ms = heartbeat_ms
        await asyncio.sleep(60 + 50 * interval_s)
        assert len(node.channels) == 1
        return node.channels[0].received_s

    received_s = run_virtually(main())
    assert received_s[-1] - received_s[-51] == pytest.approx(50 * interval_s, abs=1.5 * BATCH_S), "it does not drift"
