"""The cluster does not punish nodes, workloads or rollouts for its own outages."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from chaos.checkers import CHECKERS
from chaos.simulation.mutations import apply_mutations
from chaos.simulation.net.links import CUT
from chaos.simulation.world import World
from chaos.trace.events import trace_of
from testbed.sim.settings import REPLICAS, quiet
from tests.support.sim.cluster import SimCluster
from tests.support.sim.nodes import events_of, sim_run

IDLE = sim_run("forever", 0, "obeys", "alone", "quiet", "lean")
CHECKED = ("placeable", "surplus-copy-stops", "no-unrequested-stop", "at-most-one-process", "one-bind-per-attempt")


@pytest.fixture
def cluster() -> Iterator[SimCluster]:
    with quiet(), World(1) as world:
        cluster = SimCluster(world, nodes=2)
        cluster.until(lambda: len(cluster.call("GET", "/v1/nodes")["nodes"]) == 2)
        yield cluster
        assert not world.loop.failures


def violated(cluster: SimCluster) -> list[str]:
    trace = trace_of(cluster.world.recording.records_by_process)
    return [name for name in CHECKED if CHECKERS[name](trace).ok is False]


def traced(cluster: SimCluster, kind: str, field: str) -> set[object]:
    return {fields.get(field) for _, fields in events_of(cluster.world, kind)}


def cut(cluster: SimCluster, node: str) -> None:
    pairs = [pair for replica in REPLICAS for pair in ((node, replica), (replica, node))]
    cluster.world.network.impair(node, pairs, CUT)


def outage(cluster: SimCluster, kind: str, seconds: float) -> None:
    hosts = [cluster.world.hosts[name] for name in REPLICAS]
    if kind in ("agents", "quorum"):
        for name in cluster.nodes if kind == "agents" else REPLICAS:
            cut(cluster, name)
    else:
        for host in hosts:
            (host.pause if kind == "stall" else host.storage.hang)()
    cluster.world.run_for(seconds)
    cluster.heal()
    for host in hosts:
        host.resume()
        host.storage.unhang()


@pytest.mark.parametrize(
    "kind", ["agents", *(pytest.param(kind, marks=pytest.mark.slow) for kind in ("quorum", "stall", "disks"))]
)
def test_outage_counts_against_no_rollout_or_job_timeout(cluster: SimCluster, kind: str) -> None:
    web = {
        "replicas": 2,
        "readinessProbe": {"exec": {"command": ["x"]}, "periodSeconds": 1, "initialDelaySeconds": 2},
        "strategy": {"auto_rollback": True, "rollingUpdate": {"maxUnavailable": 1, "maxSurge": 0}},
        "progressDeadlineSeconds": 6,
    }
    cluster.submit("web", *IDLE, **web)
    cluster.world.run_for(4)
    cluster.submit("train", *IDLE, kind="batch", job_timeout_seconds=6)
    cluster.submit("web", *IDLE, env={"A": "b"}, **web)
    cluster.world.run_for(1)
    outage(cluster, kind, 8)
    replaced = [fields["replaced"] for _, fields in events_of(cluster.world, "roll") if "replaced" in fields]
    assert all(ordinals == [0] for ordinals in replaced), "the last ready allocation is not stopped unseen"
    cluster.world.run_for(4)
    assert "run-failed" not in traced(cluster, "roll", "phase")
    cluster.until(lambda: {"run-failed", "done"} <= traced(cluster, "roll", "phase"), seconds=16)
    assert "stalled" not in traced(cluster, "roll", "phase")


def test_shared_stall_ends_no_session_and_loses_no_node(cluster: SimCluster) -> None:
    cluster.post("/v1/sessions", ttl_ms=3_000)
    outage(cluster, "stall", 10)
    cluster.world.run_for(2)
    assert traced(cluster, "session", "do") == {"open"}
    cluster.until(lambda: len(traced(cluster, "session", "do")) > 1, seconds=4)
    assert "lost" not in traced(cluster, "node", "do")


def start_fenced_service(cluster: SimCluster) -> None:
    fields = {"on_disconnect": "stop", "terminationGracePeriodSeconds": 5, "nodeSelector": {"skerry/node": "a1"}}
    cluster.submit("primary", *IDLE, **fields)
    cluster.until(cluster.running)


def test_fenced_service_does_not_make_an_outage_restart_batch_work(cluster: SimCluster) -> None:
    start_fenced_service(cluster)
    cluster.submit("train", *IDLE, kind="batch", replicas=2)
    cluster.world.run_for(1)
    tasks = cluster.running()[1:]
    assert {node for _, _, node in tasks} == {"a1", "a2"}
    outage(cluster, "agents", 10)
    cluster.world.run_for(8)
    assert cluster.running()[1:] == tasks
    assert len({fields["index"] for _, fields in events_of(cluster.world, "node") if fields["do"] == "lost"}) == 1


@pytest.mark.parametrize(("is_stale", "mutations"), [(False, []), (True, []), (True, ["placed-after-lease-expiry"])])
@pytest.mark.slow_except("False-mutations0")
def test_nothing_is_placed_on_a_node_whose_lease_has_expired(
    cluster: SimCluster, monkeypatch: pytest.MonkeyPatch, is_stale: bool, mutations: list[str]
) -> None:
    if is_stale:
        monkeypatch.setattr("scheduler.replication.presence.NodePresence.absent", ())
    with apply_mutations(mutations):
        start_fenced_service(cluster)
        cut(cluster, "a1")
        cluster.world.run_for(4.5 if is_stale else 2.9)  # a lease that was renewed just before the cut is about to end
        cluster.submit("late", *IDLE, nodeSelector={"skerry/node": "a1"})
        cluster.world.run_for(6.5)
    assert ("default/late.0" in traced(cluster, "place", "allocation")) == is_stale
    assert violated(cluster) == (["placeable"] if mutations else [])


def return_before_the_replacement_reports(cluster: SimCluster, *, starts: bool) -> tuple[str, int, str]:
    """Replace a task on a node that has just gone silent, let both nodes return in turn, and return the old copy."""
    cluster.submit("train", *IDLE, kind="batch")
    [copy] = cluster.until(cluster.running)
    cluster.world.run_for(5)  # a leader that had no nodes checks the leases only then
    other = "a2" if copy[2] == "a1" else "a1"
    outbound = [(other, replica) for replica in REPLICAS]
    inbound = [] if starts else [(replica, other) for replica in REPLICAS]
    cut(cluster, copy[2])
    cluster.world.run_for(3.1)
    cluster.world.network.impair("other", outbound + inbound, CUT)
    cluster.world.run_for(1)
    assert traced(cluster, "place", "attempt") == {1, 2}
    assert len(cluster.running()) == 1 + starts
    cluster.world.network.heal(copy[2])
    cluster.until(lambda: traced(cluster, "keep", "do"))
    cluster.world.run_for(2)
    cluster.heal()
    cluster.world.run_for(20 if starts else 5)
    return copy


def test_returning_copy_is_kept_if_its_replacement_never_started(cluster: SimCluster) -> None:
    copy = return_before_the_replacement_reports(cluster, starts=False)
    assert cluster.running() == [copy]
    assert [(row["epoch"], row["state"]) for row in cluster.allocations("train")] == [(copy[1], "running")]
    assert not violated(cluster)


@pytest.mark.parametrize("mutations", [[], ["outdated-copy-kept"]])
@pytest.mark.slow
def test_kept_copy_is_replaced_if_a_higher_token_was_used(cluster: SimCluster, mutations: list[str]) -> None:
    with apply_mutations(mutations):
        copy = return_before_the_replacement_reports(cluster, starts=True)
    [survivor] = cluster.running()
    assert (survivor == copy) == bool(mutations)
    assert violated(cluster) == (["surplus-copy-stops"] if mutations else [])


def test_log_is_idle_while_all_nodes_are_lost(cluster: SimCluster) -> None:
    cluster.submit("train", *IDLE, kind="batch", job_timeout_seconds=6)
    cluster.until(cluster.running)
    for node in cluster.nodes:
        cut(cluster, node)
    cluster.until(lambda: "lost" in traced(cluster, "node", "do"))
    before = cluster.call("GET", "/v1/nodes")["index"]
    cluster.world.run_for(10)
    assert cluster.call("GET", "/v1/nodes")["index"] <= before + 1
    cluster.heal()
    cluster.world.run_for(4)
    assert "run-failed" not in traced(cluster, "roll", "phase")
