"""The disruption oracle accepts each cause on its list, and reports a stop, rollback or wait that has none."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from chaos.simulation.fuzz.oracles.disruption import check_disruption
from chaos.simulation.fuzz.oracles.timeline import Timeline
from chaos.simulation.fuzz.seeds import draw_full_cluster, plan_of_seed
from chaos.simulation.fuzz.workloads.generator import Call
from scheduler.jobspec.resolve import resolve_object

PLAN = draw_full_cluster(0)
UPDATE = {"env": {"VERSION": "2"}}


class Run:
    """A forged run on the nodes a1 and a2, each of which has room for one allocation. `web` runs on a1."""

    def __init__(self, bound: dict[str, Any] | None = None, **web_fields: Any) -> None:
        self.now_s = self.index = 0
        self.calls: list[Call] = []
        self.timeline = Timeline(lambda: self.now_s * 10**9)
        for node in ("a1", "a2"):
            self.commit("node", do="register", node=node, state="ready", capacity={"cpu_millicores": 1000})
        self.submit("web", **web_fields)
        self.web = self.place("web", "a1", **(bound or {}))

    def commit(self, kind: str, **fields: Any) -> None:
        self.index += 1
        for replica in ("n1", "n2"):
            self.timeline.observe(replica, kind, {"index": self.index, **fields})

    def submit(self, name: str, **fields: Any) -> None:
        file = {"replicas": 1, "priority": 0, "nodeSelector": {}, "resources": {"requests": {"cpu": "600m"}}, **fields}
        self.calls.append(Call(0, "submit", name, str(self.index), "n1", job=file))
        traced = {"replicas": file["replicas"], "priority": file["priority"], "request_id": str(self.index)}
        self.commit("job", do="submit", job=f"default/{name}", outcome="replaced", **traced)

    def place(self, name: str, node: str, *, starts: bool = True, **bound: Any) -> dict[str, Any]:
        attempt = {"allocation": f"default/{name}.0", "epoch": self.index + 1}
        bound["requests"] = {"cpu_millicores": 600}
        self.commit("place", do="bind", job=f"default/{name}", node=node, **bound, **attempt)
        if starts:
            self.run("began", attempt)
        return attempt

    def run(self, do: str, attempt: dict[str, Any], **fields: Any) -> None:
        self.timeline.observe("a1", "run", {"do": do, **attempt, **fields})

    def stop(self, attempt: dict[str, Any]) -> None:
        self.run("stop", attempt, reason="stopped")
        self.commit("place", do="release", job="default/web", ended_as="stopped", **attempt)

    def problems(self, *, has_simple_jobs: bool = False) -> str:
        plan = replace(PLAN, load=tuple(self.calls), has_simple_jobs=has_simple_jobs)
        return "\n".join(failure.detail for failure in check_disruption(self.timeline.events, plan, self.now_s + 10))


@pytest.mark.parametrize(
    ("change", "is_cause"),
    [(UPDATE, True), ({"replicas": 0}, True), ({"replicas": 2}, False), ({"priority": 1}, False)],
)
def test_submission_explains_a_stop_only_if_it_concerns_the_attempt(change, is_cause):
    run = Run()
    run.submit("web", **change)
    run.commit("roll", job="default/web", phase="rolling", replaced=[0])
    run.stop(run.web)
    assert ("without a cause" not in run.problems()) == is_cause


@pytest.mark.parametrize(("node", "state"), [("a1", "draining"), ("a1", "cordoned"), ("a2", "draining")])
def test_only_a_drain_of_its_own_node_explains_a_stop(node, state):
    run = Run()
    run.commit("node", do="state", node=node, state=state)
    run.stop(run.web)
    assert (not run.problems()) == ((node, state) == ("a1", "draining"))


@pytest.mark.parametrize(
    ("do", "node", "is_cause"), [("state", "a1", True), ("state", "a2", False), ("lost", "a1", False)]
)
def test_lost_node_explains_a_stop_only_if_an_operator_changed_its_state(do, node, is_cause):
    run = Run()
    run.commit("node", do=do, node=node, state="lost")
    run.stop(run.web)
    assert (not run.problems()) == is_cause


@pytest.mark.parametrize("priority", [0, 1])
def test_only_a_higher_priority_may_preempt(priority):
    run = Run()
    run.submit("urgent", priority=priority)
    run.commit("preempt", job="default/urgent", victims=["default/web.0"])
    run.stop(run.web)
    assert bool(run.problems()) == (priority == 0)


@pytest.mark.parametrize(
    ("policy", "starts", "is_cause"), [("replace", True, True), ("stop", False, True), ("replace", False, False)]
)
def test_copy_on_a_lost_node_gives_way_only_to_fencing_or_a_started_replacement(policy, starts, is_cause):
    run = Run()
    run.run("start", run.web, on_disconnect=policy)
    run.commit("node", do="lost", node="a1", state="lost")
    run.place("web", "a2", starts=starts)
    run.stop(run.web)
    assert (not run.problems()) if is_cause else ("had not started" in run.problems())


@pytest.mark.parametrize("starts_late", [True, False])
def test_copy_that_was_replaced_before_it_ran_may_be_stopped(starts_late):
    run = Run()
    run.submit("late")
    attempt = run.place("late", "a2", starts=not starts_late)
    run.commit("node", do="lost", node="a2", state="lost")
    run.place("late", "a1", starts=False)
    run.run("began", attempt)
    run.run("stop", attempt, reason="stopped")
    assert ("had not started" in run.problems()) != starts_late


@pytest.mark.parametrize(("is_reported", "returns"), [(False, 1), (True, 1), (False, 2)])
def test_replacement_gives_way_to_a_copy_that_never_ran_only_once_and_before_its_report(is_reported, returns):
    run = Run()
    run.submit("late")
    copy = run.place("late", "a2", starts=False)
    for _ in range(returns):
        run.commit("node", do="lost", node="a2", state="lost")
        replacement = run.place("late", "a1")
        if is_reported:
            run.commit("status", node="a1", reports=[[*replacement.values(), 1, "running"]])
        run.commit("keep", do="kept", job="default/late", stopped=[replacement["epoch"]], **copy)
        run.stop(replacement)
    assert ("without a cause" in run.problems()) == (is_reported or returns > 1)


@pytest.mark.parametrize("is_pinned", [True, False])
def test_crash_loop_is_replaced_only_if_it_may_use_another_node(is_pinned):
    run = Run(nodeSelector={"skerry/node": "a1"} if is_pinned else {})
    run.commit("place", do="release", job="default/web", ended_as="failed", exit_reason="exited", **run.web)
    run.place("web", "a1" if is_pinned else "a2")
    assert ("no other node" in run.problems()) == is_pinned


@pytest.mark.parametrize(
    ("blindness", "crashes"), [("", False), ("election", False), ("outage", False), ("outage", True)]
)
def test_rollback_needs_a_failure_or_a_whole_deadline_without_blindness(blindness, crashes):
    run = Run()
    run.submit("web", progressDeadlineSeconds=10, **UPDATE)
    run.stop(run.web)
    updated = run.place("web", "a1")
    run.timeline.observe("n1", "role", {"role": "candidate" if blindness == "election" else "leader"})
    if blindness == "outage":
        run.timeline.observe("client", "fault", {"id": "f0", "kind": "isolate-agents"})
    run.now_s = 10
    if crashes:
        run.run("ended", updated)
    run.commit("roll", job="default/web", phase="stalled", back_to=1)
    assert ("rolled back" in run.problems()) == (bool(blindness) and not crashes)


@pytest.mark.parametrize("priority", [-1, 0, 1])
@pytest.mark.parametrize(("resource", "node", "quota"), [("CPU", "a1", 9), ("quota", "a2", 1)])
def test_only_a_higher_priority_may_take_the_place_of_a_replacement(resource, node, quota, priority):
    run = Run()
    run.commit("namespace", namespace="default", quota={"allocations": quota})
    run.submit("queued", priority=priority)
    run.submit("web", **UPDATE)
    run.stop(run.web)
    run.place("queued", node)
    assert (f"took its {resource}" in run.problems()) == (priority <= 0)


def test_allocation_keeps_its_own_quota_although_an_earlier_attempt_is_on_a_lost_node():
    run = Run()
    for node in ("a3", "a4"):
        run.commit("node", do="register", node=node, state="ready", capacity={"cpu_millicores": 1000})
    run.commit("namespace", namespace="default", quota={"allocations": 3})
    run.submit("other")
    run.place("other", "a2")
    run.commit("node", do="lost", node="a2", state="lost")
    replacement = run.place("other", "a3")
    run.submit("third")
    run.place("third", "a4")
    run.commit("place", do="release", job="default/other", ended_as="failed", **replacement)
    run.submit("web", **UPDATE)
    run.stop(run.web)
    run.commit("namespace", namespace="default", quota={"allocations": 2})
    run.place("other", "a3")
    assert "took its quota" not in run.problems()


@pytest.mark.parametrize("neighbour_ends_first", [False, True])
@pytest.mark.parametrize("neighbour_millicores", [400, 500])
def test_place_is_not_expected_to_be_held_on_an_overallocated_node(neighbour_millicores, neighbour_ends_first):
    run = Run()
    run.submit("neighbour")
    neighbour = {"job": "default/neighbour", "allocation": "default/neighbour.0", "epoch": run.index + 1}
    run.commit("place", do="bind", node="a1", requests={"cpu_millicores": neighbour_millicores}, **neighbour)
    if neighbour_ends_first:
        run.commit("place", do="release", ended_as="failed", **neighbour)
    run.submit("queued")
    run.submit("web", **UPDATE)
    run.stop(run.web)
    run.place("queued", "a1")
    assert ("took its CPU" in run.problems()) == (neighbour_millicores == 400)


@pytest.mark.parametrize("is_stopped", [False, True])
def test_higher_priority_forfeits_a_place_only_if_no_quota_is_spare(is_stopped):
    run = Run()
    for node in ("a3", "a4"):
        run.commit("node", do="register", node=node, state="ready", capacity={"cpu_millicores": 1000})
    run.commit("namespace", namespace="default", quota={"allocations": 2})
    run.submit("other", priority=1)
    run.commit("place", do="release", job="default/other", ended_as="failed", **run.place("other", "a2"))
    if is_stopped:
        run.commit("job", do="stop", job="default/other", outcome="stopped")
    for name, priority in (("urgent", 1), ("queued", 0)):
        run.submit(name, priority=priority)
    run.submit("web", **UPDATE)
    run.stop(run.web)
    run.place("urgent", "a3")
    run.place("queued", "a4")
    assert ("the replacement of default/web.0" in run.problems()) == is_stopped


@pytest.mark.parametrize("resource", [{}, {"gpus": {"devices": [0]}}, {"ports": [80]}, {"volumes": {"data": True}}])
def test_place_is_forfeited_once_a_higher_priority_has_taken_a_part_of_it(resource):
    run = Run(bound=resource)
    run.submit("urgent", priority=1)
    run.submit("queued")
    run.submit("web", **UPDATE)
    run.stop(run.web)
    urgent = {"job": "default/urgent", "allocation": "default/urgent.0", "epoch": run.index + 1}
    run.commit("place", do="bind", node="a1", **resource, **urgent)
    run.place("queued", "a1")
    assert ("took its CPU" in run.problems()) == (not resource)


@pytest.mark.parametrize("subnet", ["10.0.0.0/30", "10.0.0.0/24"])
def test_place_is_forfeited_once_a_higher_priority_has_taken_the_last_address(subnet):
    run = Run()
    run.commit("node", do="register", node="a1", state="ready", capacity={"cpu_millicores": 1000}, subnet=subnet)
    run.submit("urgent", priority=1)
    run.submit("queued")
    run.submit("web", **UPDATE)
    run.stop(run.web)
    run.commit("place", do="bind", node="a1", job="default/urgent", allocation="default/urgent.0", epoch=run.index + 1)
    run.place("queued", "a1")
    assert ("took its CPU" in run.problems()) == subnet.endswith("/24")


@pytest.mark.parametrize("was_taken", [True, False])
def test_forfeited_place_passes_to_the_allocation_of_the_job_that_returns_last(was_taken):
    run = Run(replicas=2)
    run.commit("node", do="register", node="a1", state="ready", capacity={"cpu_millicores": 1200})
    second = {"allocation": "default/web.1", "epoch": run.index + 1}
    run.commit("place", do="bind", job="default/web", node="a1", requests={"cpu_millicores": 600}, **second)
    run.submit("urgent", priority=1, parallelism=1)
    run.submit("queued")
    run.submit("web", replicas=2, **UPDATE)
    run.stop(run.web)
    urgent = run.place("urgent", "a1" if was_taken else "a2")
    run.stop(second)
    run.place("web", "a1")
    run.commit("place", do="release", job="default/urgent", ended_as="complete", **urgent)
    run.place("queued", "a1")
    assert ("replacement of default/web.1" in run.problems()) == (not was_taken)


@pytest.mark.parametrize("sibling_moves_in", [True, False])
def test_place_is_gone_once_a_displaced_sibling_from_another_node_has_taken_it(sibling_moves_in):
    run = Run(replicas=2)
    second = {"allocation": "default/web.1", "epoch": run.index + 1}
    run.commit("place", do="bind", job="default/web", node="a2", requests={"cpu_millicores": 600}, **second)
    run.submit("urgent", priority=1)
    run.submit("queued")
    run.submit("web", replicas=2, **UPDATE)
    run.stop(run.web)
    run.place("urgent", "a1")
    run.stop(second)
    if sibling_moves_in:
        run.place("web", "a2")
        run.commit("node", do="register", node="a2", state="ready", capacity={"cpu_millicores": 1200})
    run.place("queued", "a2")
    assert ("replacement of default/web.1" in run.problems()) != sibling_moves_in


@pytest.mark.parametrize("excuse", ["", "selector", "quota", "fault"])
def test_nominated_job_may_not_wait_beside_a_free_node(excuse):
    run = Run()
    run.submit("urgent", priority=1, nodeSelector={"skerry/node": "a1"} if excuse == "selector" else {})
    run.commit("preempt", job="default/urgent", allocation="default/urgent.0", node="a1", victims=["default/web.0"])
    if excuse == "quota":
        run.commit("namespace", namespace="default", quota={"allocations": 1})
    if excuse == "fault":
        run.timeline.observe("client", "fault", {})
    assert ("fit on a2" in run.problems(has_simple_jobs=True)) == (not excuse)


@pytest.mark.parametrize("is_wanted_again", [True, False])
def test_stopped_copy_keeps_its_quota_only_if_it_is_wanted_again(is_wanted_again):
    run = Run()
    run.commit("namespace", namespace="default", quota={"allocations": 1})
    run.submit("web", replicas=0)
    run.submit("web", replicas=int(is_wanted_again), nodeSelector={"zone": "absent"})
    run.run("stop", run.web, reason="stopped")
    run.commit("place", do="release", job="default/web", ended_as="stopped", held={"cpu_millicores": 600}, **run.web)
    run.submit("queued")
    assert ("default/queued was pending" in run.problems(has_simple_jobs=True)) != is_wanted_again


@pytest.mark.parametrize("priority", [-1, 0, 1])
def test_replacement_may_wait_only_behind_a_nomination_of_higher_priority(priority):
    pinned: dict[str, Any] = {"nodeSelector": {"skerry/node": "a1"}}
    run = Run(**pinned)
    run.commit("node", do="register", node="a1", state="ready", capacity={"cpu_millicores": 1200})
    run.submit("victim", priority=-2, **pinned)
    run.place("victim", "a1")
    run.submit("nominee", priority=priority, **pinned)
    victims = ["default/victim.0"]
    run.commit("preempt", job="default/nominee", allocation="default/nominee.0", node="a1", victims=victims)
    run.submit("web", **pinned, **UPDATE)
    run.stop(run.web)
    assert ("default/web was pending" in run.problems(has_simple_jobs=True)) == (priority <= 0)


@pytest.mark.parametrize("after_s", [1, 10])
def test_nothing_is_placed_once_an_outage_has_outlasted_the_leases(after_s):
    run = Run()
    run.timeline.observe("client", "fault", {"id": "f0", "kind": "isolate-agents"})
    run.now_s = after_s
    run.place("web", "a2", starts=False)
    assert ("lease had expired" in run.problems(has_simple_jobs=True)) == (after_s == 10)


def test_placed_attempt_must_start():
    run = Run()
    run.submit("idle")
    run.place("idle", "a2", starts=False)
    assert "did not start" in run.problems(has_simple_jobs=True)


def test_some_seeds_have_no_faults_and_some_an_outage_of_all_nodes():
    plans = [plan for plan in map(plan_of_seed, range(32)) if plan.has_simple_jobs]
    outages = [plan for plan in plans if plan.faults]
    assert 0 < len(outages) < len(plans) < 12
    for plan in outages:
        assert plan.faults[-1].fault == "isolate-agents"
        assert plan.faults[-1].for_ms > plan.profile.lease.duration_ms
    jobs = [resolve_object(call.job) for plan in plans for call in plan.load if call.job]
    assert {job.workload.kind for job in jobs} == {"service", "batch", "system"}
