"""When a replica counts a node as absent."""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial
from itertools import combinations
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest

from cluster.errors import SkerryError
from scheduler.replication.presence import ABSENT_S, AWAITED_S, POLL_S, PRESENCE_RPC, RELAY_RPC, NodePresence
from scheduler.replication.proposals import BadRpc
from tests.support.virtual_loop import run_virtually


class Cluster:
    def __init__(self) -> None:
        self.now_s = 100.0
        self.sessions: dict[str, tuple[int, int]] = {"a1": (0, 0), "a2": (0, 0)}
        self.registered = ["a1", "a2"]
        self.elsewhere: dict[str, tuple[int, int]] = {}
        self.linked = ["n2"]
        self.asked = 0
        self.changes = 0

    async def request(self, to: str, method: str, body: bytes, *, timeout_s: float) -> bytes:
        self.asked += 1
        return msgspec.msgpack.encode(list(self.elsewhere))

    def changed(self) -> None:
        self.changes += 1

    def presence(self) -> NodePresence:
        return NodePresence(
            node="n1",
            peers=self,
            others=lambda: self.linked,
            linked=lambda: self.linked,
            connected=lambda: self.sessions,
            registered=lambda: self.registered,
            now_s=lambda: self.now_s,
            on_change=self.changed,
        )


async def test_disconnected_node_is_absent_only_after_the_reconnect_window() -> None:
    cluster = Cluster()
    presence = cluster.presence()
    await presence.poll()
    del cluster.sessions["a1"]
    cluster.now_s += ABSENT_S - 0.1
    await presence.poll()
    assert presence.absent == ()
    cluster.now_s += 0.2
    await presence.poll()
    assert (presence.absent, cluster.changes) == (("a1",), 1)
    cluster.sessions["a1"] = (0, 0)
    await presence.poll()
    assert (presence.absent, cluster.changes) == ((), 2)


async def test_new_leader_gives_every_node_the_reconnect_window() -> None:
    cluster = Cluster()
    cluster.sessions = {}
    presence = cluster.presence()
    await presence.poll()
    assert presence.absent == ()
    cluster.now_s += ABSENT_S + 0.1
    await presence.poll()
    assert presence.absent == ("a1", "a2")


async def test_replica_that_reports_its_sessions_is_not_polled() -> None:
    cluster = Cluster()
    presence = cluster.presence()
    cluster.sessions = {}
    await presence.poll()
    assert cluster.asked == 1
    for _ in range(5):
        cluster.now_s += POLL_S - 0.1
        await presence.serve("n2", msgspec.msgpack.encode(["a1", "a2"]))
        cluster.now_s += 0.1
        await presence.poll()
    assert (cluster.asked, presence.absent) == (1, ())
    cluster.elsewhere = {"a2": (0, 0)}
    for _ in range(4):
        cluster.now_s += POLL_S
        await presence.poll()
    assert (cluster.asked, presence.absent) == (5, ("a1",))


async def test_lists_give_the_same_result_as_a_timestamp_for_each_node() -> None:
    cluster, rng = Cluster(), Random(1)
    cluster.sessions, cluster.linked = {}, []
    presence, seen_s = cluster.presence(), dict.fromkeys(cluster.registered, cluster.now_s)
    for _ in range(1000):
        await presence.poll()
        assert presence.absent == tuple(node for node, at_s in seen_s.items() if cluster.now_s - at_s >= ABSENT_S)
        nodes = rng.sample(cluster.registered, rng.randrange(3))
        await presence.serve(rng.choice(("n2", "n3", "n4")), msgspec.msgpack.encode(nodes))
        seen_s |= dict.fromkeys(nodes, cluster.now_s)
        cluster.now_s += rng.randrange(5)
    assert cluster.changes > 100


async def test_malformed_list_is_rejected() -> None:
    with pytest.raises(BadRpc):
        await Cluster().presence().serve("n2", msgspec.msgpack.encode([1]))


async def test_nodes_are_awaited_for_a_limited_time_after_the_first_returns() -> None:
    cluster = Cluster()
    presence = cluster.presence()
    cluster.sessions = {}
    for _ in range(3):
        await presence.poll()
        cluster.now_s += AWAITED_S
    cluster.sessions = {"a1": (0, 0)}
    for awaited in (("a2",), ()):
        await presence.poll()
        assert (presence.absent, presence.awaited) == (("a2",), awaited)
        cluster.now_s += AWAITED_S


async def test_returning_nodes_cost_no_scan_of_all_nodes_and_can_become_absent_again() -> None:
    nodes = [f"a{number}" for number in range(9)]
    registered, now_s, on_change = Mock(return_value=nodes), Mock(return_value=0.0), Mock()
    presence = NodePresence(
        node="n1",
        peers=Mock(),
        others=tuple,
        linked=tuple,
        connected=lambda: nodes[:1],
        registered=registered,
        now_s=now_s,
        on_change=on_change,
        age_s=lambda node: 100.0,
    )
    await presence.poll()
    for count in range(2, len(nodes)):
        registered.reset_mock()
        on_change.reset_mock()
        await presence.serve("n2", msgspec.msgpack.encode(nodes[1:count]))
        assert (registered.call_count, on_change.call_count) == (0, 1)
        assert presence.absent == presence.awaited == tuple(nodes[count:])
    now_s.return_value = ABSENT_S
    assert presence.absent == tuple(nodes)


