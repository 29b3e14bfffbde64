"""When a replica counts a node as absent."""

from __future__ import annotations

import msgspec

from scheduler.replication.health import ABSENT_S, POLL_S, ClusterHealth, NodePresence, ReplicaStatus


class Cluster:
    def __init__(self) -> None:
        self.now_s = 100.0
        self.sessions: dict[str, tuple[int, int]] = {"a1": (0, 0), "a2": (0, 0)}
        self.registered = ["a1", "a2"]
        self.elsewhere: dict[str, tuple[int, int]] = {}
        self.asked = 0
        self.changes = 0

    def own(self, *, digest: bool = False) -> ReplicaStatus:
        return ReplicaStatus("n1", "leader", sessions=self.sessions)

    async def digest(self) -> tuple[int, str]:
        raise AssertionError("a poll asks for no digest")

    async def request(self, to: str, method: str, body: bytes, *, timeout_s: float) -> bytes:
        self.asked += 1
        return msgspec.msgpack.encode(ReplicaStatus(to, "follower", sessions=self.elsewhere))

    def changed(self) -> None:
        self.changes += 1

    def presence(self) -> NodePresence:
        roster = ClusterHealth(
            node="n1", members=lambda: ["n1", "n2"], own=self.own, digest=self.digest, peers=self,
            linked=lambda: ["n2"], on_sessions=lambda replica, nodes: None,
        )  # fmt: skip
        return NodePresence(
            health=roster, registered=lambda: self.registered, now_s=lambda: self.now_s, on_change=self.changed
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
        presence.record("n2", ["a1", "a2"])
        cluster.now_s += 0.1
        await presence.poll()
    assert (cluster.asked, presence.absent) == (1, ())
    cluster.elsewhere = {"a2": (0, 0)}
    for _ in range(4):
        cluster.now_s += POLL_S
        await presence.poll()
    assert (cluster.asked, presence.absent) == (5, ("a1",))
