"""Checkers for job policies: disruption budgets, rollouts, gangs, cron concurrency and tolerations.

They replay the changes that each replica applied. A stop that has no event of its own, such as a scale-down, is noticed
only when the allocation exits. A violation can therefore be missed, but is never invented.
"""

from __future__ import annotations

from chaos.trace.checkers.base import Finding, Verdict
from chaos.trace.checkers.placements import applied_from_start
from chaos.trace.events import Event, Trace


def disruption_budget(trace: Trace) -> Finding:
    """Check that preemptions and drains never take a job below its disruption budget."""
    verdict = Verdict("disruption-budget")
    for incarnation, events in applied_from_start(trace, "job", "status", "place", "node", "preempt", "roll"):
        jobs = RunningAllocations()
        for event in events:
            stops = jobs.apply(event)
            for job in dict.fromkeys(_job(allocation) for allocation in stops):
                needed, left = jobs.needed.get(job), len(jobs.running.get(job, ()))
                if needed is None:
                    continue
                verdict.checked += 1
                if left < needed.number("needed"):
                    verdict.violated(
                        f"{job} was left with {left} running allocations of {needed.number('needed')} at index "
                        f"{event.number('index')} (as applied by {incarnation[0]})",
                        needed,
                        event,
                    )
    return verdict.finding("no running allocation was preempted or moved")


class RunningAllocations:
    """The allocations that are running according to one replica's applied changes.

    Attributes:
        needed: By job, the submission that set its minimum number of running allocations.
        running: (epoch, node) by job and allocation.
    """

    def __init__(self) -> None:
        self.needed: dict[str, Event] = {}
        self.running: dict[str, dict[str, tuple[int, str]]] = {}
        self._placed: dict[str, int] = {}
        """The newest epoch of each allocation."""
        self._stopped: dict[str, int] = {}
        """The last epoch of each allocation that was stopped or exited. Its "running" report may arrive later."""

    def apply(self, event: Event) -> list[str]:
        """Apply a change and return the running allocations that it preempted or moved."""
        match event.k:
            case "job":
                self._submitted(event)
            case "status":
                for allocation, epoch, _, state in event.rows("reports", str, int, int, str):
                    surplus = epoch < self._placed.get(allocation, 0)
                    if state == "running" and epoch > self._stopped.get(allocation, 0) and not surplus:
                        self.running.setdefault(_job(allocation), {})[allocation] = epoch, event.text("node")
            case "place" if event.f.get("do") == "bind":
                self._placed[event.text("allocation")] = event.number("epoch")
            case "place" if event.f.get("do") == "release":
                self._ended(event)
            case "node" if event.f.get("do") == "lost":
                for job_allocations in self.running.values():
                    for allocation in [
                        name for name, (_, node) in job_allocations.items() if node == event.text("node")
                    ]:
                        del job_allocations[allocation]
            case "node":
                self._stop([str(name) for name in event.sequence("evicted")])  # taint evictions ignore budgets
            case "preempt":
                return self._stop([str(name) for name in event.sequence("victims")])
            case "roll":
                job, moved = event.text("job"), event.sequence("moved")
                replaced = [ordinal for ordinal in event.sequence("replaced") if ordinal not in moved]
                self._stop([f"{job}.{ordinal}" for ordinal in replaced])
                return self._stop([f"{job}.{ordinal}" for ordinal in moved])
        return []

    def _submitted(self, event: Event) -> None:
        job = event.text("job")
        if event.number("needed") > 0:
            self.needed[job] = event
        else:
            self.needed.pop(job, None)

    def _ended(self, event: Event) -> None:
        allocation, epoch = event.text("allocation"), event.number("epoch")
        self._stopped[allocation] = max(epoch, self._stopped.get(allocation, 0))
        job_allocations = self.running.get(_job(allocation), {})
        if allocation in job_allocations and job_allocations[allocation][0] == epoch:
            del job_allocations[allocation]

    def _stop(self, allocations: list[str]) -> list[str]:
        """Mark the allocations as stopped and return those that were running."""
        self._stopped.update({name: self._placed.get(name, 0) for name in allocations})
        return [name for name in allocations if self.running.get(_job(name), {}).pop(name, None) is not None]


def _job(allocation: str) -> str:
    return allocation.rpartition(".")[0]
