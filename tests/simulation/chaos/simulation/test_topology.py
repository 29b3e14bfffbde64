"""Production replicas that relay for each other in a ring or mesh."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import permutations

import pytest
from msgspec.structs import replace

from chaos.backends.link_matrix import both_ways
from chaos.simulation.cluster import SimApi, SimCluster
from chaos.simulation.configs import API_TOKEN, api_address
from chaos.simulation.membership import Membership
from chaos.simulation.net.links import CUT
from chaos.simulation.scenarios import scenario_profile
from chaos.simulation.world import ProcessHost, World
from cluster.errors import PeerUnreachable
from cluster.faults.effects import LinkEffect
from testbed.sim.settings import quiet
from tests.support.scenarios import load_scenario
from tests.support.sim.replicas import NAMES, SimReplicas

MESH = {"links.topology": "mesh"}


class Mesh(SimReplicas):
    def replica(self, name: str):
        return dict(self.cluster._running())[name]

    def via(self, source: str, target: str) -> tuple[str, ...] | None:
        """The relays between two replicas, or None if the target does not respond."""
        routes = self.replica(source).replication.links.routes() if source in dict(self.cluster._running()) else ()
        return next((route.via for route in routes if route.to == target and route.round_trip_ms is not None), None)

    async def bridge(self, impairment: LinkEffect = CUT) -> tuple[str, str, str]:
        """Impair the link between the leader and a follower. Return the leader, the relay and that follower."""
        leader = await self.leader()
        relay, far = (name for name in NAMES if name != leader)
        self.cluster.world.network.impair("bridge", both_ways([leader], [far]), impairment)
        await self.until(lambda: self.via(leader, far) == self.via(far, leader) == (relay,))
        return leader, relay, far


def run(story: Callable[[Mesh], Awaitable[None]], settings=MESH) -> None:
    profile = scenario_profile(load_scenario("leader-killed"), 1, "direct")
    raft = replace(profile.raft, election_timeout_ms=1500, snapshot_entries=16, snapshot_catchup_entries=0)
    with quiet(), World(1) as world:

        async def main(machine: ProcessHost) -> None:
            trace = machine.tracer("client", "trace", roll_bytes=1 << 30, heartbeat_sample=0, meta={})
            cluster = SimCluster(world, replace(profile, agents=(), nodes=(), raft=raft), trace, settings)
            async with machine.network.client() as client:
                cluster.start()
                await story(Mesh(world, cluster, SimApi(client, {n: api_address(n) for n in NAMES}, API_TOKEN)))
            assert cluster.unexpected_exits == []

        async def ended() -> None:
            await world.host("desk").spawn("desk", main).exited

        world.run(ended())
        assert world.loop.failures == []


def test_snapshots_writes_and_reads_reach_a_replica_that_restarted_behind_a_cut():
    async def story(bed: Mesh) -> None:
        leader, relay, far = await bed.bridge()
        bed.cluster.crash(far)
        for number in range(85):  # more than the leader keeps for a follower
            assert await bed.submit(f"j{number}", leader)
        assert bed.replica(leader).replication.driver.core.log.first_index > 16
        bed.cluster.boot(far)
        await bed.alike()
        assert await bed.submit("far", far)
        assert (await bed.api.request(far, "/v1/jobs/default/j39", timeout_s=2)).status == 200
        await bed.until(lambda: bed.via(leader, far))
        status = (await bed.api.request(leader, "/v1/status", timeout_s=2)).document
        assert (status["health"], status["survives"]) == ("healthy", 0), "losing the relay would lose the quorum"
        assert status["warnings"] == [f"link {'~'.join(sorted((leader, far)))}: down, traffic is relayed"]
        assert bed.replica(relay).api.metrics.registry.get_sample_value(
            "skerry_relayed_messages_total", {"outcome": "forwarded"}
        )

    run(story)


def test_mesh_avoids_a_slow_link_and_returns_to_it():
    async def story(bed: Mesh) -> None:
        leader, _, far = await bed.bridge(LinkEffect(latency_ms=100))
        await bed.until(lambda: bed.replica(leader).replication.links.round_trip_s(far) < 0.02)
        bed.cluster.world.network.heal("bridge")
        await bed.until(lambda: bed.via(leader, far) == ())

    run(story)


def test_request_through_a_relay_that_dies_has_an_unknown_outcome():
    async def story(bed: Mesh) -> None:
        leader, relay, far = await bed.bridge()
        bed.cluster.world.hosts[far].pause()
        request = asyncio.create_task(bed.replica(leader).replication.links.request(far, "row", b"", timeout_s=60))
        await asyncio.sleep(0.1)
        bed.cluster.crash(relay)
        with pytest.raises(PeerUnreachable, match="its route failed") as raised:
            await request
        assert raised.value.outcome == "unknown"

    run(story)


def test_peer_is_gone_only_when_no_route_remains():
    async def story(bed: Mesh) -> None:
        leader, _, far = await bed.bridge()
        links, gone = bed.replica(far).replication.links, []
        links._on_peer_down = lambda peer, is_refused: gone.append(peer)
        bed.cluster.reset(both_ways([leader], [far]))
        await bed.until(lambda: not links._acceptor.count(leader))
        links._links[leader].absent = True  # as if a firewall rejected connections
        links._check_peer_down(leader)
        assert gone == []
        bed.cluster.crash(leader)
        await asyncio.sleep(0.1)
        assert leader in gone

    run(story)


def test_replica_joins_and_leaves_without_a_link_to_the_leader():
    async def story(bed: Mesh) -> None:
        leader, membership = await bed.leader(), Membership(bed.api, bed.cluster)
        membership.add("g1")
        await membership.settled(10)
        bed.cluster.world.network.impair("apart", both_ways([leader], ["g1"]), CUT)
        await bed.until(lambda: "g1" in bed.cluster.views([leader])[0].voters)
        assert bed.via(leader, "g1")
        membership.remove("g1")
        await bed.until(lambda: "g1" not in bed.replica(leader).replication.links.router.paths)
        assert await bed.submit("after", leader)

    run(story)


def test_replica_in_a_star_is_reached_directly_and_never_used_as_a_relay():
    async def story(bed: Mesh) -> None:
        await bed.until(lambda: all(bed.via(*pair) == () for pair in permutations(NAMES, 2)))
        status = (await bed.api.request("n2", "/v1/status", timeout_s=2)).document
        assert "links.topology differs between replicas: n1 mesh, n2 star, n3 mesh" in status["warnings"]
        bed.cluster.world.network.impair("cut", both_ways(["n1"], ["n3"]), CUT)
        await asyncio.sleep(3)
        assert (bed.via("n1", "n2"), bed.replica("n1").replication.links.router.paths) == ((), {})

    run(story, MESH | {"n2:links.topology": "star"})
