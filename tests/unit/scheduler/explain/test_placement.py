"""Placement explanations: failing filters, amounts, the nearest miss and the reason text."""

from __future__ import annotations

from typing import Any

import pytest

from agents.node.fingerprint import driver_labels
from scheduler.explain.placement import check_feasible, explain, why_not_placed
from scheduler.jobspec.resolve import load_job
from scheduler.model.commands import SetNodeTaints
from scheduler.model.responses.explain import Explanation
from scheduler.model.types import Exit, ExitReason, Taint, TaintEffect
from tests.support.api_calls import as_json
from tests.support.scheduler.scheduler_world import BAD, GIB, MIB, OK, STOPPED, SchedulerWorld, job


def of(world: SchedulerWorld, name: str = "web", **options: Any) -> Explanation:
    found = explain(world.state, f"default/{name}", world.now_ms, **options)
    assert found is not None
    return found


def test_unknown_job_has_no_explanation() -> None:
    assert explain(SchedulerWorld("a1").state, "default/web", 0) is None
    assert why_not_placed(SchedulerWorld("a1").state, "default/web", 0) == ""


def test_pending_allocation_is_explained_with_its_filter_amounts_and_suggested_change() -> None:
    world = SchedulerWorld("a1", "a2")
    world.register("a3", cpu=500)
    world.submit(job("base", replicas=2, cpu_millicores=3000))
    world.schedule()
    world.submit(job(cpu_millicores=1500))
    found = of(world)
    assert found.placed is False
    assert found.state == "pending"
    assert found.allocation == "default/web.0"
    assert as_json(found.nodes[0]) == {"node": "a1", "filter": "cpu", "need": 1500, "have": 1000}
    assert as_json(found.nodes[2]) == {"node": "a3", "filter": "cpu", "need": 1500, "have": 500}
    assert (found.counts["nodes"], found.counts["fit"], found.counts["cpu"]) == (3, 0, 3)
    assert as_json(found.nearest) == {
        "node": "a1",
        "change": "free 500m more cpu on a1, or request at most 1 instead of 1500m",
    }
    assert found.scores == []
    assert "0 of 3 nodes fit: 3 fail cpu" in found.reason
    assert "nearest is a1" in found.reason
    assert why_not_placed(world.state, "default/web", world.now_ms) == found.reason


def test_applying_the_suggested_change_makes_the_job_fit() -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(job("base", replicas=2, cpu_millicores=3000))
    world.schedule()
    world.submit(job(cpu_millicores=1500))
    assert world.schedule().placed == ()
    world.submit(job(cpu_millicores=1000))
    assert len(world.schedule().placed) == 1


def test_node_failing_one_filter_is_nearer_than_one_failing_two() -> None:
    world = SchedulerWorld()
    world.register("small", cpu=90, memory=MIB)
    world.register("nearly", cpu=80, memory=GIB)
    world.submit(job())
    assert of(world).nearest.node == "nearly"


def test_relabelling_a_node_name_is_never_suggested() -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(job("first", ports=(80,), node_selector=(("skerry/node", "a2"),)))
    world.schedule()
    world.submit(job(ports=(80,), node_selector=(("skerry/node", "a2"),)))
    assert as_json(of(world).nearest) == {"node": "a2", "change": "free port 80 on a2 (held by default/first.0)"}
    world.submit(job(node_selector=(("skerry/node", "a9"),)))
    assert as_json(of(world).nearest) == {
        "node": "a1",
        "change": "remove the selector skerry/node=a9, which cannot be set on a1",
    }


def test_shortage_of_several_resources_lists_every_change() -> None:
    world = SchedulerWorld()
    world.register("small", cpu=50, memory=MIB, pids=1)
    world.submit(job())
    change = of(world).nearest.change
    assert "at most 50m cpu instead of 100m" in change
    assert "at most 1Mi memory instead of 64Mi" in change
    assert "at most 1 pids instead of 10" in change


def test_cordoned_and_unconnected_nodes_are_named_with_what_to_do() -> None:
    world = SchedulerWorld("a1", "a2")
    world.cordon("a1")
    world.submit(job())
    found = of(world, absent=["a2"])
    assert [item.filter for item in found.nodes] == ["node-ready", "node-connected"]
    assert found.nodes[0].have == "cordoned"
    assert as_json(found.nearest) == {"node": "a1", "change": "uncordon a1"}
    world.cordon("a1", "ready")
    world.cordon("a2")
    assert of(world, absent=["a1"]).nearest.change == "uncordon a2"
    assert of(world, absent=["a1", "a2"]).nearest.change == "bring the agent of a1 back"


def test_a_taken_port_names_its_holder() -> None:
    world = SchedulerWorld("a1")
    world.submit(job("first", ports=(80, 81)))
    world.schedule()
    world.submit(job(ports=(81, 82)))
    found = of(world)
    assert as_json(found.nodes) == [{"node": "a1", "filter": "ports", "need": "ports 81, 82", "have": "taken: 81"}]
    assert found.nearest.change == "free port 81 on a1 (held by default/first.0)"


def test_placed_job_is_scored_on_the_current_state_without_its_own_allocation() -> None:
    world = SchedulerWorld("a1", "a2")
    world.submit(job(ports=(80,)))
    world.schedule()
    world.runs("default/web.0")
    free_before = world.free("a1"), world.free("a2")
    found = of(world)
    assert found.placed is True
    assert found.nearest is None
    assert [item.filter for item in found.nodes] == [None, None]
    scores = {item.node: item for item in found.scores}
    assert scores["a1"].score == scores["a2"].score
    assert scores["a1"].parts["job-spread"] == scores["a1"].of
    assert found.reason.startswith("1 of 1 allocations run")
    assert (world.free("a1"), world.free("a2")) == free_before


