"""The `rollout-limits` checker tells a change of scale or a stop from a new revision."""

from __future__ import annotations

import pytest

from chaos.checkers.scheduler.policies import _Rollout, rollout_limits
from chaos.trace.events import trace_of
from tests.support.traces.builder import TraceBuilder
from tests.support.traces.long_run import records


@pytest.mark.parametrize(("outcome", "is_ready"), [("scaled", False), ("replaced", True)])
def test_scaling_does_not_make_a_new_allocation_ready_early(outcome: str, is_ready: bool) -> None:
    builder = TraceBuilder()
    replica = builder.start("n1", "00000001")
    rolls = {"replicas": 2, "unavailable_max": 1, "ready_ms": 1000, "canary": 0, "surge_max": 0}
    replica.line("job", do="submit", job="default/web", index=72, outcome="replaced", rolls=rolls)
    replica.line("job", do="submit", job="default/web", index=78, outcome=outcome, rolls=rolls)
    update, change = trace_of(records(builder)).kind("job")
    rollout = _Rollout(change, _Rollout(update, None))

    began = {("default/web.0", 74): 5.8}
    assert (
        rollout._is_ready("default/web.0", 74, now_s=6.2, began=began, margin_s=0, is_old=rollout.revision_index > 74)
        is is_ready
    )


@pytest.mark.parametrize("was_stopped", [False, True])
def test_rollout_is_not_blamed_for_a_copy_that_a_stop_has_already_ended(was_stopped: bool) -> None:
    builder = TraceBuilder()
    replica = builder.start("n1", "00000001")
    replica.line("job", do="submit", job="default/web", index=1, version=1, replicas=2)
    replica.line("place", do="bind", allocation="default/web.0", node="a1", index=2, epoch=2)
    replica.line("status", index=3, node="a1", reports=[["default/web.0", 2, 1, "running"]])
    if was_stopped:
        replica.line("job", do="stop", job="default/web", index=4, version=1, replicas=2)
        replica.line("job", do="submit", job="default/web", index=5, version=2, replicas=2)
    rolls = {"replicas": 2, "unavailable_max": 1, "ready_ms": 0, "canary": 0, "surge_max": 0}
    replica.line("job", do="submit", job="default/web", index=6, version=3, replicas=2, rolls=rolls)
    replica.line("roll", job="default/web", index=6, version=3, phase="rolling", replaced=[0])
    assert rollout_limits(trace_of(records(builder))).ok is was_stopped


@pytest.mark.parametrize(
    ("ordered", "replaced", "is_ok"), [(True, [0], True), (False, [0], False), (True, [1, 2], True)]
)
def test_copy_that_an_ordered_scale_down_may_not_have_reached_favours_the_rollout(
    ordered: bool, replaced: list[int], is_ok: bool
) -> None:
    builder = TraceBuilder()
    replica = builder.start("n1", "00000001")
    job = {"do": "submit", "job": "default/web", "rules": {"ordered": 1} if ordered else {}}
    replica.line("job", **job, index=1, version=1, replicas=3)
    for ordinal in range(3):
        replica.line("place", do="bind", allocation=f"default/web.{ordinal}", node="a1", index=2, epoch=2)
    replica.line("status", index=3, node="a1", reports=[[f"default/web.{at}", 2, 1, "running"] for at in range(3)])
    rolls = {"replicas": 3, "unavailable_max": 1, "ready_ms": 0, "canary": 0, "surge_max": 0}
    replica.line("job", **job, index=4, version=2, replicas=1)
    replica.line("job", **job, index=5, version=3, replicas=3, rolls=rolls)
    replica.line("roll", job="default/web", index=6, version=3, phase="rolling", replaced=replaced)
    assert rollout_limits(trace_of(records(builder))).ok is is_ok
