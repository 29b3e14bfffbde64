"""Production agents, sandboxers and replicas together in the simulator."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from agents.storage.disk_pressure import TAINT_HOLD_S
from chaos.faults import parameters
from chaos.simulation.mutations import MUTATIONS
from chaos.simulation.net.links import CUT
from chaos.simulation.os.syscalls import CRASH_POINTS
from chaos.simulation.world import World
from chaos.trace.events import trace_of
from scheduler.sessions.redirect import RECONNECT_S
from testbed.sim.settings import REPLICAS, quiet
from tests.support.budget import sample, seeds
from tests.support.sim.cluster import SimCluster
from tests.support.sim.nodes import events_of, sim_run, truth_spans

FOREVER = sim_run("forever", 0, "obeys", "alone")
STUBBORN = sim_run("forever", 0, "ignores", "alone")


@pytest.fixture(autouse=True)
def silence() -> Iterator[None]:
    with quiet():
        yield


def placed(cluster: SimCluster, name: str, *command: str, **more: Any) -> tuple[int, str]:
    """Submit a job, wait until its only allocation runs, and return (epoch, node)."""
    cluster.submit(name, *command, **more)
    [(_, epoch, node)] = cluster.until(
        lambda: [workload for workload in cluster.running() if workload[0] == f"default/{name}.0"]
    )
    return epoch, node


@pytest.mark.parametrize("policy", ["fifo", "random"])
def test_batch_jobs_run_once_and_their_codes_are_committed(policy: Any) -> None:
    with World(1, policy=policy) as world:
        cluster = SimCluster(world, nodes=4)
        for number in range(10):
            cluster.submit(f"b{number}", *sim_run("300", number % 2, "alone"), kind="batch", backoffLimit=0)
        cluster.until(lambda: not cluster.running() and len(truth_spans(world)) == 10)
        world.run_for(1.0)
        for number in range(10):
            [allocation] = cluster.allocations(f"b{number}")
            assert allocation["exit"]["code"] == number % 2
        assert all(node.failures == [] for node in cluster.nodes.values())
        assert not world.loop.failures


def test_agents_that_start_with_the_cluster_are_admitted_once_it_is_formed() -> None:
    with World(1) as world:
        cluster = SimCluster(world, nodes=4)
        world.network.impair("apart", [(one, other) for one in REPLICAS for other in REPLICAS if one != other], CUT)
        world.run_for(1.0)
        cluster.heal()
        cluster.until(lambda: len(cluster.call("GET", "/v1/nodes")["nodes"]) == 4)
        refused = [fields["why"] for _, fields in events_of(world, "conn") if fields["what"] == "refused"]
        assert "not-formed" not in refused


def test_redirected_node_raises_an_alert_only_if_it_does_not_reconnect() -> None:
    with World(1) as world:
        cluster = SimCluster(world, nodes=4)

        def redirected() -> list[str]:
            events = trace_of(world.recording.records_by_process).kind("conn")
            return [event.n for event in events if event.n in cluster.nodes and "owner is " in event.text("why")]

        world.run_for(9.0)
        for _ in range(200):
            world.run_for(0.04)
            assert cluster.call("GET", "/v1/status")["alerts"] == []
            if redirected():
                break
        node = redirected()[0]
        cluster.nodes[node].crash("agent")
        world.run_for(RECONNECT_S)
        status = cluster.call("GET", "/v1/status")
        assert [listed_node["id"] for listed_node in status["nodes"] if not listed_node["connected"]] == [node]
        assert status["health"] == "degraded"


def test_restarted_agent_leaves_its_workload_running() -> None:
    with World(2) as world:
        cluster = SimCluster(world, nodes=2)
        epoch, name = placed(cluster, "web", *FOREVER)
        node = cluster.nodes[name]
        node.crash("agent")
        world.run_for(2.0)
        assert node.running() == [("default/web.0", epoch)]
        node.start()
        cluster.until(lambda: node.agent.alive)
        world.run_for(5.0)
        assert cluster.running() == [("default/web.0", epoch, name)]
        assert len(truth_spans(world)) == 1, "one program ran, once"


def test_restarted_agent_uses_the_workloads_grace_period_when_it_only_sees_the_stop_order() -> None:
    with World(2) as world:
        cluster = SimCluster(world, nodes=2)
        _, name = placed(cluster, "db", *STUBBORN, terminationGracePeriodSeconds=9)
        cluster.nodes[name].crash("agent")
        cluster.call("POST", "/v1/jobs/default/db/stop")
        cluster.nodes[name].start()
        cluster.until(lambda: not cluster.running())
        told = {fields["do"]: at_ms for at_ms, fields in events_of(world, "run")}
        assert told["ended"] - told["stop"] >= 9_000


@pytest.mark.parametrize("part", sample(["sandboxer", "both"], in_ci=["sandboxer"]))
@pytest.mark.parametrize("on_disconnect", ["keep", "stop"])
def test_sandboxer_crash_adopts_keep_workloads_and_replaces_stop_workloads(part: str, on_disconnect: str) -> None:
    with World(3) as world:
        cluster = SimCluster(world, nodes=3)
        epoch, name = placed(cluster, "web", *FOREVER, on_disconnect=on_disconnect)
        cluster.nodes[name].crash(part)
        cluster.nodes[name].start()
        world.run_for(15.0)
        [(_, later, where)] = cluster.until(cluster.running)
        assert (later == epoch and where == name) if on_disconnect == "keep" else later > epoch
        [allocation] = [allocation for allocation in cluster.allocations("web") if allocation["state"] == "running"]
        assert (allocation["epoch"], allocation["node"]) == (later, where)
        assert not world.loop.failures


def test_node_restarts_empty_after_power_loss_and_its_allocations_are_replaced() -> None:
    with World(4) as world:
        cluster = SimCluster(world, nodes=3)
        epoch, name = placed(cluster, "web", *FOREVER, on_disconnect="stop")
        cluster.nodes[name].power_off()
        world.run_for(1.0)
        assert cluster.running() == []
        cluster.nodes[name].start()
        [(_, later, _)] = cluster.until(cluster.running)
        assert later > epoch


@pytest.mark.slow
def test_node_with_a_full_disk_keeps_its_allocations_and_gets_no_new_ones() -> None:
    with World(5) as world:
        cluster = SimCluster(world, nodes=2)
        old = placed(cluster, "old", *FOREVER)
        full = cluster.nodes[old[1]]
        full.host.disks.fill()
        cluster.submit("new", *FOREVER, replicas=4)  # some are placed there before the full disk is detected
        cluster.until(lambda: len(cluster.running()) == 5)
        assert full.running() == [("default/old.0", old[0])]
        full.host.disks.free()
        world.run_for(TAINT_HOLD_S + 5)
        cluster.submit("newer", *FOREVER, replicas=4)
        cluster.until(lambda: len(full.running()) > 1)
        assert full.failures == []


def overlaps_ms(world: World) -> int:
    """Return how long two processes of one allocation overlapped, according to the simulated kernels."""
    total = 0
    by_name: dict[str, list[tuple[int, int]]] = {}
    for allocation, _, begin, end in truth_spans(world):
        for other_begin, other_end in by_name.setdefault(allocation, []):
            total += max(0, min(end, other_end) - max(begin, other_begin))
        by_name[allocation].append((begin, end))
    return total


@pytest.mark.parametrize("seed", seeds(4))
def test_an_isolated_nodes_singleton_is_fenced_before_its_replacement_starts(seed: int) -> None:
    with World(seed, policy="random") as world:
        cluster = SimCluster(world, nodes=3)
        epoch, name = placed(cluster, "one", *STUBBORN, on_disconnect="stop")
        cluster.isolate(name)
        [(_, later, where)] = cluster.until(lambda: [workload for workload in cluster.running() if workload[2] != name])
        assert later > epoch
        assert where != name
        assert overlaps_ms(world) == 0
        cluster.heal()
        world.run_for(5.0)
        assert [workload[2] for workload in cluster.running()] == [where]
        assert cluster.store.rejected == 0


def test_without_fencing_the_kernels_show_two_processes_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    broken = MUTATIONS["no-fencing"]
    monkeypatch.setattr(f"{broken.module}.{broken.function}", broken.replacement)
    with World(0, policy="random") as world:
        cluster = SimCluster(world, nodes=3)
        _, name = placed(cluster, "one", *STUBBORN, on_disconnect="stop")
        cluster.isolate(name)
        cluster.until(lambda: len(cluster.running()) == 2)
        world.run_for(2.0)
        assert overlaps_ms(world) > 1_000


def test_a_paused_machine_may_run_two_processes_but_has_no_second_effect() -> None:
    words = ("/bin/sim-run", "forever", "0", "obeys", "alone", "lean")
    with World(5) as world:
        cluster = SimCluster(world, nodes=3)
        epoch, name = placed(cluster, "one", *words, on_disconnect="stop")
        cluster.nodes[name].host.pause()
        cluster.until(lambda: [workload for workload in cluster.running() if workload[1] > epoch])
        world.run_for(3.0)
        before = cluster.store.accepted
        cluster.nodes[name].host.resume()
        cluster.until(lambda: cluster.store.rejected)
        assert cluster.store.accepted >= before
        cluster.until(lambda: [workload[1] > epoch for workload in cluster.running()] == [True])
        refused = [fields for fields in cluster.effects() if not fields["accepted"]]
        assert {fields["node"] for fields in refused} == {name}


@pytest.mark.parametrize("seed", seeds(8, in_ci=2))
@pytest.mark.slow_except("0")
def test_a_sandboxer_and_a_session_lost_at_the_same_moment_are_both_replaced(seed: int) -> None:
    with World(seed, policy="random") as world:
        cluster = SimCluster(world, nodes=3)
        _, name = placed(cluster, "web", *FOREVER)
        node = cluster.nodes[name]
        before = node.sandboxer
        node.host.pause()
        world.run_for(6.0)
        node.crash("sandboxer")
        node.host.resume()
        cluster.until(lambda: node.sandboxer is not before and node.sandboxer.ready.done())
        world.run_for(5.0)
        [allocation] = cluster.allocations("web")
        assert allocation["state"] == "running"


def test_wiped_agent_registers_as_a_new_installation_and_its_jobs_keep_running() -> None:
    with World(6) as world:
        cluster = SimCluster(world, nodes=3)
        epoch, name = placed(cluster, "web", *FOREVER, on_disconnect="keep")
        node = cluster.nodes[name]
        node.wipe()
        node.start()
        world.run_for(10.0)
        assert cluster.running() == [("default/web.0", epoch, name)], "the cgroup tree is the truth"
        [allocation] = cluster.allocations("web")
        assert allocation["state"] == "running"


@pytest.mark.slow
def test_the_same_seed_gives_the_same_trace_of_the_whole_cluster() -> None:
    def digest(seed: int) -> str:
        with World(seed, policy="random") as world:
            cluster = SimCluster(world, nodes=3)
            _, name = placed(cluster, "web", "/bin/sim-run", "forever", "0")
            cluster.nodes[name].crash("both")
            cluster.nodes[name].start()
            world.run_for(5.0)
            return world.recording.digest()

    assert digest(1) == digest(1)
    assert digest(1) != digest(2)


def test_fuzzer_covers_every_sandboxer_crash_point() -> None:
    assert len(CRASH_POINTS) == parameters.CRASH_POINTS


def test_periodic_job_runs_on_schedule_across_a_leader_change() -> None:
    with World(7) as world:
        cluster = SimCluster(world, nodes=2)
        cluster.submit("tick", *sim_run("100", "0", "alone"), kind="batch", schedule="*/5 * * * * *")
        cluster.until(lambda: len(truth_spans(world)) == 2)
        cluster.replicas[cluster.call("GET", "/v1/status")["leader"]].crash()
        cluster.until(lambda: len(truth_spans(world)) == 4)
