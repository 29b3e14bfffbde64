from __future__ import annotations

from collections.abc import Callable

from raft.apply import Applier
from raft.core import Core, CoreConfig
from raft.effects import Diverged, Split, TakeDigest
from raft.events import Digested, Event, StateDropped
from raft.lanes import Job, JobQueue
from raft.observe import Tracer
from raft.protocols import Clock, StateMachine
from raft.snapshotter import Snapshotter
from raft.status import ConsistencyStatus
from raft.store.log_store import LogStore

DIGESTS_IN_PROGRESS_MAX = 2
"""Maximum digests in progress. Digests that fall due beyond this are skipped."""


class Digester:
    """Compute state digests in the background, and discard the state if it has diverged.

    Discarding pauses applying and snapshots, marks the store and has the core refetch. The state stays unreadable until
    its replacement reaches the same index, so readers never see it go backwards.

    Attributes:
        on_consistency: Callbacks run when `consistency` changes.
        queued: Jobs not yet collected by `jobs`.
    """

    def __init__(
        self,
        *,
        core: Core,
        config: CoreConfig,
        store: LogStore,
        clock: Clock,
        machine: StateMachine,
        applier: Applier,
        snapshots: Snapshotter,
        report: Tracer,
        step: Callable[[Event], None],
    ) -> None:
        self._core = core
        self._every = config.digest_every
        self._store = store
        self._clock = clock
        self._machine = machine
        self._applier = applier
        self._snapshots = snapshots
        self._report = report
        self._step = step
        self.queued: list[Job] = []
        self._in_progress = 0
        self._generation = 0
        self._last_started = 0
        self._drop_pending = False
        self._unusable_until: int | None = None
        self._notified = ConsistencyStatus.OK
        self.on_consistency: list[Callable[[], None]] = []

    @property
    def consistency(self) -> ConsistencyStatus:
        """Whether the state is healthy, diverged, or part of a split with no majority."""
        if self._unusable_until is not None:
            return ConsistencyStatus.DIVERGED
        return ConsistencyStatus.SPLIT if self._core.split else ConsistencyStatus.OK

    @property
    def usable_index(self) -> int:
        """The applied index, or 0 while the state must not be read."""
        return self._applier.index if self._unusable_until is None else 0

    def recover(self) -> None:
        """Discard the state again if it was marked as diverged before the restart."""
        if self._store.diverged:
            self._discard_state()

    def jobs(self) -> list[Job]:
        """Return and clear the queued jobs. The callback of each must be run when it finishes."""
        jobs, self.queued = self.queued, []
        return jobs

    # -- digests -----------------------------------------------------------------------------------

    def advance(self) -> None:
        """Start a digest if one is due, and advance any refetch. Called between apply batches."""
        index = self._applier.index
        if index % self._every == 0:
            self._begin(index)
        if self._unusable_until is None:
            return
        if self._drop_pending:
            if self._snapshots.idle:
                self._drop_pending = False
                self._step(StateDropped(self._clock.now_ns()))
        elif not self._applier.paused and index >= self._unusable_until:
            self._unusable_until = None
            self._notify_if_changed()

    def take(self, effect: TakeDigest) -> None:
        """Start an extra digest if the requested index is the current applied index."""
        if effect.index == self._applier.index:
            self._begin(effect.index)

    def _begin(self, index: int) -> None:
        if index in (0, self._last_started) or self._applier.paused or self._in_progress >= DIGESTS_IN_PROGRESS_MAX:
            return
        self._last_started = index
        self._in_progress += 1
        generation, frozen = self._generation, self._machine.freeze()

        def hashed(job: Job) -> None:
            self._in_progress -= 1
            frozen.release()
            if job.error is not None:
                raise job.error
            if generation == self._generation:
                self._report.digest(index, job.result)
                self._step(Digested(self._clock.now_ns(), index, job.result))

        self.queued.append(Job(JobQueue.DIGEST, frozen.digest, hashed))

    # -- divergence --

    def diverged(self, effect: Diverged) -> None:
        """Stop applying to, snapshotting and serving a state that differs from the majority's."""
        self._report.diverged(effect)
        self._discard_state()
        self._mark(diverged=True)

    def split(self, effect: Split) -> None:
        """Report the start or end of a split with no majority."""
        self._report.split(effect)
        self._notify_if_changed()

    def restored(self) -> None:
        """Reset after the state machine was restored from a snapshot."""
        self._generation += 1
        self._last_started = 0
        self._drop_pending = False
        if self._unusable_until is not None:
            self._snapshots.paused = False
            self._mark(diverged=False)

    def _discard_state(self) -> None:
        self._applier.pause()
        self._snapshots.paused = True
        self._drop_pending, self._unusable_until = True, self._applier.index
        self._generation += 1
        self._notify_if_changed()

    def _mark(self, *, diverged: bool) -> None:
        """Queue a job that sets or clears the store's diverged marker, so that it survives a restart."""
        self.queued.append(Job(JobQueue.OWN, lambda: self._store.mark_diverged(diverged), _raise_on_error))

    def _notify_if_changed(self) -> None:
        if self.consistency is self._notified:
            return
        self._notified = self.consistency
        for callback in self.on_consistency:
            callback()


def _raise_on_error(job: Job) -> None:
    if job.error is not None:
        raise job.error
