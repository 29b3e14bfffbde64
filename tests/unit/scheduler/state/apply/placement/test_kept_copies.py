"""When the copy on a returning node is kept."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from scheduler.model import commands
from scheduler.model.types import Exit, Taint, TaintEffect, UpdatePolicy
from tests.support.scheduler.scheduler_world import NODE_FAULT, OK, STOPPED, SchedulerWorld, job

WEB = "default/web.0"


class Replaced(SchedulerWorld):
    """web.0 runs on the lost node a1, and its replacement is placed on a2."""

    def __init__(self, *, is_reported: bool = True, **fields: Any) -> None:
        super().__init__("a1", "a2", "a3")
        self.fields = {"on_disconnect": "replace", "update": UpdatePolicy(unavailable_max=1)} | fields
        self.update()
        self.old = self.place("a1")
        if is_reported:
            self.runs(WEB)
        self.lose("a1")
        self.new = self.place("a2")

    def update(self, **fields: Any) -> None:
        self.now_ms += 1
        spec = job(**self.fields | fields)
        assert self.submit(replace(spec, workload=replace(spec.workload, network="host"))).ok

    def place(self, node: str) -> int:
        assert not self.plan(self.at(WEB, node)).refused
        return self.formatted(WEB).epoch

    def end_unstarted(self, end: Exit) -> None:
        status = commands.AllocationStatus(WEB, self.new, 99, "exited", 0, "", end)
        self.apply(commands.ReportStatus("a2", "i1", (status,), self.now_ms))

    def is_kept(self) -> bool:
        self.register("a1")
        self.report(WEB, "running", node="a1", epoch=self.old)
        self.state.restore(self.state.index, self.state.term, self.state.freeze().chunks())
        return not self.state.store.attempts.stop_index[self.state.store.find(WEB, self.old)]


Change = Callable[[Replaced], object]
HARMLESS: dict[str, Change] = {
    "placed": lambda world: None,
    "lost too": lambda world: world.lose("a2"),
    "placed twice": lambda world: (world.lose("a2"), world.place("a3")),
    "failed to start": lambda world: world.end_unstarted(NODE_FAULT),
    "priority changed": lambda world: world.update(priority=5),
}
FORBIDDING: dict[str, Change] = {
    "started": lambda world: world.report(WEB, "running", ready=False),
    "started and lost": lambda world: (world.runs(WEB), world.lose("a2"), world.place("a3")),
    "stopped": lambda world: world.stop(),
    "stopped and submitted": lambda world: (world.stop(), world.update()),
    "scaled in": lambda world: world.update(replicas=0),
    "drained": lambda world: world.cordon("a1", "draining"),
    "tainted": lambda world: world.apply(
        commands.SetNodeTaints("a1", (Taint("k", "", TaintEffect.NO_EXECUTE),), (), 1)
    ),
}


@pytest.mark.parametrize("is_reported", [True, False], ids=["reported", "cut off before its report"])
@pytest.mark.parametrize("fields", [{}, {"kind": "batch"}, {"kind": "batch", "gang": True}])
@pytest.mark.parametrize("change", HARMLESS)
def test_copy_is_kept_if_no_replacement_started(change: str, fields: dict[str, Any], is_reported: bool) -> None:
    world = Replaced(is_reported=is_reported, **fields)
    HARMLESS[change](world)
    assert world.is_kept()
    assert (world.formatted(WEB).epoch, world.state_of(WEB)) == (world.old, "running")
    assert [bool(world.state.desired_for(node)[0]) for node in ("a1", "a2", "a3")] == [True, False, False]
    assert not len(world.state.store.jobs.get("default/web").pending)
    assert not world.state.store.holds.on


@pytest.mark.parametrize("change", FORBIDDING)
def test_copy_is_not_kept(change: str) -> None:
    world = Replaced()
    FORBIDDING[change](world)
    assert not world.is_kept()


def test_cancelled_replacement_does_not_displace_the_kept_copy_when_its_own_node_returns() -> None:
    world = Replaced()
    HARMLESS["placed twice"](world)
    assert world.is_kept()
    world.register("a2")
    assert [bool(world.state.desired_for(node)[0]) for node in ("a1", "a2", "a3")] == [True, False, False]


def test_copy_that_does_not_start_on_a_flapping_node_cancels_only_one_replacement() -> None:
    world = Replaced(is_reported=False)
    world.register("a1")
    world.end_unstarted(STOPPED)
    world.lose("a1")
    assert not world.plan(world.at(WEB, "a2", attempt=3)).refused
    world.register("a1")
    assert [bool(world.state.desired_for(node)[0]) for node in ("a1", "a2")] == [False, True]


def test_fenced_copy_is_not_kept() -> None:
    assert not Replaced(on_disconnect="stop").is_kept()


def test_exit_of_the_cancelled_replacement_only_frees_its_capacity() -> None:
    world = Replaced(kind="batch")
    assert world.is_kept()
    world.end_unstarted(STOPPED)
    assert world.free("a2") == world.free("a3")
    assert not world.state.store.holds.on
    world.ends(WEB)
    assert world.state.job_state("default/web") == "complete"


def test_outdated_copy_serves_until_an_attempt_with_a_higher_token_is_ready() -> None:
    world = Replaced()
    assert world.is_kept()
    world.report(WEB, "exited", STOPPED, node="a2", epoch=world.new)
    assert not world.state.desired_for("a1")[1]
    assert world.place("a2") > world.new
    world.runs(WEB)
    world.apply(commands.Evict(("a1",), world.now_ms))
    assert world.state.desired_for("a1")[1]


@pytest.mark.parametrize("gang", [False, True])
@pytest.mark.parametrize("before", ["nothing", "running", "copy stopped", "lost", "placed twice"])
def test_success_of_the_cancelled_replacement_counts(before: str, gang: bool) -> None:
    world = Replaced(kind="batch", gang=gang)
    if before in ("lost", "placed twice"):
        world.lose("a2")
    others = {"a1": world.old} | ({"a3": world.place("a3")} if before == "placed twice" else {})
    assert world.is_kept()
    world.register("a2")
    if before in ("running", "copy stopped"):
        world.report(WEB, "running", node="a2", epoch=world.new)
    if before == "copy stopped":
        world.report(WEB, "exited", STOPPED, node="a1", epoch=world.old)
    world.report(WEB, "exited", OK, node="a2", epoch=world.new)
    for node, epoch in others.items():
        assert not world.state.desired_for(node)[0]
        world.report(WEB, "exited", STOPPED, node=node, epoch=epoch)
    assert not world.schedule().placed
    assert world.state.job_state("default/web") == "complete"
    world.update(command=("other",))
    assert [attempt for _, attempt, _ in world.schedule().placed] == [len(others) + 2]


def test_success_of_the_outdated_copy_counts() -> None:
    world = Replaced(kind="batch")
    assert world.is_kept()
    world.report(WEB, "exited", STOPPED, node="a2", epoch=world.new)
    world.report(WEB, "exited", OK, node="a1", epoch=world.old)
    assert world.state.job_state("default/web") == "complete"
    assert not world.state.store.holds.on


def test_success_of_an_earlier_revision_does_not_count() -> None:
    world = Replaced(kind="batch")
    assert world.is_kept()
    world.update(command=("other",))
    world.report(WEB, "exited", OK, node="a2", epoch=world.new)
    world.report(WEB, "exited", STOPPED, node="a1", epoch=world.old)
    assert world.schedule().placed
