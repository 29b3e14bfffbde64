"""Follow the rollouts that a scenario's `apply` steps have started."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from chaos.backends import paths
from chaos.cluster_status import StatusReader
from chaos.system.waiting import Obstacle
from chaos.trace.members import member_name
from scheduler.model.responses.allocations import Allocation
from scheduler.model.responses.jobs import JobDetail, JobHistory

ALIVE: Final = ("placed", "running", "stopping")
"""The states of an attempt that has not ended."""


class Rollouts:
    """The jobs that a step has submitted.

    Attributes:
        versions: The submitted version of each.
        rolled_back: A description of each automatic rollback, by job.
        crashing: The jobs of which a new allocation keeps restarting.
        unplaced: The jobs of which a new allocation last waited for Skerry, and not for the program.
    """

    def __init__(self, status: StatusReader) -> None:
        self.versions: dict[str, int] = {}
        self.rolled_back: dict[str, str] = {}
        self.crashing: set[str] = set()
        self.unplaced: set[str] = set()
        self._status = status
        self._seen_ready: set[tuple[str, int]] = set()
        self._ended: set[tuple[str, int]] = set()
        self._unreplaced: set[str] = set()

    @property
    def replaced(self) -> int:
        """How many allocations have become ready with a submitted version. It grows while a rollout makes progress."""
        return len(self._seen_ready)

    async def why_unfinished(self, jobs: Collection[str]) -> Obstacle | None:
        """Check once whether these rollouts have ended. Like ``skerry run --wait``, it accepts ready canaries."""
        obstacles = [await self._check(job) for job in jobs if (job, self.versions[job]) not in self._ended]
        return next(filter(None, obstacles), None)

    def why_ineffective(self, jobs: Collection[str]) -> str:
        """Describe a finished rollout that left every allocation as it was, or return ""."""
        names = (member_name(job) for job in jobs if job in self._unreplaced)
        return next((f"the strategy of {name} replaced no allocation; use RollingUpdate" for name in names), "")

    async def _check(self, id: str) -> Obstacle | None:
        """Read one job and record the progress of its rollout. Return what the rollout waits for, or None."""
        name, version = member_name(id), self.versions[id]
        unknown = Obstacle(f"no replica returned the rollout of {name}", "Skerry could not observe the system")
        job = await self._status.job(id)
        if job is None or job.rollout is None:
            return unknown
        rollout, counts = job.rollout, job.counts
        # A version that no step submitted may come from an automatic rollback.
        if job.version > version and id not in self.rolled_back:
            if (history := await self._status.get(paths.join(paths.JOBS, id, "history"), JobHistory)) is None:
                return unknown
            if any(revision.rolled_back_from for revision in history.revisions):
                self.rolled_back[id] = f"the new version of {name} did not become ready, and was rolled back"
        if job.state in ("complete", "failed", "scheduled"):  # readiness judges these
            return None
        alive = [allocation for allocation in job.allocations if allocation.state in ALIVE]
        new = [allocation for allocation in alive if allocation.version >= rollout.revision]
        self._seen_ready.update((allocation.id, version) for allocation in new if allocation.ready)
        self._note_causes_of_delay(id, job, new)
        has_enough_ready = counts.ready + counts.complete >= job.replicas
        has_leftovers = len(alive) > job.replicas or counts.stopping > 0
        is_settled = has_enough_ready and not has_leftovers
        # Canaries wait for a promotion, so the rollout goes no further. A batch job ends only by completing.
        if rollout.phase in ("done", "canary") and is_settled and job.kind != "batch":
            self._ended.add((id, version))
            if alive and not new:
                self._unreplaced.add(id)
            return None
        ready = sum(allocation.ready for allocation in new)
        if id in self.rolled_back:
            text = f"{name} is being rolled back"
        elif ready >= job.replicas:
            text = f"the rollout of {name} waits for minReadySeconds, or for an allocation to stop"
        else:
            text = f"{ready} of {job.replicas} allocations of {name} are ready with the new version"
        if job.progress:
            text += f"; {job.progress[min(job.progress)]}"
        excuse = "Skerry was still replacing them" if id in self.unplaced else ""
        return Obstacle(text, excuse)

    def _note_causes_of_delay(self, id: str, job: JobDetail, new: list[Allocation]) -> None:
        """Update `crashing` and `unplaced`, which tell whether the program or Skerry is holding up the rollout."""
        counts = job.counts
        self.crashing.discard(id)
        if any(allocation.restarts > 1 and not allocation.ready for allocation in new):
            self.crashing.add(id)
        if id not in self.rolled_back:  # after a rollback, keep what was true when the new version failed
            self.unplaced.discard(id)
            if counts.waiting > counts.backing_off or counts.placed or counts.stopping:
                self.unplaced.add(id)
