"""Migrations between production agents, with a fault at each step."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import product
from typing import Any

import pytest

from chaos.checkers import CHECKERS
from chaos.simulation.net.links import CUT
from chaos.simulation.sandboxer import SANDBOXER_DIRECTORY
from chaos.simulation.world import World
from chaos.trace.events import trace_of
from testbed.sim.settings import REPLICAS, quiet
from tests.support.budget import sample
from tests.support.sim.cluster import SimCluster
from tests.support.sim.nodes import events_of

ALLOCATION = "default/counter.0"
PATH = f"/v1/migrations/{ALLOCATION}"
STEPS = ("reserved", "preparing", "transferring", "paused", "committed")
FAULTS = ("kill source", "kill destination", "isolate source", "isolate destination")
CASES = (*product(STEPS, FAULTS), ("paused", "cut link"), ("paused", "isolate leader"))


@pytest.fixture(autouse=True)
def silence() -> Iterator[None]:
    with quiet():
        yield


def copies(cluster: SimCluster) -> list[tuple[str, int]]:
    """(node, counter) of each copy that is not paused, according to the kernels."""
    workloads = [(name, workload) for name, node in cluster.nodes.items() for workload in node.workloads().values()]
    return [(name, workload.counter) for name, workload in workloads if not workload.paused]


def most_copies(world: World) -> int:
    running, most = set(), 0
    for _, fields in events_of(world, "run"):
        if fields["do"] in ("began", "switched", "emptied"):
            runs = fields["do"] != "emptied" and fields.get("migration") not in ("incoming", "paused")
            (running.add if runs else running.discard)(fields["epoch"])
            most = max(most, len(running))
    return most


def begin(cluster: SimCluster) -> dict[str, str]:
    """Send the request without waiting for the response, and return the nodes by role."""
    [(source, _)] = cluster.until(lambda: copies(cluster))
    cluster.until(lambda: cluster.allocations("counter")[0]["ready"])

    async def ask(machine: Any) -> None:
        async with machine.network.client() as client:
            await client.call("n1:7200", "POST", PATH, headers={"Authorization": "Bearer t"}, body=b"{}")

    cluster.caller.spawn("operator", ask)
    return {"source": source, "destination": next(name for name in cluster.nodes if name != source)}


def run_to(cluster: SimCluster, step: str) -> None:
    def reached() -> bool:
        if step == "paused":
            return not copies(cluster)
        return any(fields["do"] == step for _, fields in events_of(cluster.world, "migrate"))

    async def wait() -> None:
        async with asyncio.timeout(10):
            while not reached():  # noqa: ASYNC110
                await asyncio.sleep(0.002)

    cluster.world.run(wait())


def ended(cluster: SimCluster) -> dict[str, Any]:
    def newest() -> Any:
        found = cluster.call("GET", PATH)["migrations"]
        return found and found[0]["phase"] in ("succeeded", "failed") and found[0]

    return cluster.until(newest)


def start(world: World, on_disconnect: str = "stop") -> SimCluster:
    cluster = SimCluster(world, nodes=2)
    cluster.submit("counter", "/bin/sim-run", "forever", "0", "obeys", "alone", "lean", on_disconnect=on_disconnect)
    return cluster


def test_counter_continues_on_the_destination() -> None:
    with World(1) as world:
        cluster = start(world)
        cluster.until(lambda: any(counter > 2 for _, counter in copies(cluster)))
        [(_, before)], nodes = copies(cluster), begin(cluster)
        assert ended(cluster)["phase"] == "succeeded"
        [(node, after)] = copies(cluster)
        assert (node, after >= before > 1, most_copies(world)) == (nodes["destination"], True, 1)


@pytest.mark.parametrize("case", sample(CASES, in_ci=CASES[::5]), ids="-".join)
@pytest.mark.slow_except("reserved-kill source", "paused-cut link")
def test_fault_at_any_step_never_leaves_two_running_copies(case: tuple[str, str]) -> None:
    step, fault = case
    with World(1) as world:
        cluster = start(world)
        nodes = begin(cluster)
        run_to(cluster, step)
        action, _, role = fault.partition(" ")
        if action == "kill":
            cluster.nodes[nodes[role]].crash("agent")
        elif action == "cut":
            world.network.impair("cut", [tuple(nodes.values()), tuple(reversed(nodes.values()))], CUT)
        else:
            leaders = [fields["leader"] for _, fields in events_of(world, "role") if fields.get("leader") in REPLICAS]
            cluster.isolate(nodes.get(role) or leaders[-1])
        # An agent returns within its lease at every other step. Any other fault outlasts the lease.
        is_brief = action == "kill" and STEPS.index(step) % 2 == 1
        world.run_for(0.5 if is_brief else 7.0)
        cluster.heal()
        for node in cluster.nodes.values():
            node.start()
        ended(cluster)
        cluster.until(lambda: len(cluster.running()) == len(copies(cluster)) == 1)
        assert most_copies(world) == 1
        if is_brief:  # the memory state survived, on either node
            assert (
                sum(fields["do"] == "began" and "migration" not in fields for _, fields in events_of(world, "run")) == 1
            )
        assert not world.loop.failures
        assert all(node.failures == [] for node in cluster.nodes.values())


@pytest.mark.parametrize(("step", "role"), [("paused", "source"), ("committed", "destination")])
def test_paused_workload_is_resumed_after_its_node_loses_the_journal(step: str, role: str) -> None:
    with World(1) as world:
        cluster = start(world, on_disconnect="replace")  # with "stop", it would die with the sandboxer
        nodes = begin(cluster)
        run_to(cluster, step)
        node = cluster.nodes[nodes[role]]
        [workload] = node.workloads().values()
        assert not copies(cluster)
        node.crash("both")
        node.host.disks.wipe(SANDBOXER_DIRECTORY)
        node.start()
        ended(cluster)
        assert not workload.paused
        cluster.until(lambda: len(cluster.running()) == len(copies(cluster)) == 1)
        assert most_copies(world) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("step", "stays_away"), [("reserved", ""), ("preparing", ""), ("paused", ""), ("paused", "destination")]
)
def test_loss_of_all_nodes_aborts_only_if_one_stays_away(step: str, stays_away: str) -> None:
    with World(1) as world:
        cluster = start(world, "keep")
        nodes = begin(cluster)
        run_to(cluster, step)

        def cut(node: str) -> None:
            world.network.impair(node, [*product([node], REPLICAS), *product(REPLICAS, [node])], CUT)

        for node in nodes.values():
            cut(node)
        cluster.until(lambda: any(fields["do"] == "lost" for _, fields in events_of(world, "node")))
        cluster.heal()
        if stays_away:
            cut(nodes[stays_away])
        assert ended(cluster)["phase"] == ("failed" if stays_away else "succeeded")
        assert len(copies(cluster)) == most_copies(world) == 1
        trace = trace_of(world.recording.records_by_process)
        assert not [name for name, check in CHECKERS.items() if check(trace).ok is False]
