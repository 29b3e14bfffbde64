"""Run a sequence on Skerry's state machine, planner and controllers. This module stands in for the node."""

from __future__ import annotations

from scheduler.jobspec.kubernetes.convert import convert
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.containers.drivers import AVAILABLE, driver_label
from scheduler.planner.planner import Planner
from scheduler.state.apply.jobs.deployment import rollout_due
from scheduler.state.apply.jobs.progress import timers_due
from scheduler.state.apply.placement.reservation import reservation_due
from tests.conformance.rollouts.sequences import Copy, Outcome, Sequence, Step, is_good
from tests.support.scheduler.scheduler_world import NODE_FAULT, STOPPED, SchedulerWorld

NODE = "a1"
TICK_MS = 50
QUIET_MS = 15_000
"""Longer than the short progress deadline, and than the delay before a displaced allocation is placed again."""
TICKS_MAX = 500


class Cluster(SchedulerWorld):
    """One node, whose attempts are identified by allocation and epoch."""

    def __init__(self, room: int) -> None:
        super().__init__()
        self.register(NODE, cpu=1000 * room, memory=1 << 40, pids=1 << 20, labels={driver_label("oci"): AVAILABLE})
        self.running: dict[tuple[str, int], Copy] = {}
        self._planner = Planner(self.state)
        self._failing: list[tuple[str, int]] = []

    def take_step(self, step: Step) -> None:
        match step.action:
            case "apply":
                [job] = convert([step.deployment.manifest()]).jobs
                result = self.submit(resolve_object(job))
                assert not result.code, result.message
            case "fail":
                self._failing = step.victims(self.running)
            case "recover":
                self._failing = []
            case "displace":
                for allocation, epoch in step.victims(self.running):
                    self.report(allocation, "exited", NODE_FAULT, node=NODE, epoch=epoch)

    def settle(self) -> None:
        """Run until nothing happens, even after a pause."""
        has_paused = False
        for _ in range(TICKS_MAX):
            index = self.state.index
            self._act_as_leader()
            self._act_as_node()
            is_quiet = self.state.index == index
            if is_quiet and has_paused:
                return
            has_paused = is_quiet
            self.now_ms += QUIET_MS if is_quiet else TICK_MS
        raise AssertionError(f"Skerry does not settle: {self.running}")

    def _act_as_leader(self) -> None:
        store = self.state.store
        for controller in (rollout_due, timers_due):
            command, _ = controller(store, self.now_ms)
            if command is not None:
                self.apply(command)
        if (reservation := reservation_due(store, self.now_ms)) is not None:
            self.apply(reservation)
        if placements := self._planner.plan(self.now_ms).placements:
            self.plan(*placements)

    def _act_as_node(self) -> None:
        assignments, stops = self.state.desired_for(NODE)
        before = self.running
        self.running = {}
        for stop in stops:
            self.report(stop.allocation, "exited", STOPPED, node=NODE, epoch=stop.epoch)
        for assignment in assignments:
            attempt, release = (assignment.allocation, assignment.epoch), assignment.workload.task.image
            # A new copy passes its first probe one tick after its start.
            copy = Copy(release, is_good(release) and attempt in before and attempt not in self._failing)
            self.running[attempt] = copy
            if copy != before.get(attempt):
                self.report(assignment.allocation, "running", node=NODE, epoch=assignment.epoch, ready=copy.is_ready)


def run(sequence: Sequence) -> list[Outcome]:
    """Return the outcome of each step."""
    cluster = Cluster(sequence.room)
    outcomes = []
    for step in sequence.steps:
        cluster.take_step(step)
        cluster.settle()
        outcomes.append(list(cluster.running.values()))
    return outcomes
