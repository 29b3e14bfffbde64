"""A redirect is only a preference, so an agent keeps its session until it has reached the other replica."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise

import pytest

from agents.connection.session import BACKOFF_INITIAL_S, DIAL_TIMEOUT_S, Session
from chaos.simulation.net.links import CUT
from chaos.simulation.world import World
from chaos.trace.events import trace_of
from cluster.faults.effects import LinkEffect
from scheduler.server.server import Replica
from scheduler.sessions import redirect
from scheduler.sessions.redirect import REDIRECT_AFTER_S
from testbed.sim.settings import LEASE_MS, REPLICAS, quiet
from tests.support.sim.cluster import SimCluster


@pytest.fixture
def replicas(monkeypatch) -> dict[str, Replica]:
    """Collect the replicas that a `SimCluster` starts, by ID."""
    started = {}

    def start(config, log, host):
        started[config.replica.id] = Replica(config, log, host=host)
        return started[config.replica.id]

    monkeypatch.setattr("tests.support.sim.cluster.Replica", start)
    return started


@pytest.fixture
def cluster(replicas) -> Iterator[SimCluster]:
    with quiet(), World(1) as world:
        cluster = SimCluster(world, nodes=6)
        world.run_for(REDIRECT_AFTER_S / 2)
        yield cluster


def sessions_of(cluster: SimCluster, node: str) -> list[str]:
    """Return the replica of each session that the node has opened."""
    events = trace_of(cluster.world.recording.records_by_process).kind("conn")
    return [event.text("peer") for event in events if event.n == node and event.text("what") == "opened"]


@pytest.mark.parametrize("effect", [CUT, LinkEffect(latency_ms=int(1000 * DIAL_TIMEOUT_S))], ids=["cut", "slow"])
@pytest.mark.slow_except("cut")
def test_agent_stays_until_it_reaches_its_owner(cluster: SimCluster, effect: LinkEffect) -> None:
    before = {node: sessions_of(cluster, node) for node in cluster.nodes}
    others = [(node, replica) for node in cluster.nodes for replica in REPLICAS if replica != before[node][-1]]
    cluster.submit("db", "/bin/sleep", "3600", kind="system", on_disconnect="stop")
    cluster.until(lambda: len(cluster.running()) == len(cluster.nodes))
    running = cluster.running()

    cluster.world.network.impair("others", others, effect)
    cluster.world.run_for(2 * REDIRECT_AFTER_S)
    assert cluster.running() == running
    assert {node: sessions_of(cluster, node) for node in cluster.nodes} == before

    cluster.heal()
    cluster.world.run_for(2 * REDIRECT_AFTER_S)
    assert cluster.running() == running
    assert any(sessions_of(cluster, node) != before[node] for node in cluster.nodes), "the redirect is repeated"


def test_agent_says_hello_as_soon_as_it_has_left(cluster: SimCluster) -> None:
    """A replica that fails before the hello costs the agent `HELLO_TIMEOUT_S`, so there must be no backoff."""
    cluster.world.run_for(REDIRECT_AFTER_S)
    events = trace_of(cluster.world.recording.records_by_process).kind("conn")
    by_node = [[event for event in events if event.n == node] for node in cluster.nodes]
    moves = [(left, opened) for own in by_node for left, opened in pairwise(own) if "owner is " in left.text("why")]
    assert moves
    assert all(opened.text("what") == "opened" and opened.t - left.t < BACKOFF_INITIAL_S / 2 for left, opened in moves)


@pytest.mark.parametrize("stopping", ["previous", "owner"])
@pytest.mark.slow_except("previous")
def test_workloads_survive_a_drain_during_a_move(cluster: SimCluster, replicas, monkeypatch, stopping: str) -> None:
    moves, try_to_move = [], Session._try_to_move

    async def record_move(session, goodbye, reach):
        moves.append({"previous": session.replica, "owner": goodbye.owner})
        await try_to_move(session, goodbye, reach)

    monkeypatch.setattr(Session, "_try_to_move", record_move)
    monkeypatch.setattr(redirect, "UNDRAINED_MAX", 0)
    cluster.submit("db", "/bin/sleep", "3600", kind="system", on_disconnect="stop")
    cluster.until(lambda: len(cluster.running()) == len(cluster.nodes))
    running = cluster.running()
    # The dial must outlast one poll of `until`.
    dials = [(node, replica) for node in cluster.nodes for replica in REPLICAS]
    cluster.world.network.impair("slow", dials, LinkEffect(latency_ms=100))

    replica = cluster.until(lambda: moves)[0][stopping]
    cluster.replicas[replica].post(replicas[replica].drain_and_stop, "SIGTERM")
    cluster.world.run_for(2 * LEASE_MS / 1000)
    assert cluster.replicas[replica].exited.result() is None
    assert cluster.running() == running