def test_a_job_that_fits_but_was_not_placed_yet_says_so() -> None:
    world = SchedulerWorld("a1")
    world.submit(job())
    found = of(world)
    assert found.nearest is None
    assert "the next plan places one" in found.reason
    assert [item.node for item in found.scores] == ["a1"]


def test_a_back_off_is_explained_with_its_length_and_the_last_exit() -> None:
    world = SchedulerWorld("a1")
    world.submit(job())
    world.schedule()
    world.ends("default/web.0", BAD)
    found = of(world)
    assert "back off, the next for 1.0 s more" in found.reason
    assert "exited (code 1), 1 failures" in found.reason
    assert found.placed is False


def test_start_failure_is_explained() -> None:
    world = SchedulerWorld("a1")
    world.submit(job())
    world.schedule()
    world.ends("default/web.0", Exit(None, None, ExitReason.START_FAILED, status_known=False, detail="no such file"))
    assert "start-failed (no such file), 1 failures" in of(world).reason


@pytest.mark.parametrize(("end", "word"), [(OK, "1 complete"), (BAD, "failed (BackoffLimitExceeded)")])
def test_a_finished_batch_says_how_it_ended(end: Any, word: str) -> None:
    world = SchedulerWorld("a1")
    world.submit(job(kind="batch", backoff_limit=0))
    world.schedule()
    world.ends("default/web.0", end)
    assert word in of(world).reason
    assert why_not_placed(world.state, "default/web", world.now_ms) == ""


def test_a_stopped_job_says_so() -> None:
    world = SchedulerWorld("a1")
    world.submit(job())
    world.schedule()
    world.stop()
    assert of(world).reason == "the job was stopped; 1 attempts have not exited yet"
    world.ends("default/web.0")
    assert of(world).reason == "the job was stopped"


def test_a_job_without_nodes_is_explained_too() -> None:
    world = SchedulerWorld()
    world.submit(job())
    found = of(world)
    assert (found.nodes, found.nearest) == ([], None)
    assert "no node is registered" in found.reason


@pytest.mark.parametrize(("kind", "state"), [("service", "running"), ("batch", "complete")])
def test_job_with_zero_replicas_counts_as_placed(kind: str, state: str) -> None:
    world = SchedulerWorld("a1")
    world.submit(job(replicas=0, kind=kind))
    assert (of(world).placed, of(world).state) == (True, state)


def test_job_scaled_to_zero_has_no_allocation_to_explain() -> None:
    world = SchedulerWorld("a1")
    world.submit(job())
    world.schedule()
    world.submit(job(replicas=0))
    world.ends("default/web.0", STOPPED)
    assert (of(world).allocation, of(world).reason) == (None, "0 of 0 allocations run")


def test_nodes_are_listed_by_name() -> None:
    world = SchedulerWorld("b2", "a1", "c3")
    world.submit(job(cpu_millicores=10**6))
    assert [item.node for item in of(world).nodes] == ["a1", "b2", "c3"]


def test_infeasible_job_is_reported_with_the_nearest_miss() -> None:
    world = SchedulerWorld("a1", "a2")
    world.register("a3", memory=8 * GIB)
    misfit = check_feasible(world.state, job(memory_bytes=12 * GIB))
    assert misfit is not None
    assert misfit.details["nearest"] == {
        "node": "a3",
        "change": "request at most 8Gi memory instead of 12Gi, or add a node with 12Gi",
    }
    assert [item["have"] for item in misfit.details["nodes"]] == [4 * GIB, 4 * GIB, 8 * GIB]
    assert misfit.message.startswith("default/web can never run: no node could ever hold it")


def test_job_that_fits_an_empty_node_is_feasible_even_if_all_are_full_or_cordoned() -> None:
    world = SchedulerWorld("a1", cpu=100)
    world.submit(job(ports=(80,)))
    world.schedule()
    world.cordon("a1")
    assert check_feasible(world.state, job("other", ports=(80,))) is None
    world.apply(SetNodeTaints("a1", (Taint("kept", "", TaintEffect.NO_SCHEDULE),), (), 1))
    assert check_feasible(world.state, job("other")) is None, "it may tolerate that, or the taint be taken back"


def test_no_job_is_infeasible_in_a_cluster_without_nodes() -> None:
    assert check_feasible(SchedulerWorld().state, job(cpu_millicores=10**9)) is None


def test_huge_requests_do_not_overflow_the_distance() -> None:
    world = SchedulerWorld("a1")
    world.register("a2", memory=1 << 60)
    assert check_feasible(world.state, job(memory_bytes=(1 << 60) + 1)).details["nearest"]["node"] == "a2"


@pytest.mark.parametrize(
    ("reason", "packages", "change"),
    [
        ("", ["umoci"], "install umoci on a1"),
        ("runc was not found; install the package runc", ["skopeo"], "install runc and skopeo on a1"),
        ("it needs full isolation", [], "its agent must run as root"),
    ],
)
@pytest.mark.parametrize("fields", ["image: redis", "command: [x]\ninitContainers: [{name: a, image: redis}]"])
def test_image_is_placed_only_on_a_node_with_the_driver(
    reason: str, packages: list[str], change: str, fields: str
) -> None:
    world = SchedulerWorld()
    world.register(
        "a1", labels=driver_labels({"oci": reason}, {}, packages, {"oci": "runc"} if "runc" in change else {})
    )
    world.submit(job(node_selector=load_job(f"name: web\n{fields}").node_selector))
    assert world.schedule().placed == ()
    assert change in of(world).nearest.change
    world.register("a2", labels=driver_labels({"oci": ""}, {}, [], {}))
    assert len(world.schedule().placed) == 1
