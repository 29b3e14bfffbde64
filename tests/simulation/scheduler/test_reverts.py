"""Simulated replicas whose disks are reverted: a minority rejoins, and a majority halts until it is recovered."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from agents.agent import Agent
from chaos.checkers import CHECKERS
from chaos.simulation.cluster import SimApi, SimCluster
from chaos.simulation.configs import API_TOKEN, DATA, api_address
from chaos.simulation.mutations import MUTATIONS, apply_mutations
from chaos.simulation.net.links import CUT
from chaos.simulation.profile import LeaseProfile, RaftProfile, draw_profile
from chaos.simulation.world import ProcessHost, World
from chaos.trace.events import trace_of
from cluster.trace_codes import NoteCode
from raft.storage.log_store import LogStore
from scheduler.model.agent_protocol import AgentHello
from scheduler.replication.reverts import RevertGuard
from scheduler.server import restore
from testbed.sim.settings import quiet
from tests.support.raft.manual_cluster import FixedRng
from tests.support.sim import nodes

SEGMENT_BYTES = 1 << 16


class Cluster(SimCluster):
    """Replicas and at most one node, with a client that advances the time."""

    def __init__(self, world: World, replicas: int, agents: int = 1) -> None:
        drawn = draw_profile(1, "direct")
        profile = replace(
            drawn,
            replicas=drawn.replicas[:replicas],
            agents=drawn.agents[:agents],
            raft=RaftProfile(300, 1000, 1000, SEGMENT_BYTES, 1 << 16, 8),
            lease=LeaseProfile(8000, drawn.lease.drift_ppm, 500, 500),
            topology="star",
            observers=(),
        )
        self.caller = world.host("caller")
        super().__init__(world, profile, nodes.trace_of(self.caller, "store"))
        self.start()
        self.until(self.leader)
        world.run_for(1)

    def until(self, holds: Callable[[], Any]) -> Any:
        for _ in range(200):
            assert not list(map(str, self.unexpected_exits))
            if found := holds():
                return found
            self.world.run_for(0.1)
        raise AssertionError("the condition did not hold in time")

    def ask(self, path: str, via: str = "", **body: Any) -> Any:
        replica = via or self.until(self.leader)
        responses = []

        async def call(machine: ProcessHost) -> None:
            async with machine.network.client(reuse=False) as client:
                api = SimApi(client, {replica: api_address(replica)}, API_TOKEN)
                responses.append(await api.request(replica, path, body=body or None, timeout_s=15))

        self.caller.spawn("caller", call)
        return self.until(lambda: responses)[0].document

    def submit(self, name: str, **fields: Any) -> Any:
        job = {"name": name, "command": ["/bin/sleep", "1000"], "resources": {"requests": {"cpu": "10m"}}, **fields}
        return self.ask("/v1/jobs", job=job, request_id=name)

    def lock(self) -> Any:
        opened = self.ask("/v1/sessions", ttl_ms=60_000)
        return opened if "code" in opened else self.ask("/v1/locks/db/acquire", session=opened["session"], serial=1)

    def followers(self) -> list[str]:
        return [name for name in self.replicas if name != self.leader()]

    def save(self, *names: str) -> None:
        self.world.run_for(0.5)
        for name in names:
            self.world.hosts[name].disks.save()

    def revert(self, *names: str) -> None:
        self.world.run_for(1)
        for name in names:
            self.crash(name)
            self.world.run_for(0.01)
            self.power_off(name)
        for name in names:
            disks = self.world.hosts[name].disks
            disks.revert()
            disks.save()
            self.boot(name)
        self.world.run_for(0.1)

    def recover(self, survivor: str) -> None:
        """Do what `skerry recover` does."""
        for name in self.replicas:
            self.crash(name)
        disk = self.world.hosts[survivor].disks.handle(DATA).reopen()
        store = LogStore.open(disk, node_id=survivor, cluster_name="sim", rng=FixedRng(1), segment_bytes=SEGMENT_BYTES)
        with closing(store):
            previous = restore._previous_generation(store, Path(DATA), None)
            owner = restore.DirectoryOwner(survivor, "sim", SEGMENT_BYTES)
            restore.recover(store, previous, owner, 1000 * self.wall_ms())
        self.boot(survivor)

    def isolate(self, name: str) -> None:
        pairs = [pair for other in self.replicas if other != name for pair in ((name, other), (other, name))]
        self.world.network.impair("cut", pairs, CUT)

    def voters(self) -> dict[str, str]:
        configuration = self.views([self.until(self.leader)])[0].configuration
        return {} if configuration is None or configuration.outgoing else configuration.voters

    def is_halted(self, via: str = "") -> bool:
        status = self.ask("/v1/status", via)
        return not status["available"] and any("skerry recover" in alert for alert in status["alerts"])

    def violated(self) -> list[str]:
        trace = trace_of(self.world.recording.records_by_process)
        return [name for name, checker in CHECKERS.items() if "revert" in name and checker(trace).ok is False]


@pytest.fixture
def world() -> Iterator[World]:
    with quiet(), World(1) as world:
        yield world


def test_reverted_follower_rejoins_with_a_new_store_each_time(world: World) -> None:
    cluster = Cluster(world, 3, agents=0)
    reverted, other = cluster.followers()
    cluster.save(reverted)
    stores: list[str | None] = [None]
    for job in ("first", "second"):
        cluster.submit(job)
        stores.append(cluster.voters()[reverted])
        cluster.revert(reverted)
        cluster.until(lambda: cluster.voters().get(reverted) not in stores)
    assert cluster.ask("/v1/status")["alerts"] == []
    cluster.crash(other)
    assert "index" in cluster.submit("last")
    assert cluster.violated() == []


def test_reverted_leader_catches_up_and_nothing_is_lost(world: World) -> None:
    cluster = Cluster(world, 3)
    reverted = cluster.until(cluster.leader)
    cluster.save(reverted)
    cluster.submit("kept")
    cluster.revert(reverted)
    cluster.until(lambda: cluster.ask("/v1/status")["survives"] == 1)
    cluster.crash(next(name for name in cluster.replicas if name != reverted))
    world.run_for(2)
    assert "code" not in cluster.ask("/v1/jobs/default/kept", via=reverted)
    assert "index" in cluster.submit("last")
    assert cluster.violated() == []


def test_status_names_the_way_out_if_too_few_voters_are_left_to_rejoin(world: World) -> None:
    cluster = Cluster(world, 3, agents=0)
    leader, followers = cluster.until(cluster.leader), cluster.followers()
    cluster.save(*followers)
    cluster.submit("kept")
    cluster.revert(*followers)
    world.run_for(5)
    assert cluster.is_halted(leader)
    cluster.recover(leader)
    assert "code" not in cluster.ask("/v1/jobs/default/kept")


@pytest.mark.parametrize("replicas", [1, 3])
def test_reverted_cluster_keeps_its_work_and_issues_nothing_until_it_is_recovered(world: World, replicas: int) -> None:
    cluster = Cluster(world, replicas)
    node = cluster.nodes["a1"]
    cluster.submit("early", on_disconnect="stop")
    cluster.save(*cluster.replicas)
    cluster.submit("late", on_disconnect="stop")
    lost_token = cluster.lock()["token"]
    cluster.revert(*cluster.replicas)
    early, late = node.running()

    assert cluster.lock()["code"] == cluster.submit("refused")["code"] == "log-reverted"
    world.run_for(12)
    assert all(cluster.is_halted(via) for via in cluster.replicas)
    assert node.running() == [early, late]
    for via in cluster.replicas:
        assert cluster.ask("/readyz", via)["ready"]
        assert cluster.ask("/v1/jobs/default/early", via)["allocations"]

    cluster.recover("n1")
    assert int(cluster.lock()["token"].partition(":")[0]) > int(lost_token.partition(":")[0])
    cluster.submit("new")
    cluster.until(lambda: [allocation for allocation, _ in node.running()] == ["default/early.0", "default/new.0"])
    assert node.running()[0] == early
    assert cluster.ask("/v1/status")["alerts"] == []
    assert cluster.violated() == []


def test_restarted_agent_notices_a_log_that_has_overtaken_it_in_the_same_term(world: World) -> None:
    cluster = Cluster(world, 1)
    cluster.save("n1")
    cluster.revert("n1")  # loses nothing, and starts the term that the second revert starts again
    assert "token" in cluster.lock()
    terms = cluster.terms()
    world.run_for(3)
    cluster.power_off("a1")
    cluster.revert("n1")
    assert all("index" in cluster.submit(f"j{number}") for number in range(10))
    assert cluster.terms() == terms
    cluster.boot("a1")
    cluster.until(cluster.is_halted)
    assert cluster.nodes["a1"].started() == []

    cluster.power_off("a1")
    cluster.crash("n1")
    cluster.boot("n1")
    assert cluster.submit("without-a-witness")["code"] == "log-reverted"


def test_node_that_registered_again_in_the_lost_entries_keeps_its_lease(world: World) -> None:
    cluster = Cluster(world, 1)
    cluster.submit("early", on_disconnect="stop")
    cluster.save("n1")
    node = cluster.nodes["a1"]
    for settings in (replace(node.settings, labels={"for": "a-while"}), node.settings):
        cluster.crash("a1")
        node.settings = settings
        cluster.boot("a1")
        world.run_for(1)
    cluster.revert("n1")
    cluster.until(cluster.is_halted)
    world.run_for(12)
    assert len(node.running()) == 1
    cluster.recover("n1")
    cluster.submit("fenced", on_disconnect="stop")
    cluster.until(lambda: len(node.running()) == 2)


def test_lock_waits_for_a_witness_after_a_restart(world: World) -> None:
    cluster = Cluster(world, 1)
    cluster.save("n1")
    cluster.lock()
    world.run_for(3)
    cluster.crash("a1")
    cluster.revert("n1")
    world.loop.call_later(2, cluster.boot, "a1")
    assert cluster.lock()["code"] == "log-reverted"


def test_lock_is_granted_if_no_witness_comes(world: World) -> None:
    cluster = Cluster(world, 1)
    cluster.crash("a1")
    cluster.crash("n1")
    cluster.boot("n1")
    assert "token" in cluster.lock()


@pytest.mark.parametrize("lost_elections", [0, 1, 3])
def test_intact_replica_notices_a_reverted_majority_and_can_be_recovered(world: World, lost_elections: int) -> None:
    cluster = Cluster(world, 3, agents=0)
    cluster.save("n1", "n2")
    for _ in range(lost_elections):
        leader = cluster.until(cluster.leader)
        cluster.crash(leader)
        cluster.until(cluster.leader)
        cluster.boot(leader)
        world.run_for(1)
    cluster.submit("kept")
    world.run_for(0.5)
    cluster.isolate("n3")
    cluster.revert("n1", "n2")
    world.run_for(2)
    world.network.heal_all()
    cluster.until(lambda: all(cluster.is_halted(via) for via in cluster.replicas))
    assert cluster.submit("refused")["code"] == "log-reverted"
    cluster.recover("n3")
    assert "code" not in cluster.ask("/v1/jobs/default/kept")
    assert "index" in cluster.submit("new")


def test_revert_to_an_earlier_generation_is_noticed(world: World) -> None:
    cluster = Cluster(world, 1)
    cluster.save("n1")
    cluster.recover("n1")
    assert "token" in cluster.lock()
    cluster.revert("n1")
    cluster.until(cluster.is_halted)


@pytest.mark.parametrize("field", ["generation", "index", "prefix_hash"])
def test_lying_agent_halts_nothing(world: World, monkeypatch: pytest.MonkeyPatch, field: str) -> None:
    cluster, honest_hello = Cluster(world, 1), Agent.hello

    def lying_hello(agent: Agent) -> AgentHello:
        hello = honest_hello(agent)
        assert hello.position is not None
        return replace(hello, position=replace(hello.position, **{field: 1 << 40}))

    monkeypatch.setattr(Agent, "hello", lying_hello)
    cluster.crash("n1")
    cluster.boot("n1")
    cluster.submit("web")
    cluster.until(cluster.nodes["a1"].running)
    assert not cluster.is_halted()


def test_deposed_leader_is_no_revert(world: World) -> None:
    cluster = Cluster(world, 3, agents=0)
    deposed = cluster.until(cluster.leader)
    world.hosts[deposed].pause()
    cluster.isolate(deposed)
    cluster.until(lambda: cluster.leader() != deposed)
    cluster.submit("web")
    position = cluster._live[cluster.until(cluster.leader)].replication.revert_guard.position()
    guard = cluster._live[deposed].replication.revert_guard
    check = cluster.caller.spawn("check", lambda _: guard.check_node("a1", position))
    world.run_for(0.01)
    world.hosts[deposed].resume()
    cluster.until(check.exited.done)
    assert check.exited.exception() is not None
    assert not guard.is_halted()


def halted_cluster(world: World) -> Cluster:
    cluster = Cluster(world, 1)
    cluster.save("n1")
    cluster.submit("forgotten")
    cluster.revert("n1")
    cluster.until(lambda: any(note.get("code") == NoteCode.LOG_REVERTED for _, note in nodes.events_of(world, "note")))
    return cluster


def test_entry_that_was_appended_behind_the_halt_has_no_effect(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RevertGuard, "check_command", lambda *_args, **_options: None)
    cluster = halted_cluster(world)
    assert cluster.submit("refused")["code"] == "log-reverted"
    assert cluster.ask("/v1/jobs")["jobs"] == []


def test_writes_after_a_revert_are_caught(world: World) -> None:
    with apply_mutations(["writes-after-revert"]):
        cluster = halted_cluster(world)
        cluster.lock()
    assert cluster.violated() == [MUTATIONS["writes-after-revert"].checker]


def test_keeping_a_reverted_store_is_caught(world: World) -> None:
    with apply_mutations(["reverted-store-kept"]):
        cluster = Cluster(world, 3, agents=0)
        reverted = cluster.followers()[0]
        cluster.save(reverted)
        cluster.submit("forgotten")
        cluster.revert(reverted)
        world.run_for(1)
    assert cluster.violated() == [MUTATIONS["reverted-store-kept"].checker]


def test_false_alarm_is_caught(world: World) -> None:
    with apply_mutations(["older-position-is-a-revert"]):
        cluster = Cluster(world, 1)
        cluster.crash("n1")
        cluster.boot("n1")
        world.run_for(3)
    assert cluster.violated() == [MUTATIONS["older-position-is-a-revert"].checker]