@pytest.mark.parametrize(("node_count", "polls"), [(100, 20), (10_000, 2)])
def test_returning_nodes_do_not_make_a_large_cluster_poll_more_often(node_count: int, polls: int) -> None:
    nodes, connected = [f"a{number}" for number in range(node_count)], Mock(return_value=())

    async def main() -> None:
        presence = NodePresence(
            node="n1",
            peers=Mock(),
            others=tuple,
            linked=tuple,
            connected=connected,
            registered=lambda: nodes,
            now_s=asyncio.get_running_loop().time,
            on_change=Mock(),
            age_s=lambda node: 100.0,
        )
        task = asyncio.create_task(presence.run())
        for node in nodes[:39]:
            await asyncio.sleep(0.1)
            presence.note_renewed(node)
        task.cancel()

    run_virtually(main())
    assert connected.call_count == polls


class Mesh:
    """Replicas n1 to n4 with one node each, a1 to a4. A request over a cut link fails."""

    def __init__(self, *, notices_cuts: bool = True) -> None:
        self.now_s = 100.0
        self.relay_delay_s = 0.0
        self.notices_cuts = notices_cuts
        self.cut: list[set[str]] = []
        self.requests: Counter[str] = Counter()
        self.sessions = {f"n{number}": [f"a{number}"] for number in range(1, 5)}
        self.replicas = {
            name: NodePresence(
                node=name,
                peers=SimpleNamespace(request=partial(self.request, name)),
                others=partial(self.others, name),
                linked=partial(self.linked, name),
                connected=partial(self.sessions.__getitem__, name),
                registered=lambda: ("a1", "a2", "a3", "a4"),
                now_s=lambda: self.now_s,
                on_change=Mock(),
                age_s=lambda node: 100.0,
            )
            for name in self.sessions
        }

    def others(self, name: str) -> list[str]:
        return [other for other in self.sessions if other != name]

    def linked(self, name: str) -> list[str]:
        return [other for other in self.others(name) if not self.notices_cuts or {name, other} not in self.cut]

    async def request(self, sender: str, to: str, method: str, body: bytes, *, timeout_s: float) -> bytes:
        self.requests[method] += 1
        if {sender, to} in self.cut:
            raise SkerryError("the link is cut")
        if method == PRESENCE_RPC:
            return await self.replicas[to].serve(sender, body)
        response = await self.replicas[to].serve_relay(sender, body)
        self.now_s += self.relay_delay_s
        return response

    async def poll_all(self) -> None:
        self.now_s += POLL_S
        for presence in self.replicas.values():
            await presence.poll()


@pytest.mark.parametrize("notices_cuts", [True, False])
@pytest.mark.parametrize("leader", ["n1", "n2", "n3", "n4"])
async def test_no_node_is_absent_while_every_replica_reaches_the_leader(leader: str, notices_cuts: bool) -> None:
    mesh = Mesh(notices_cuts=notices_cuts)
    await mesh.poll_all()
    mesh.cut = [set(pair) for pair in combinations(mesh.others(leader), 2)]
    for _ in range(10):
        await mesh.poll_all()
        assert [presence.absent for presence in mesh.replicas.values()] == [()] * 4


async def test_nothing_is_relayed_while_all_links_work() -> None:
    mesh = Mesh()
    for _ in range(10):
        await mesh.poll_all()
    assert mesh.requests == {PRESENCE_RPC: 10 * 6}


async def test_only_the_requested_lists_are_relayed() -> None:
    mesh = Mesh()
    await mesh.poll_all()
    mesh.now_s += 1.5
    response = await mesh.replicas["n2"].serve_relay("n3", msgspec.msgpack.encode(["n1", "n9"]))
    assert msgspec.msgpack.decode(response) == {"n1": [msgspec.msgpack.encode(["a1"]), 1500]}


@pytest.mark.parametrize("delay_s", [0.0, 0.25])
async def test_relayed_list_expires_with_its_original(delay_s: float) -> None:
    mesh = Mesh()
    mesh.cut = [{"n1", other} for other in mesh.others("n1")]
    await mesh.poll_all()
    await mesh.replicas["n2"].serve("n1", msgspec.msgpack.encode(["a1"]))
    expiry_s = mesh.now_s + ABSENT_S
    mesh.relay_delay_s = delay_s
    mesh.now_s += POLL_S
    for name in ("n3", "n4", "n2"):  # the copies return to where they came from
        await mesh.replicas[name].poll()
        assert "a1" not in mesh.replicas[name].absent
    mesh.now_s = expiry_s
    assert all("a1" in presence.absent for presence in map(mesh.replicas.get, mesh.others("n1")))


@pytest.mark.parametrize("age_s", [ABSENT_S - 1, ABSENT_S])
async def test_node_returns_only_for_the_rest_of_the_time_of_a_relayed_list(age_s: float) -> None:
    mesh = Mesh()
    mesh.cut = [{"n1", other} for other in mesh.others("n1")]
    await mesh.replicas["n2"].serve("n1", msgspec.msgpack.encode(["a1"]))
    expiry_s = mesh.now_s + ABSENT_S
    mesh.now_s += age_s
    asker = mesh.replicas["n3"]
    await asker.serve("n4", msgspec.msgpack.encode(["a4"]))
    assert "a1" in asker.absent
    await asker._fetch_relayed("n2", ["n1"])  # a planner may read `absent` before the poll ends
    assert ("a1" in asker.absent) == (age_s >= ABSENT_S)
    mesh.now_s = expiry_s
    assert "a1" in asker.absent


async def test_older_copy_does_not_replace_a_list() -> None:
    mesh = Mesh()
    await mesh.poll_all()
    mesh.cut = [{"n1", other} for other in mesh.others("n1")]
    mesh.now_s += 1
    await mesh.replicas["n3"].serve("n1", msgspec.msgpack.encode(["a1"]))
    expiry_s = mesh.now_s + ABSENT_S
    mesh.now_s += POLL_S
    await mesh.replicas["n3"].poll()
    assert mesh.requests[RELAY_RPC] == 2
    mesh.now_s = expiry_s - 0.5
    assert "a1" not in mesh.replicas["n3"].absent
