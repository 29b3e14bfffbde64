"""A replica freezes its long-lived objects, so only reference counting can free a store that it has replaced."""

from __future__ import annotations

import gc
import sys
import weakref
from itertools import pairwise
from unittest.mock import MagicMock

from raft.messages import NOOP, Entry
from scheduler.jobspec.resolve import resolve_object
from scheduler.replication.events import EventBroker
from scheduler.replication.state_machine import FREED_PER_BATCH, RaftStateMachine
from tests.support.scheduler.scheduler_world import SchedulerWorld


def test_store_that_a_snapshot_replaces_is_freed_without_a_collection():
    world = SchedulerWorld()
    world.register("a1")
    world.submit(resolve_object({"name": "web", "command": ["/bin/true"], "ports": [{"containerPort": 80}]}))
    world.plan(world.at("default/web.0", "a1"))
    state = world.state
    gc.disable()
    try:
        for _ in range(2):  # a store that applied the log, then a restored one
            store = state.store
            parts = [weakref.ref(part) for part in (store, store.jobs, store.nodes, store.attempts, store.services)]
            del store
            state.restore(state.index, state.term, list(state.freeze().chunks()))
            assert [part() for part in parts] == [None] * len(parts)
    finally:
        gc.enable()


def test_replaced_store_is_freed_in_steps():
    world = SchedulerWorld()
    for number in range(10 * FREED_PER_BATCH):
        world.submit(resolve_object({"name": f"web{number}", "command": ["/bin/true"], "replicas": 0}))
    state = world.state.empty()
    machine = RaftStateMachine(state, observer=MagicMock(), event_broker=EventBroker(), log=MagicMock())
    snapshot = (world.state.index, world.state.term, list(world.state.freeze().chunks()))
    machine.install(machine.load(*snapshot))
    loaded = machine.load(*snapshot)
    blocks = [sys.getallocatedblocks()]
    machine.install(loaded)
    for _ in range(20):
        blocks.append(sys.getallocatedblocks())
        machine.apply([Entry(state.term, state.index + 1, NOOP, b"")])
    freed = [before - after for before, after in pairwise(blocks)]
    assert freed[0] < sum(freed) / 3


def test_replaced_stores_do_not_pile_up_if_no_entry_is_applied():
    world = SchedulerWorld()
    for number in range(10 * FREED_PER_BATCH):
        world.submit(resolve_object({"name": f"web{number}", "command": ["/bin/true"], "replicas": 0}))
    machine = RaftStateMachine(world.state.empty(), observer=MagicMock(), event_broker=EventBroker(), log=MagicMock())
    snapshot = (world.state.index, world.state.term, list(world.state.freeze().chunks()))
    gc.collect()
    blocks = [sys.getallocatedblocks()]
    for _ in range(8):
        machine.install(machine.load(*snapshot))
        blocks.append(sys.getallocatedblocks())
    assert blocks[-1] - blocks[0] < 3 * (blocks[1] - blocks[0])
