"""Desired-state messages: deltas and splitting into frames."""

from __future__ import annotations

import pytest

from agents.supervision.reconcile import Reconciler, StartWorkload
from scheduler.model import commands
from scheduler.model.agent_protocol import Assignment, Desired, StopOrder
from scheduler.model.containers.task import Task
from scheduler.model.types import Limits, Workload
from scheduler.sessions import desired_state
from scheduler.sessions.desired_state import DesiredStateTracker, split_frames
from tests.support.scheduler.scheduler_world import OK, SchedulerWorld, job

WORKLOAD = Workload("web", "default", "service", Task(command=("sleep", "1")), Limits(0, 0, 0), (), "keep")
SET = tuple(Assignment(f"default/web.{number}", number + 1, 1, WORKLOAD) for number in range(10))
STOP = StopOrder("default/old.0", 3, 9)


@pytest.mark.parametrize("since", [0, 7])
@pytest.mark.parametrize("bytes_max", [1, 100, 300, 1 << 20])
def test_frames_keep_their_order_and_all_but_the_last_set_more(monkeypatch, bytes_max, since):
    monkeypatch.setattr(desired_state, "DESIRED_BYTES_MAX", bytes_max)
    cut = list(split_frames(Desired(0, 20, SET, (STOP,), since=since)))
    assert tuple(item for frame in cut for item in frame.assignments) == SET
    assert [frame.more for frame in cut] == [True] * (len(cut) - 1) + [False]
    assert all(frame.assignments and frame.stops == (STOP,) for frame in cut)
    assert (len(cut) == 1) == (bytes_max == 1 << 20)
    agent = Reconciler()
    if since:
        agent.apply_desired(Desired(0, since, (), ()))
    actions = [action for frame in cut for action in agent.apply_desired(frame)]
    assert [action.assignment for action in actions if isinstance(action, StartWorkload)] == list(SET)


def test_an_empty_set_is_one_frame():
    empty = Desired(0, 20, (), ())
    assert list(split_frames(empty)) == [empty]


def test_only_changes_are_sent():
    world = SchedulerWorld("a1")
    world.submit(job(replicas=3))
    world.schedule()
    told = DesiredStateTracker(world.state, "a1", 0)
    assert told.has_changes()
    first = told.next()
    assert (len(first.assignments), first.since) == (3, 0)
    assert not told.has_changes()
    assert told.next() is None

    world.runs("default/web.0")
    assert not told.has_changes(), "the node said so itself"
    world.submit(job(replicas=4))
    world.schedule()
    more = told.next()
    assert [item.allocation for item in more.assignments] == ["default/web.3"]
    assert (more.since, more.stops, more.gone) == (first.index, (), ())

    world.stop()
    assert told.has_changes()
    stopping = told.next()
    assert len(stopping.stops) == 4
    world.ends("default/web.0", OK)
    assert not told.has_changes(), "who said that it is over need not be told at once"
    world.apply(commands.StopUnknown("a1", (("default/ghost.0", 3),), world.now_ms))
    assert told.has_changes()
    over = told.next()
    assert [order.allocation for order in over.stops] == ["default/ghost.0"]
    assert len(over.gone) == 1
    world.ends("default/web.1", OK)
    over = told.next()
    assert (over.assignments, over.stops, len(over.gone)) == ((), (), 1)


def test_reused_row_is_a_new_attempt():
    world = SchedulerWorld("a1")
    world.submit(job(replicas=1))
    world.schedule()
    told = DesiredStateTracker(world.state, "a1", 0)
    before = told.next().assignments[0]
    world.submit(job(replicas=0))
    world.ends("default/web.0", OK)
    world.submit(job("other", replicas=1))
    world.schedule()
    assert list(world.state.store.nodes.rows[0]) == [0], "the row is used again"
    news = told.next()
    assert news.gone == ((before.allocation, before.epoch),)
    assert [item.allocation for item in news.assignments] == ["default/other.0"]
