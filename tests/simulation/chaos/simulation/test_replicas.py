"""Production replicas in the simulator: elections, crashes, power loss, partitions and disk loss."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import msgspec
import pytest

from chaos.simulation.cluster import SimApi, SimCluster
from chaos.simulation.configs import API_TOKEN, api_address
from chaos.simulation.fuzz.oracles.convergence import check_leader
from chaos.simulation.membership import Membership
from chaos.simulation.profile import Profile, Transport, draw_profile
from chaos.simulation.world import ProcessHost, World
from cluster.faults.effects import LinkEffect, NodeEffect
from testbed.sim.settings import quiet
from tests.support.sim.replicas import NAMES, SimReplicas

LATER = ("g1", "g2", "g3")


@pytest.fixture(autouse=True)
def silence() -> Iterator[None]:
    with quiet():
        yield


def three_replicas(seed: int) -> Profile:
    """Return a random profile, reduced to three replicas and no agents."""
    profile = next(found for found in map(draw_profile, range(seed, seed + 50)) if found.replica_names == NAMES)
    return msgspec.structs.replace(profile, agents=(), nodes=())


def run(
    seed: int, story: Callable[[SimReplicas], Awaitable[Any]], transport: Transport = "direct", policy: Any = "random"
) -> Any:
    """Run `story` in a new world and return its result. Fail on any unhandled error."""
    profile = three_replicas(seed)
    with World(seed, policy=policy, transport=transport) as world:

        async def main(machine: ProcessHost) -> Any:
            trace = machine.tracer("client", "trace", roll_bytes=1 << 30, heartbeat_sample=0, meta={})
            cluster = SimCluster(world, profile, trace)
            async with machine.network.client() as client:
                cluster.start()
                told = await story(
                    SimReplicas(
                        world, cluster, SimApi(client, {n: api_address(n) for n in (*NAMES, *LATER)}, API_TOKEN)
                    )
                )
            assert [str(error) for error in cluster.unexpected_exits] == []
            return told

        async def ended() -> Any:
            return await world.host("desk").spawn("desk", main).exited

        told = world.run(ended())
        assert world.loop.failures == []
        return told


@pytest.mark.parametrize("transport", ["direct", "http"])
@pytest.mark.parametrize("policy", ["fifo", "random", "pct"])
def test_three_replicas_elect_a_leader_and_commit_writes_sent_to_any_replica(transport: Transport, policy: Any) -> None:
    async def story(bed: SimReplicas) -> None:
        await bed.leader()
        for name in NAMES:
            assert await bed.submit(f"at-{name}", name)
        await bed.alike()
        assert all(bed.has_group(name, f"at-{other}") for name in NAMES for other in NAMES)

    run(1, story, transport, policy)


@pytest.mark.parametrize("transport", ["direct", "http"])
def test_killed_leader_is_replaced_and_acknowledged_writes_survive(transport: Transport) -> None:
    async def story(bed: SimReplicas) -> None:
        first = await bed.leader()
        assert await bed.submit("before", first)
        bed.cluster.crash(first)
        rest = tuple(name for name in NAMES if name != first)
        second = await bed.leader(rest)
        assert second != first
        assert bed.has_group(second, "before")
        assert await bed.submit("between", rest[0])
        bed.cluster.boot(first)
        await bed.alike()
        assert bed.has_group(first, "between")

    run(2, story, transport)


def test_when_all_lose_power_at_once_no_acknowledged_write_is_lost() -> None:
    async def story(bed: SimReplicas) -> int:
        await bed.leader()
        async with asyncio.TaskGroup() as group:
            asked = [group.create_task(bed.submit(f"j{number}", NAMES[number % 3])) for number in range(30)]
            await asyncio.sleep(0.005)
            for name in NAMES:
                bed.cluster.power_off(name)
        acknowledged = [number for number, task in enumerate(asked) if task.result()]
        for name in NAMES:
            bed.cluster.boot(name)
        await bed.leader()
        assert await bed.submit("after", "n1", timeout_s=10.0), "longer than a read lease, before which nothing commits"
        await bed.alike()
        for number in acknowledged:
            assert all(bed.has_group(name, f"j{number}") for name in NAMES), f"j{number} was acknowledged"
        return len(acknowledged)

    counts = [run(seed, story) for seed in range(10, 16)]
    assert any(0 < count < 30 for count in counts), "the power went in the middle of it"


@pytest.mark.parametrize("transport", ["direct", "http"])
def test_isolated_leader_acknowledges_nothing_and_rejoins_without_disruption(transport: Transport) -> None:
    async def story(bed: SimReplicas) -> None:
        lonely = await bed.leader()
        rest = tuple(name for name in NAMES if name != lonely)
        bed.cut_off(lonely)
        assert not await bed.submit("alone", lonely, timeout_s=8)
        second = await bed.leader(rest)
        assert await bed.submit("together", rest[1])
        term = bed.cluster.views(rest)[0].term
        bed.cluster.world.network.heal("cut")
        await bed.until(lambda: not check_leader(bed.cluster.views(NAMES), 3))
        await bed.alike()
        assert bed.has_group(lonely, "together")
        views = bed.cluster.views(NAMES)
        assert {(view.leader, view.term) for view in views} == {(second, term)}, "the healthy leader stays"

    run(3, story, transport)


def test_leader_with_a_hung_disk_steps_down_and_follows_after_recovery() -> None:
    async def story(bed: SimReplicas) -> None:
        hung = await bed.leader()
        rest = tuple(name for name in NAMES if name != hung)
        bed.cluster.set_effect(hung, NodeEffect(disk_hung=True))
        await bed.submit("wakes-the-disk", hung)
        assert await bed.leader(rest) != hung
        assert await bed.submit("meanwhile", rest[0])
        bed.cluster.set_effect(hung, NodeEffect())
        await bed.alike()
        assert bed.has_group(hung, "meanwhile")

    run(4, story)


def test_replica_with_a_replaced_disk_catches_up_and_votes_again() -> None:
    async def story(bed: SimReplicas) -> None:
        await bed.leader()
        assert await bed.submit("first", "n1")
        bed.cluster.power_off("n3")
        bed.cluster.wipe("n3")
        bed.cluster.boot("n3")
        await bed.alike()
        assert bed.has_group("n3", "first")
        await bed.until(lambda: bed.cluster._live["n3"].replication.driver.core.is_voter)
        bed.cluster.crash("n1")
        await bed.leader(("n2", "n3"))
        assert await bed.submit("with-its-vote", "n2")

    run(5, story)


def test_paused_leader_is_deposed_when_it_resumes() -> None:
    async def story(bed: SimReplicas) -> None:
        paused = await bed.leader()
        rest = tuple(name for name in NAMES if name != paused)
        bed.cluster.world.hosts[paused].pause()
        await bed.leader(rest)
        assert await bed.submit("while-it-slept", rest[0])
        bed.cluster.world.hosts[paused].resume()
        assert not await bed.submit("late", paused, timeout_s=0.001)
        await bed.alike()
        assert await bed.leader() in rest

    run(6, story)


def test_both_transports_reach_the_same_state() -> None:
    async def story(bed: SimReplicas) -> dict[str, int]:
        await bed.leader()
        for number in range(5):
            assert await bed.submit(f"j{number}", NAMES[number % 3])
        await bed.alike()
        jobs = bed.cluster.views(["n1"])[0].state.store.jobs
        return {f"j{number}": jobs.get(f"default/j{number}").version for number in range(5)}  # type: ignore[union-attr]

    assert run(7, story, "direct") == run(7, story, "http") == dict.fromkeys((f"j{n}" for n in range(5)), 1)


def test_an_idle_cluster_costs_little() -> None:
    """A fuzzer run simulates half a minute, and the cluster is idle for most of it."""

    def steps(seconds: float) -> int:
        async def story(bed: SimReplicas) -> World:
            await bed.leader()
            await asyncio.sleep(seconds)
            return bed.world

        return int(run(8, story).loop.steps)

    assert (steps(25) - steps(5)) / 20 < 400


def test_replacing_every_member_under_faults_loses_no_acknowledged_write() -> None:
    """Change the voters six times, while links lose packets and each leader is killed and restarted."""

    async def story(bed: SimReplicas) -> None:
        cluster, asked, over = bed.cluster, [], False
        cluster.removable += NAMES
        members = Membership(bed.api, cluster)

        async def write() -> list[str]:
            while not over:
                name = f"w{len(asked)}"
                asked.append(name if await bed.submit(name, NAMES[-1]) else "")
                await asyncio.sleep(0.2)
            return [name for name in asked if name]

        await bed.leader()
        writes = asyncio.create_task(write())
        everybody = (*NAMES, *LATER)
        pairs = [(one, other) for one in everybody for other in everybody if one != other]
        cluster.world.network.impair("loss", pairs, LinkEffect(loss=0.1))
        for come, go in zip(LATER, NAMES, strict=True):
            members.add(come)
            await bed.until(lambda come=come: come in voters(cluster, come))
            leader = await bed.until(cluster.leader) if go != NAMES[-1] else go
            cluster.crash(leader)
            await asyncio.sleep(1)
            cluster.boot(leader)
            if go == NAMES[-1]:
                over = True
                acknowledged = await writes
            members.remove(go)
            assert await members.settled(60)
        assert len(acknowledged) > 10
        await bed.leader(LATER)
        assert voters(cluster, "g1") == LATER
        assert all(bed.has_group("g1", name) for name in acknowledged)

    run(5, story)


def voters(cluster: SimCluster, at: str) -> tuple[str, ...]:
    """Return the voters, according to one replica."""
    return next((view.voters for view in cluster.views([at])), ())
