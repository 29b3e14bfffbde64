"""A node restarts its own containers, with or without the replicas."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import pytest

from agents.prestart.hooks import PrestartFailed
from agents.supervision.runner import AllocRunner
from chaos.checkers import CHECKERS
from chaos.report.story.workloads import workloads
from chaos.simulation.mutations import MUTATIONS, apply_mutations
from chaos.simulation.os.syscalls import CRASH_POINTS
from chaos.simulation.world import World
from chaos.trace.events import trace_of
from skerry.client.event_text import describe
from testbed.sim.settings import quiet
from tests.support.sim.cluster import SimCluster
from tests.support.sim.nodes import events_of, sim_run

CRASHES = sim_run("500", 1, "alone")
IDLE = sim_run("forever", 0, "obeys", "alone")
SIDECAR = {"name": "proxy", "restartPolicy": "Always", "command": IDLE}
both_shapes = pytest.mark.parametrize("shape", [{}, {"initContainers": [SIDECAR]}], ids=["single", "pod"])


@pytest.fixture
def cluster() -> Iterator[SimCluster]:
    with quiet(), World(1) as world:
        running = SimCluster(world, nodes=1)
        yield running
        assert not world.loop.failures
        assert not running.nodes["a1"].failures


def runs(cluster: SimCluster) -> list[tuple[int, int]]:
    """Return (start in ms, epoch) of each run of the main container, according to the kernels."""
    events = events_of(cluster.world, "run")
    in_pods = [(ms, run["epoch"]) for ms, run in events if run["do"] == "joined" and run["container"] == ".main"]
    is_pod = any(run["do"] == "joined" for _, run in events)
    return in_pods if is_pod else [(ms, run["epoch"]) for ms, run in events if run["do"] == "began"]


def backoffs_s(cluster: SimCluster) -> list[int]:
    return [(after - before - 490) // 1000 for (before, _), (after, _) in pairwise(runs(cluster))]


def start_and_isolate(cluster: SimCluster, **fields: Any) -> None:
    cluster.submit("web", *CRASHES, **{"on_disconnect": "keep"} | fields)
    cluster.until(lambda: runs(cluster))
    cluster.world.run_for(0.2)
    cluster.isolate("a1")


def job(cluster: SimCluster) -> dict[str, Any]:
    return cluster.call("GET", "/v1/jobs/default/web")


@both_shapes
@pytest.mark.slow
def test_cut_off_node_restarts_a_crash_loop_and_reports_the_counts_afterwards(cluster: SimCluster, shape: Any) -> None:
    start_and_isolate(cluster, **shape)
    cluster.world.run_for(70)
    assert backoffs_s(cluster) == [1, 2, 4, 8, 16, 30]
    cluster.heal()
    cluster.world.run_for(10)
    shown = job(cluster)
    assert (shown["state"], shown["restarts"], shown["failures"]) == ("crash-looping", 6, 7)
    assert shown["allocations"][0]["attempt"] == 1


@both_shapes
def test_restart_is_explained_and_has_events(cluster: SimCluster, shape: Any) -> None:
    cluster.submit("web", *CRASHES, **shape)
    cluster.until(lambda: job(cluster)["failures"] == 2)
    cause = "container main ended: exited (code 1)"
    explained = cluster.call("GET", "/v1/explain/default/web")
    for reason in (explained["reason"], job(cluster)["reason"]):
        assert reason.endswith(f"a backoff of 2 s; {cause}, 2 failures so far")
    assert [row["why"] for row in explained["replaced"]] == [cause]
    by_index = {event["index"]: event for _, event in events_of(cluster.world, "restart")}
    assert [describe(event | {"k": "restart"})[1] for event in by_index.values()] == [
        "container main exited on a1 (code 1) and waits for a restart",
        "container main restarted on a1 (restart 1, last exit: code 1)",
        "container main exited on a1 (code 1) and waits for a restart",
    ]
    if not shape:  # the trace has no runs of a pod's containers
        told = workloads(trace_of(cluster.world.recording.records_by_process))
        assert "a1 restarted containers of default/web in place 1 time." in str(told)


def test_failed_restart_counts_as_a_start_failure(cluster: SimCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster.submit("web", *CRASHES, kind="batch", backoffLimit=1)
    cluster.until(lambda: runs(cluster))
    runners = []

    async def fail(runner: AllocRunner, *_: object) -> None:
        runners.append(runner)
        raise PrestartFailed("no such image")

    monkeypatch.setattr(AllocRunner, "_prepare", fail)
    cluster.world.run_for(5)
    assert runners[0]._metrics.starts.failures == len(runners)


def test_restart_that_waits_for_a_config_map_says_so(cluster: SimCluster) -> None:
    cluster.post("/v1/config-maps/default/settings", data={"MODE": "ZmFzdA=="})
    cluster.submit("web", *CRASHES, envFrom=[{"configMapRef": {"name": "settings"}}])
    cluster.until(lambda: runs(cluster))
    cluster.post("/v1/config-maps/default/settings/remove", force=True)
    cluster.world.run_for(10)
    assert "settings" in job(cluster)["progress"]["default/web.0"]


@both_shapes
@pytest.mark.slow
def test_crash_loop_moves_to_another_node_and_keeps_its_backoff_and_retries(shape: Any) -> None:
    with quiet(), World(1) as world:
        cluster = SimCluster(world, nodes=2)
        cluster.until(lambda: len(cluster.call("GET", "/v1/nodes")["nodes"]) == 2)
        cluster.submit("web", *CRASHES, kind="batch", backoffLimit=4, **shape)
        world.run_for(40)
        assert backoffs_s(cluster) == [1, 2, 4, 8]
        shown = job(cluster)
        assert (shown["state"], shown["restarts"], shown["failures"]) == ("failed", 4, 5)
        [allocation] = shown["allocations"]
        assert sorted(attempt["node"] for attempt in (allocation, *allocation["previous"])) == ["a1", "a2"]


@pytest.mark.parametrize("nodes", [1, pytest.param(2, marks=pytest.mark.slow)])
@pytest.mark.parametrize("crashing", ["main", "sidecar"])
@pytest.mark.slow_except("main-1")
def test_crash_loop_stays_once_it_has_tried_every_node(nodes: int, crashing: str) -> None:
    never_starts = {"command": (*CRASHES, "unhealthy=0-9000"), "startupProbe": {"exec": {"command": ["x"]}}}
    with quiet(), World(1) as world:
        cluster = SimCluster(world, nodes=nodes)
        cluster.submit("web", *CRASHES, initContainers=[SIDECAR | never_starts] if crashing == "sidecar" else [])
        world.run_for(14 if nodes == 1 else 80)
        shown = job(cluster)
        assert (shown["state"], shown["allocations"][0]["attempt"]) == ("crash-looping", nodes)
        assert "exited (code 1)" in shown["reason"]


@both_shapes
@pytest.mark.slow_except("single")
def test_partition_during_the_backoff_of_a_crash_loop_does_not_leave_it_down(
    cluster: SimCluster, shape: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("scheduler.sessions.hand_back._fits_elsewhere", lambda *_: True)
    cluster.submit("web", *CRASHES, on_disconnect="keep", **shape)
    cluster.until(lambda: len(runs(cluster)) == 3)
    cluster.world.run_for(4.2)  # the session is still open when the backoff ends
    cluster.isolate("a1")
    cluster.until(lambda: len(runs(cluster)) == 5)


@both_shapes
@pytest.mark.slow_except("single")
def test_retry_limit_holds_without_the_replicas(cluster: SimCluster, shape: Any) -> None:
    start_and_isolate(cluster, kind="batch", backoffLimit=3, **shape)
    cluster.world.run_for(30)
    assert len(runs(cluster)) == 4
    cluster.heal()
    cluster.until(lambda: job(cluster)["state"] == "failed")
    assert len(runs(cluster)) == job(cluster)["failures"] == 4


@pytest.mark.parametrize("policy", ["Never", "OnFailure"])
@pytest.mark.slow_except("Never")
def test_sidecar_that_keeps_exiting_uses_no_retry(cluster: SimCluster, policy: str) -> None:
    never_starts = {"command": (*CRASHES, "unhealthy=0-9000"), "startupProbe": {"exec": {"command": ["x"]}}}
    cluster.submit(
        "web", *IDLE, kind="batch", restartPolicy=policy, backoffLimit=0, initContainers=[SIDECAR | never_starts]
    )
    cluster.world.run_for(20)
    assert (job(cluster)["state"], job(cluster)["failures"]) == ("crash-looping", 0)


@both_shapes
@pytest.mark.parametrize("part", ["agent", "sandboxer", "both"])
@pytest.mark.slow_combinations
def test_restart_needs_no_replica_after_a_crash_of_the_node_processes(
    cluster: SimCluster, shape: Any, part: str
) -> None:
    cluster.post("/v1/config-maps/default/settings", data={"MODE": "ZmFzdA=="})
    start_and_isolate(cluster, envFrom=[{"configMapRef": {"name": "settings"}}], **shape)
    cluster.until(lambda: len(runs(cluster)) == 3)
    cluster.world.run_for(1)
    node = cluster.nodes["a1"]
    node.crash(part)
    node.start()
    cluster.until(lambda: len(runs(cluster)) == 5)
    first, *_, last = (run for run in node.started() if run.command == CRASHES)
    assert last.env == first.env
    assert last.env["MODE"] == "fast"


@pytest.mark.parametrize("step", CRASH_POINTS)
@pytest.mark.slow_except("group-made", "waited")
def test_sandboxer_crash_in_the_middle_of_a_restart_does_not_end_the_attempt(cluster: SimCluster, step: str) -> None:
    start_and_isolate(cluster)
    assert cluster.nodes["a1"].crash_sandboxer_at(step)
    cluster.until(lambda: len(runs(cluster)) == 3, seconds=15)


def test_disarmed_crash_point_does_not_fire(cluster: SimCluster) -> None:
    start_and_isolate(cluster)
    node = cluster.nodes["a1"]
    sandboxer = node.sandboxer
    assert node.crash_sandboxer_at(CRASH_POINTS[0])
    node.disarm()
    cluster.until(lambda: len(runs(cluster)) == 3, seconds=15)
    assert node.sandboxer is sandboxer


@both_shapes
@pytest.mark.slow_except("single")
def test_fenced_workload_is_not_restarted_even_under_the_next_lease(cluster: SimCluster, shape: Any) -> None:
    cluster.submit("web", *sim_run("500", 0, "alone"), on_disconnect="stop", **shape)
    cluster.until(lambda: len(runs(cluster)) == 5)
    _, epoch = runs(cluster)[-1]
    cluster.isolate("a1")
    cluster.world.run_for(3.2)
    cluster.heal()
    cluster.until(lambda: len(runs(cluster)) == 6)
    assert runs(cluster)[-1][1] > epoch


def test_stop_during_the_backoff_ends_the_attempt(cluster: SimCluster) -> None:
    cluster.submit("web", *CRASHES)
    cluster.until(lambda: job(cluster)["failures"] == 2)
    assert job(cluster)["state"] == "restarting"
    cluster.call("POST", "/v1/jobs/default/web/stop")
    cluster.world.run_for(10)
    assert (job(cluster)["state"], len(runs(cluster))) == ("stopped", 2)
    assert not any(cluster.nodes["a1"].kernel.tmpfs.values())


def test_reboot_during_the_backoff_ends_the_attempt(cluster: SimCluster) -> None:
    start_and_isolate(cluster)
    cluster.world.run_for(0.7)
    cluster.nodes["a1"].power_off()
    cluster.nodes["a1"].start()
    cluster.world.run_for(5)
    cluster.heal()
    cluster.until(lambda: len(runs(cluster)) == 2)
    assert runs(cluster)[0][1] < runs(cluster)[1][1]


@pytest.mark.parametrize(("name", "policy"), [("restart-needs-quorum", "keep"), ("restart-without-lease", "stop")])
@pytest.mark.parametrize("is_broken", [False, True])
@pytest.mark.slow_combinations
def test_checker_catches_its_mutation(cluster: SimCluster, name: str, policy: str, is_broken: bool) -> None:
    with apply_mutations([name] if is_broken else []):
        start_and_isolate(cluster, on_disconnect=policy)
        cluster.world.run_for(20)
    finding = CHECKERS[MUTATIONS[name].checker](trace_of(cluster.world.recording.records_by_process))
    assert finding.ok is not is_broken
    assert finding.checked
