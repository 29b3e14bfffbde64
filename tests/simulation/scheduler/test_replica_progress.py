"""A replica counts only while it makes progress: for shards, readiness, fault tolerance and agents."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import count, permutations
from typing import Any
from unittest.mock import Mock, patch

import msgspec
import pytest
import structlog
from msgspec.structs import replace

from chaos.simulation.net.links import CUT
from chaos.simulation.world import World
from cluster.faults.effects import LinkEffect
from raft.node.state_machine import Snapshotter
from scheduler.api.endpoints.status import not_ready_reason
from scheduler.server.server import Replica
from testbed.sim.settings import REPLICAS, config_of, quiet
from tests.support.sim.cluster import SimCluster
from tests.support.sim.nodes import events_of

NOTICED_S = 5


class Bench:
    """Three replicas and three nodes. n1 leads."""

    def __init__(self, world: World, monkeypatch: pytest.MonkeyPatch, lease_ms: int = 0) -> None:
        self.world = world
        self.lease_ms = lease_ms
        self.replicas: dict[str, Replica] = {}
        monkeypatch.setattr("tests.support.sim.cluster._replica", self.run_replica)
        self.cluster = SimCluster(world, nodes=3)
        world.run_for(2)
        assert self.replicas["n1"].replication.leader() == "n1"
        self.follower = max(("n2", "n3"), key=self.sessions)
        assert self.sessions(self.follower)

    async def run_replica(self, host: Any) -> None:
        config = config_of(host.machine.name)
        raft = replace(config.raft, snapshot_entries=64, snapshot_catchup_entries=0, segment_bytes=64 << 10)
        lease = replace(config.lease, duration_ms=self.lease_ms or config.lease.duration_ms)
        replica = Replica(replace(config, raft=raft, lease=lease), structlog.get_logger(), host=host)
        self.replicas[host.machine.name] = replica
        await replica.run()

    def sessions(self, name: str) -> int:
        return len(self.replicas[name].sessions.regular.by_node())

    def is_ready(self, name: str) -> bool:
        return not not_ready_reason(self.replicas[name].status.cluster_health.own())

    def status(self) -> dict[str, Any]:
        return self.cluster.call("GET", "/v1/status")

    def owners(self) -> tuple[str, ...]:
        newest = max(self.replicas.values(), key=lambda replica: replica.state.index)
        return newest.state.store.shards.owners

    def assert_does_not_count(self, name: str) -> None:
        others = tuple(other for other in REPLICAS if other != name)
        assert self.owners() == others
        assert tuple(filter(self.is_ready, REPLICAS)) == others
        assert sum(map(self.sessions, others)) == 3
        status = self.status()
        assert (status["health"], status["survives"]) == ("degraded", 0)


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch) -> Iterator[Bench]:
    with quiet(), World(1) as world:
        yield Bench(world, monkeypatch)


def hang_disk(bench: Bench, name: str) -> Callable[[], None]:
    bench.world.hosts[name].storage.hang()
    return bench.world.hosts[name].storage.unhang


def fill_disk(bench: Bench, name: str) -> Callable[[], None]:
    bench.world.hosts[name].disks.fill()
    for number in range(12):  # uses up the space that the log has allocated in advance
        bench.cluster.submit(f"large{number}", "/bin/true", replicas=0, env={"TEXT": "x" * 16_000})
    return bench.world.hosts[name].disks.free


def stop_applying(bench: Bench, name: str) -> Callable[[], None]:
    applier = bench.replicas[name].replication.driver._node.applier
    applier.pause()
    return lambda: applier.restored(applier.index)


@pytest.mark.parametrize("role", ["follower", pytest.param("leader", marks=pytest.mark.slow)])
@pytest.mark.parametrize("fault", [hang_disk, fill_disk, stop_applying])
def test_broken_replica_counts_for_nothing_until_it_recovers(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, fault: Callable[[Bench, str], Callable[[], None]], role: str
) -> None:
    name, cluster = bench.follower if role == "follower" else "n1", bench.cluster
    monkeypatch.setattr("tests.support.sim.cluster.REPLICAS", [other for other in REPLICAS if other != name])
    jobs = [f"web{number}" for number in range(8)]
    assert {bench.replicas[name].state.store.shards.owner(f"default/{job}") for job in jobs} == set(REPLICAS)
    for job in jobs:
        cluster.submit(job, "/bin/sleep", "900", replicas=0)
    heal = fault(bench, name)
    cluster.submit("only-write", "/bin/true", replicas=0)
    bench.world.run_for(NOTICED_S)
    bench.assert_does_not_count(name)
    assert [row["id"] for row in bench.status()["replicas"] if row["state"] == "lagging"] == [name]

    for job in jobs:
        cluster.call("POST", f"/v1/jobs/default/{job}/scale", replicas=1)
    cluster.until(lambda: len(cluster.running()) == len(jobs), 2)

    heal()
    cluster.until(lambda: name in bench.owners(), 15)
    assert bench.is_ready(name)
    assert bench.status()["survives"] == 1


@pytest.mark.slow
def test_voter_does_not_count_while_it_receives_a_snapshot(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    write_chunk = Mock()
    monkeypatch.setattr(Snapshotter, "write_chunk", write_chunk)
    bench.cluster.replicas["n3"].crash()
    bench.world.run_for(NOTICED_S)  # the leader keeps its log for a follower that it has heard recently
    for number in range(140):
        bench.cluster.submit(f"job{number}", "/bin/true", replicas=0)
    bench.world.hosts["n3"].spawn("replica", bench.run_replica)
    bench.cluster.until(lambda: write_chunk.called)
    bench.assert_does_not_count("n3")

    bench.cluster.replicas["n2"].crash()
    bench.world.run_for(1)
    assert bench.status()["summary"].startswith("unavailable; n3 must catch up")


def test_idle_follower_that_only_hears_the_leader_does_not_count(bench: Bench) -> None:
    bench.world.network.impair("one-way", [(bench.follower, "n1")], CUT)
    bench.world.run_for(NOTICED_S)
    bench.assert_does_not_count(bench.follower)


def test_follower_behind_a_very_slow_link_owns_no_shard(bench: Bench) -> None:
    bench.world.network.impair("slow", [("n1", "n3"), ("n3", "n1")], LinkEffect(latency_ms=1200))
    bench.world.run_for(3 * NOTICED_S)
    assert bench.owners() == ("n1", "n2")


@pytest.mark.slow
def test_leadership_moves_only_if_another_replica_is_closer_to_a_quorum(bench: Bench) -> None:
    world, core = bench.world, bench.replicas["n2"].replication.driver.core
    for name in REPLICAS:
        links = [pair for pair in permutations(REPLICAS, 2) if name not in pair]
        world.network.impair(f"without-{name}", links, LinkEffect(latency_ms=1000))
    world.run_for(5 * NOTICED_S)
    leader, term = core.leader, core.term
    world.run_for(8 * NOTICED_S)
    assert (core.leader, core.term) == (leader, term)

    world.network.heal(f"without-{leader}")
    world.run_for(4 * NOTICED_S)
    assert core.leader not in (None, leader)
    assert core.term == term + 1


@pytest.mark.parametrize(("lease_ms", "latency_ms"), [(3500, 250), (3500, 550), (10_000, 730)])
@pytest.mark.slow_except("3500-550")
def test_nodes_can_get_work_although_the_links_of_the_leader_became_slow(
    monkeypatch: pytest.MonkeyPatch, lease_ms: int, latency_ms: int
) -> None:
    with quiet(), World(1) as world:
        bench = Bench(world, monkeypatch, lease_ms)
        links = [pair for pair in permutations(REPLICAS, 2) if "n1" in pair]
        for step_ms in (*range(25, latency_ms, 25), latency_ms):  # a sudden delay would cause an election
            world.network.heal("slow")
            world.network.impair("slow", links, LinkEffect(latency_ms=step_ms))
            world.run_for(1)
        world.run_for(3 * NOTICED_S)
        for _ in range(20):
            world.run_for(1)
            assert bench.replicas["n2"].scheduling._presence.absent == ()


@pytest.mark.parametrize("lease_ms", [3500, 10_000])
@pytest.mark.parametrize("links", [[("n2", "n3")], [("n3", "n2")], [("n2", "n3"), ("n3", "n2")]], ids=str)
@pytest.mark.slow_combinations
def test_no_node_is_absent_while_the_followers_are_cut_off_from_each_other(
    monkeypatch: pytest.MonkeyPatch, links: list[tuple[str, str]], lease_ms: int
) -> None:
    with quiet(), World(1) as world:
        bench = Bench(world, monkeypatch, lease_ms)
        world.network.impair("cut", links, CUT)
        for _ in range(300):  # long enough for the transport to close the link
            world.run_for(0.05)
            assert [replica.scheduling.worker.absent() for replica in bench.replicas.values()] == [()] * 3
        assert bench.sessions("n2") or bench.sessions("n3")


def test_agents_stay_if_every_disk_is_full(bench: Bench) -> None:
    sessions = [dict(replica.sessions.regular.by_node()) for replica in bench.replicas.values()]
    for replica in bench.replicas.values():
        node = replica.replication.driver._node
        node.snapshots.cannot_write = node._refused = True
    bench.world.run_for(NOTICED_S)
    assert not any(map(bench.is_ready, REPLICAS))
    assert [replica.sessions.regular.by_node() for replica in bench.replicas.values()] == sessions


@pytest.mark.parametrize("stall_s", [0.2, 2])
def test_shared_stall_changes_neither_the_leader_nor_the_owners(bench: Bench, stall_s: float) -> None:
    world, before = bench.world, bench.status()
    links = [(source, target) for source in REPLICAS for target in REPLICAS if source != target]
    world.network.impair("zones", links, LinkEffect(latency_ms=1))
    for name in REPLICAS:
        world.hosts[name].pause()
    world.run_for(stall_s)
    for name in reversed(REPLICAS):  # the leader is the last to run again
        world.hosts[name].resume()
        world.run_for(0.02)
    world.run_for(NOTICED_S)
    status = bench.status()
    assert (status["term"], status["health"], status["survives"]) == (before["term"], "healthy", 1)
    assert bench.replicas["n1"].state.store.shards.epoch == 1


@pytest.mark.parametrize("name", ["n1", "n3"])
def test_hung_disk_of_an_idle_cluster_shows_in_the_status(bench: Bench, name: str) -> None:
    index, metrics = bench.replicas["n1"].state.index, bench.replicas[name].api.metrics
    heal = hang_disk(bench, name)
    bench.world.run_for(NOTICED_S)
    status = bench.status()
    assert (status["health"], status["survives"]) == ("degraded", 0)
    assert not bench.is_ready(name)
    assert b"\nskerry_can_append 0" in metrics.render()

    heal()
    bench.world.run_for(1)
    assert b"\nskerry_can_append 1" in metrics.render()
    assert bench.status()["summary"].startswith("healthy; survives 1")
    assert bench.replicas["n1"].state.index == index


@pytest.mark.slow
@pytest.mark.parametrize("slow", [("n2",), ("n2", "n3")])
@pytest.mark.parametrize("sync_s", [1, 2])
def test_leader_lasts_if_the_quorum_needs_a_slow_disk(bench: Bench, slow: tuple[str, ...], sync_s: int) -> None:
    for name in slow:
        bench.world.hosts[name].storage.extra_ns = sync_s * 10**9
    bench.cluster.replicas["n1"].crash()
    bench.world.run_for(20 * sync_s)
    term = bench.status()["term"]
    bench.cluster.submit("web", "/bin/sleep", "900", replicas=3)
    bench.cluster.until(lambda: len(bench.cluster.running()) == 3, 10 * sync_s)
    for number in range(20 // sync_s):  # long enough for the leader to find that its disk is slow
        bench.cluster.submit(f"job{number}", "/bin/true", replicas=0)
    assert bench.status()["term"] == term


@pytest.mark.slow
@pytest.mark.parametrize("slow", [REPLICAS, ("n1", "n2"), ("n2", "n3")])
@pytest.mark.parametrize("sync_s", [1, 3])
def test_sudden_slowdown_of_the_quorum_causes_no_outage(bench: Bench, slow: tuple[str, ...], sync_s: int) -> None:
    async def submit(host: Any) -> None:
        job = {"name": f"job{next(numbers)}", "command": ["/bin/true"], "kind": "service", "replicas": 0}
        body = msgspec.json.encode({"job": job, "request_id": job["name"]})
        async with host.network.client(reuse=False) as client:
            await client.call("n1:7200", "POST", "/v1/jobs", headers={"Authorization": "Bearer t"}, body=body)

    numbers, term = count(), bench.status()["term"]
    for name in slow:
        bench.world.hosts[name].storage.extra_ns = sync_s * 10**9
    for _ in range(50):
        bench.cluster.caller.spawn("submit", submit)
        bench.world.run_for(0.4)
        status = bench.status()
        assert status["health"] != "unavailable", status["summary"]
        assert status["term"] == term
    assert "default/job30" in bench.replicas["n1"].state.store.jobs.by_id


def test_only_the_first_slow_probe_looks_like_a_hung_disk(bench: Bench) -> None:
    for name in ("n2", "n3"):
        bench.world.hosts[name].storage.extra_ns = 3_900_000_000
    bench.world.run_for(6)
    for _ in range(10):
        bench.world.run_for(0.5)
        assert bench.status()["health"] == "healthy"


def test_leader_that_cannot_commit_is_shown_as_unavailable(bench: Bench) -> None:
    for name in ("n1", "n2"):
        hang_disk(bench, name)
    driver = bench.replicas["n1"].replication.driver
    driver.core._replication.append_noop()
    bench.world.run_for(NOTICED_S)
    assert driver.core.role == "leader"
    assert bench.status()["summary"].startswith("unavailable; n1, n2 cannot append")


def test_candidate_waits_for_a_voter_with_a_slow_disk(bench: Bench) -> None:
    bench.world.network.impair("behind", [("n1", "n2")], CUT)
    bench.cluster.submit("only-n3-can-win", "/bin/true", replicas=0)
    bench.world.hosts["n2"].storage.extra_ns = 10**9
    bench.cluster.replicas["n1"].crash()
    bench.cluster.until(lambda: bench.replicas["n2"].replication.leader() == "n3", NOTICED_S)


def test_replica_does_not_take_its_hung_disk_for_a_lost_quorum(bench: Bench) -> None:
    hang_disk(bench, "n1")
    bench.cluster.submit("web", "/bin/sleep", "900", consistency="available")
    bench.world.run_for(NOTICED_S)
    assert not events_of(bench.world, "provisional")


@pytest.mark.parametrize("stall_s", [1.99, 5])
@pytest.mark.slow_except("1.99")
def test_replica_does_not_take_its_stall_for_a_lost_quorum(bench: Bench, stall_s: float) -> None:
    world = bench.world
    bench.cluster.submit("web", "/bin/sleep", "900", consistency="available")
    world.network.impair("zones", list(permutations(REPLICAS, 2)), LinkEffect(latency_ms=20))
    world.run_for(0.5)
    service = bench.replicas["n1"].sessions.fork_service
    with patch.object(service, "_has_quorum", wraps=service._has_quorum) as has_quorum:
        while not has_quorum.called:
            world.run_for(0.005)
    for name in REPLICAS:
        world.hosts[name].pause()
    world.run_for(stall_s)
    for name in REPLICAS:
        world.hosts[name].resume()
    world.run_for(3)
    assert not events_of(world, "provisional")


@pytest.mark.slow
@pytest.mark.parametrize(("bytes_per_s", "write_bytes"), [(8000, 20_000), (2000, 3000)])
def test_follower_behind_a_saturated_link_is_not_ready(bench: Bench, bytes_per_s: int, write_bytes: int) -> None:
    bench.world.network.impair("narrow", [("n1", "n3")], LinkEffect(bytes_per_s=bytes_per_s))
    assert not any(readiness_during_writes(bench, write_bytes, seconds=30)[3:])
    assert bench.status()["survives"] == 0

    bench.cluster.heal()
    bench.cluster.until(lambda: bench.is_ready("n3"), 90)


@pytest.mark.parametrize(
    ("effect", "settling_s"),
    [
        (LinkEffect(bytes_per_s=30_000), 0),
        (LinkEffect(latency_ms=300), 0),
        (LinkEffect(latency_ms=730, jitter_ms=100), 5),
        (LinkEffect(latency_ms=2000), 12),
    ],
    ids=["busy", "distant", "around-the-limit", "very-distant"],
)
@pytest.mark.slow_except("busy", "around-the-limit")
def test_follower_behind_a_link_that_keeps_up_stays_ready(bench: Bench, effect: LinkEffect, settling_s: int) -> None:
    bench.world.network.impair("slow", [pair for pair in permutations(REPLICAS, 2) if "n3" in pair], effect)
    bench.world.run_for(settling_s)
    assert all(readiness_during_writes(bench, 20_000, seconds=15))


def readiness_during_writes(bench: Bench, write_bytes: int, seconds: int) -> list[bool]:
    """Write once a second, and return whether n3 was ready at the end of each second."""
    readiness = []
    for number in range(seconds):
        bench.cluster.submit(f"large{number}", "/bin/true", replicas=0, env={"TEXT": "x" * write_bytes})
        bench.world.run_for(1)
        readiness.append(bench.is_ready("n3"))
    return readiness


@pytest.mark.parametrize("repaired", ["disk", "links"])
@pytest.mark.slow_except("disk")
def test_node_that_reaches_only_a_hung_follower_is_cut_off(bench: Bench, repaired: str) -> None:
    cluster = bench.cluster
    cluster.submit("web", "/bin/sleep", "900", on_disconnect="stop")
    [(_, _, node)] = cluster.until(cluster.running)
    bench.world.network.impair("cut", [(node, "n1"), ("n1", node), (node, "n2"), ("n2", node)], CUT)
    cluster.until(lambda: node in bench.replicas["n3"].sessions.regular.by_node())
    repair_disk = hang_disk(bench, "n3")
    cluster.submit("only-write", "/bin/true", replicas=0)

    with patch("agents.connection.session.log") as agent_log:
        cluster.until(lambda: any(where != node for _, _, where in cluster.running()))
    assert not cluster.nodes[node].running()
    assert "this replica makes no progress" in str(agent_log.mock_calls)
    assert "HTTP 503: replica n3 is catching up" in str(agent_log.mock_calls)
    alerts = bench.status()["alerts"]
    assert any(alert.startswith(f"node {node}: lost") for alert in alerts)
    assert any("n3" in alert and "disk" in alert for alert in alerts)

    repair = repair_disk if repaired == "disk" else cluster.heal
    repair()
    cluster.submit("pinned", "/bin/sleep", "900", nodeSelector={"skerry/node": node})
    cluster.until(cluster.nodes[node].running)


@pytest.mark.parametrize("stall_s", [4, 15])
def test_links_survive_a_long_shared_stall(bench: Bench, stall_s: float) -> None:
    """New handshakes can take longer than the one election timeout that the peers get after a stall."""
    world = bench.world
    world.network.impair("zones", list(permutations(REPLICAS, 2)), LinkEffect(latency_ms=1))
    links = [link for replica in bench.replicas.values() for link in replica.replication.links._links.values()]
    connections = [link.session for link in links]
    for name in REPLICAS:
        world.hosts[name].pause()
    world.run_for(stall_s)
    for name in REPLICAS:
        world.hosts[name].resume()
    world.run_for(3)
    assert [link.session for link in links] == connections
