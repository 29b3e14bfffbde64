"""Fork a scheduler state as a replica without a quorum does, and merge the fork back."""

from __future__ import annotations

from typing import Any

from scheduler.explain.merges import merge_history
from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.model.commands import COMMAND_BYTES_MAX
from scheduler.model.types import ResolvedJob
from scheduler.provisional.fork import Entry, next_index, start_fork
from tests.support.scheduler.scheduler_world import SchedulerWorld, job
from tests.support.scheduler.state_queries import job_detail

WEB, WEB_0 = "default/web", "default/web.0"


def available(name: str = "web", **changes: Any) -> ResolvedJob:
    return job(name, consistency="available", preemption="Never", on_disconnect="replace", **changes)


class ForkedWorld(SchedulerWorld):
    """A replica that has forked `world` and reaches `nodes`."""

    def __init__(self, world: SchedulerWorld, replica: int, *nodes: str) -> None:
        super().__init__()
        self.world, self.token, self.now_ms = world, "", world.now_ms
        self._request, self._sequence = replica * 10_000, 1_000
        self.absent = [node for node in world.state.store.nodes.slot_of if node not in nodes]
        self.state.restore(world.state.index, world.state.term, world.state.freeze().chunks())
        self.fork = start_fork(self.state, f"n{replica}/s", "c", previous=0, position=replica, now_ms=self.now_ms)

    def apply(self, command: commands.Command) -> Any:
        index = next_index(self.fork.ledger.origin, self.state.index, self.now_ms)
        return self.fork.apply(Entry(index, self.now_ms << 16, self.token, command))[0]

    def start(self, *allocations: str) -> None:
        self.schedule(absent=self.absent, is_local=self.fork.is_available)
        for allocation in allocations:
            self.runs(allocation)

    def merge(self) -> None:
        for command in self.fork.merge_commands(self.world.now_ms):
            assert len(commands.encode(command)) <= COMMAND_BYTES_MAX
            assert self.world.apply(command).ok
        restored = FSM()
        restored.restore(self.world.state.index, self.world.state.term, self.world.state.freeze().chunks())
        assert job_detail(restored, WEB) == job_detail(self.world.state, WEB)


def decisions(world: SchedulerWorld, name: str = WEB) -> list[str]:
    return [merge.decision for merge in reversed(merge_history(world.state.store, name))]
