"""A replica whose state diverges is repaired without disturbing any workload."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest
from msgspec.structs import replace

from chaos.simulation.loop.incarnation import INCARNATION
from chaos.simulation.world import World
from cluster.config.settings import RaftSection
from scheduler.sessions.catalog import CatalogPublisher
from scheduler.sessions.registry import SessionRegistry
from scheduler.state.apply.jobs import job_lifecycle
from testbed.sim.settings import REPLICAS, quiet
from tests.support.budget import seeds
from tests.support.sim.cluster import SimCluster
from tests.support.sim.nodes import sim_run

EVERY = 32
FOREVER = sim_run("forever", 0, "obeys", "alone")


@pytest.fixture(autouse=True)
def silence() -> Iterator[None]:
    with quiet():
        yield


def told(world: World, node: str, kind: str) -> list[dict[str, Any]]:
    lives = world.recording.records_by_process
    return [record[5] for life, records in lives.items() for record in records if life[0] == node and record[4] == kind]


def leader_of(world: World) -> str:
    leads = [(event["term"], node) for node in REPLICAS for event in told(world, node, "role")
             if event["role"] == "leader"]  # fmt: skip
    return max(leads)[1]


def breaks_on(monkeypatch: pytest.MonkeyPatch) -> dict[str, bool]:
    """The replicas in the returned collection apply submissions named `odd…` differently from the others."""
    odd: dict[str, bool] = {}
    original = job_lifecycle.submit

    def submit(store: Any, index: int, command: Any) -> Any:
        host = INCARNATION.get().host.name
        if odd.get(host) and command.job.workload.job.startswith("odd"):
            command = replace(command, request_id=f"by {host}")
        return original(store, index, command)

    monkeypatch.setattr(job_lifecycle, "submit", submit)
    return odd


def settings(monkeypatch: pytest.MonkeyPatch) -> None:
    from tests.support.sim import cluster as sim_cluster

    original = sim_cluster.config_of
    monkeypatch.setattr(
        sim_cluster, "config_of", lambda name: replace(original(name), raft=RaftSection(digest_every=EVERY))
    )


@pytest.mark.parametrize("seed", seeds(3))
@pytest.mark.parametrize("whose", ["the leader's", "a follower's"])
@pytest.mark.slow_except("the leader*")
def test_diverged_state_is_replaced_and_its_agents_reconnect_elsewhere(
    seed: int, whose: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings(monkeypatch)
    odd = breaks_on(monkeypatch)
    with World(seed, policy="random") as world:
        cluster = SimCluster(world, nodes=6)
        cluster.submit("one", *FOREVER, on_disconnect="stop")
        [(_, epoch, where)] = cluster.until(cluster.running)
        world.run_for(1.0)  # every agent has its session
        first = leader_of(world)
        followers = sorted((len(told(world, name, "conn")), name) for name in REPLICAS if name != first)
        wrong = first if whose == "the leader's" else followers[-1][1]  # the replica with the most sessions
        odd[wrong] = True
        cluster.submit("odd", *FOREVER)
        world.run_for(0.5)  # followers apply after the answer
        odd[wrong] = False
        for number in range(EVERY):
            cluster.submit(f"j{number}", *FOREVER, kind="batch")
        world.run_for(5.0)

        [given_up] = [event for event in told(world, wrong, "note") if "discarding it" in event["text"]]
        assert given_up["index"] % EVERY == 0
        assert [event["op"] for event in told(world, wrong, "disk")].count("state-refetch") == 1
        assert (leader_of(world) == first) == (whose != "the leader's"), "a leader hands over, nobody else is deposed"
        left = [
            event for event in told(world, wrong, "conn") if event["what"] == "closed" and event["why"] != "replaced"
        ]
        assert len(left) >= 1, "it held sessions, and sent their agents elsewhere"
        status = cluster.call("GET", "/v1/status")
        assert {row["state"] for row in status["replicas"]} == {"ok"}
        assert len({row["digest"] for row in status["replicas"]}) == 1
        assert ("default/one.0", epoch, where) in cluster.running(), "it was never without a lease"
        assert len(cluster.running()) == 2 + EVERY
        assert cluster.store.rejected == 0
        assert not world.loop.failures


def test_push_in_progress_ends_when_the_state_is_found_diverged(monkeypatch: pytest.MonkeyPatch) -> None:
    settings(monkeypatch)
    odd = breaks_on(monkeypatch)
    refresh, end_all, is_ending = CatalogPublisher.refresh, SessionRegistry.end_all, asyncio.Event()
    sent_meanwhile = []

    async def refresh_late(publisher: CatalogPublisher) -> None:
        if odd.get(INCARNATION.get().host.name):
            await is_ending.wait()  # the push has passed its barrier
        await refresh(publisher)

    async def end_slowly(registry: SessionRegistry, why: str) -> None:
        """Take several event loop iterations, as with hundreds of sessions."""
        before = len(told(world, wrong, "send"))
        is_ending.set()
        for _ in range(10):
            await asyncio.sleep(0)
        sent_meanwhile.extend(event["type"] for event in told(world, wrong, "send")[before:])
        await end_all(registry, why)

    monkeypatch.setattr(CatalogPublisher, "refresh", refresh_late)
    monkeypatch.setattr(SessionRegistry, "end_all", end_slowly)
    with World(0, policy="random") as world:
        cluster = SimCluster(world, nodes=6)
        cluster.submit("one", *FOREVER)
        world.run_for(2.0)
        _, wrong = max((len(told(world, name, "conn")), name) for name in REPLICAS if name != leader_of(world))
        odd[wrong] = True
        for number in range(EVERY):
            cluster.submit(f"odd{number}", *FOREVER)
        world.run_for(1.0)
        assert is_ending.is_set()
        assert "Desired" not in sent_meanwhile
