"""Checkers for the rules that concern a job as a whole: the limits of a batch job, and the start order of a service."""

from __future__ import annotations

from dataclasses import dataclass, field

from chaos.checkers.base import Finding, Verdict
from chaos.checkers.scheduler.placement import applied_from_start
from chaos.trace.events import Event, Trace
from chaos.trace.migrations import is_destination
from scheduler.model.provisional import is_provisional
from scheduler.model.types import AllocationState, ExitReason


@dataclass(slots=True)
class _Run:
    """One run of a batch job, replayed from its placements and releases."""

    submitted: Event
    epochs: dict[str, int] = field(default_factory=dict)
    """The newest epoch of each allocation that was placed in this run."""
    active: dict[str, int] = field(default_factory=dict)
    """The live epoch of each allocation placed since the last submission, which may have changed `parallelism`."""
    failures: int = 0
    """A lower bound: the failures of migrated and provisional attempts are left out."""
    closed_by: Event | None = None
    """The change after which nothing more may be placed."""

    def rule(self, name: str, default: int = 0) -> int:
        value = self.submitted.mapping("rules").get(name)
        return value if isinstance(value, int) else default

    def kept(self, event: Event) -> None:
        """Follow a change of an allocation's newest attempt."""
        for epochs in (self.epochs, self.active):
            if event.text("allocation") in epochs:
                epochs[event.text("allocation")] = event.number("epoch")

    def released(self, event: Event) -> None:
        """Count the end of an attempt, and close the run if it exceeds `backoffLimit` or completes a work queue."""
        allocation, epoch, state = event.text("allocation"), event.number("epoch"), event.text("ended_as")
        if self.epochs.get(allocation) != epoch:
            return
        self.active.pop(allocation, None)
        is_own_failure = state == AllocationState.FAILED and event.get("exit_reason") != ExitReason.NODE_FAULT
        if is_own_failure and not self.rule("failure_policy"):
            self.failures += 1
        exceeded = 0 <= self.rule("backoff_limit", -1) < self.failures
        if exceeded or (self.rule("work_queue") and state == AllocationState.COMPLETE):
            self.closed_by = self.closed_by or event


def batch_limits(trace: Trace) -> Finding:
    """Check that a batch job keeps to its `parallelism`, and gets no attempt once its run is over.

    A run is over when more attempts have failed than `backoffLimit` allows, when a worker of a work queue has
    succeeded, or when another rule has ended it.
    """
    verdict = Verdict("batch-limits")
    for incarnation, events in applied_from_start(trace, "job", "place", "roll", "keep"):
        runs: dict[str, _Run] = {}
        for event in events:
            job = event.text("job")
            if event.k == "job":
                _submitted(runs, event)
            elif (run := runs.get(job)) is None:
                continue
            elif event.k == "roll":
                if event.get("phase") == "run":
                    runs[job] = _Run(run.submitted)
                elif event.get("phase") in ("run-failed", "run-complete"):
                    run.closed_by = run.closed_by or event
            elif event.k == "keep":
                run.kept(event)
            elif event.get("do") == "release":
                run.released(event)
            elif event.get("do") == "bind" and (is_destination(event) or is_provisional(event.number("epoch"))):
                run.epochs.pop(event.text("allocation"), None)
                run.active.pop(event.text("allocation"), None)
            elif event.get("do") == "bind":
                verdict.checked += 1
                allocation, seen = event.text("allocation"), f"(as applied by {incarnation[0]})"
                run.epochs[allocation] = run.active[allocation] = event.number("epoch")
                if run.closed_by is not None:
                    verdict.violated(f"{allocation} was placed after its run was over {seen}", run.closed_by, event)
                elif 0 < run.rule("parallelism") < len(run.active):
                    text = f"{job} has {len(run.active)} active allocations, above its parallelism {seen}"
                    verdict.violated(text, run.submitted, event)
    return verdict.finding("no batch job was placed")


def _submitted(runs: dict[str, _Run], event: Event) -> None:
    """Start a new run, which keeps the progress of the previous one if the revision is the same.

    A periodic job keeps no progress, because a submission may restart its run.
    """
    job = event.text("job")
    before = runs.pop(job, None)
    if "revision" not in event.mapping("rules"):
        return
    runs[job] = run = _Run(event)
    if (
        before
        and before.rule("revision") == run.rule("revision")
        and not event.has("overlap")
        and event.get("replicas")
    ):
        run.epochs, run.failures, run.closed_by = before.epochs, before.failures, before.closed_by


def start_order(trace: Trace) -> Finding:
    """Check that `OrderedReady` waits for earlier allocations to be ready, and `Recreate` for old ones to exit."""
    verdict = Verdict("start-order")
    for incarnation, applied in applied_from_start(trace, "job", "place", "status", "roll", "node", "keep"):
        events, seen = list(applied), f"(as applied by {incarnation[0]})"
        _check_first_starts(verdict, [event for event in events if event.k not in ("roll", "node")], seen)
        _check_replacements(verdict, events, seen)
        _check_recreation(verdict, events, seen)
    return verdict.finding("no service starts in order")


def _check_first_starts(verdict: Verdict, events: list[Event], seen: str) -> None:
    """Check that an `OrderedReady` job places an allocation only after the previous ordinal has been ready once."""
    ordered: dict[str, Event] = {}
    seen_ready: dict[str, set[str]] = {}
    unordered: set[str] = set()  # their allocations may have been admitted before they became ordered
    for event in events:
        if event.k == "status":
            for allocation, _, _, state in event.rows("reports", str, int, int, str):
                if state == "running":
                    seen_ready.setdefault(allocation.rpartition(".")[0], set()).add(allocation)
            continue
        job = event.text("job")
        if event.k == "job" and event.get("do") != "submit":
            for table in (ordered, seen_ready):
                table.pop(job, None)
            unordered.discard(job)
        elif event.k == "job" and event.mapping("rules").get("ordered"):
            ordered[job] = event
        elif event.k == "job":
            unordered.add(job)
        elif event.get("do") == "bind" and job in ordered and job not in unordered:
            verdict.checked += 1
            allocation = event.text("allocation")
            ordinal = allocation.rpartition(".")[2]
            earlier = f"{job}.{int(ordinal) - 1}" if ordinal.isdecimal() and int(ordinal) else ""
            if earlier and earlier not in seen_ready.get(job, ()):
                text = f"{allocation} was placed before {earlier} was ready {seen}"
                verdict.violated(text, ordered[job], event)


def _check_replacements(verdict: Verdict, events: list[Event], seen: str) -> None:
    """Check that a rollout of an `OrderedReady` job places a replacement only while all lower ordinals are ready.

    This covers the allocations that a rollout stopped and that then exited. An attempt on a lost node reports no exit,
    and is replaced without waiting. So may a drained one. `seen` names the replica, for the message.
    """
    ordered: dict[str, Event] = {}  # by job, its latest submission if that is `OrderedReady`
    ready: dict[str, set[int]] = {}  # by allocation, the ready epochs; a migration has two
    has_exited: dict[str, bool] = {}  # for each allocation that a rollout has stopped and not yet replaced
    newest_epoch: dict[str, int] = {}  # by allocation
    for event in events:
        if event.k == "status":
            for allocation, epoch, _, state in event.rows("reports", str, int, int, str):
                if state == "running":
                    ready.setdefault(allocation, set()).add(epoch)
                else:
                    ready.get(allocation, set()).discard(epoch)
        elif event.k == "job":
            ordered.pop(event.text("job"), None)
            if event.mapping("rules").get("ordered"):
                ordered[event.text("job")] = event
        elif event.k == "roll":
            stopped = [f"{event.text('job')}.{ordinal}" for ordinal in event.sequence("replaced")]
            has_exited |= dict.fromkeys(stopped, False)
            for ordinal in event.sequence("moved"):
                has_exited.pop(f"{event.text('job')}.{ordinal}", None)
            if event.text("job") in ordered:  # it cannot surge, so these are unready even before they exit
                ready |= {allocation: set() for allocation in stopped}
            if event.has("back_to"):  # the restored specification is not traced again
                ordered.pop(event.text("job"), None)
        elif event.k == "keep":
            newest_epoch[event.text("allocation")] = event.number("epoch")
            has_exited.pop(event.text("allocation"), None)
        elif event.k == "place" and event.get("do") == "release":
            allocation = event.text("allocation")
            ready.get(allocation, set()).discard(event.number("epoch"))
            # The late exit of an older attempt is not the one that the rollout waits for.
            if allocation in has_exited and newest_epoch.get(allocation) == event.number("epoch"):
                has_exited[allocation] = True
        elif event.k == "place" and event.get("do") == "bind":
            allocation = event.text("allocation")
            job, _, ordinal = allocation.rpartition(".")
            newest_epoch[allocation] = event.number("epoch")
            is_replacement = has_exited.pop(allocation, False)
            if is_replacement and job in ordered and ordinal.isdecimal():
                verdict.checked += 1
                predecessors = (f"{job}.{lower}" for lower in range(int(ordinal)))
                unready = next((name for name in predecessors if not ready.get(name)), "")
                if unready:
                    text = f"{allocation} was replaced while {unready} was not ready {seen}"
                    verdict.violated(text, ordered[job], event)


def _is_replaced_by(update: Event, allocation: str) -> bool:
    """Return whether a `job` event, which replaces all allocations, or a `roll` event replaces this one."""
    return update.k == "job" or allocation.rpartition(".")[2] in map(str, update.sequence("replaced"))


def _check_recreation(verdict: Verdict, events: list[Event], seen: str) -> None:
    """Check that nothing is placed while an attempt from before a `Recreate` update lives, except on a lost node."""
    live: dict[str, dict[tuple[str, int], str]] = {}  # by job, the node of each attempt
    updates: dict[str, Event | None] = {}  # None for the first such revision, which may adopt running attempts
    for event in events:
        if event.k == "node" and event.get("do") == "lost":
            lost = event.text("node")
            live = {job: {key: node for key, node in nodes.items() if node != lost} for job, nodes in live.items()}
        elif event.k == "job":
            # `recreates` is the version at which the current revision began. Scaling raises only `version`.
            job, revision = event.text("job"), event.mapping("rules").get("recreates")
            if revision is None:
                updates.pop(job, None)
            elif revision == event.get("version") and event.get("outcome") != "unchanged":
                updates[job] = event if job in updates else None
            else:
                updates.setdefault(job, None)
        elif event.k == "roll" and (job := event.text("job")) in updates:
            # An update that had to wait for places stops its old copies in one step of a rollout.
            if any(ordinal not in event.sequence("moved") for ordinal in event.sequence("replaced")):
                updates[job] = event
            elif event.get("phase") == "done":
                updates[job] = None
        elif event.k == "place":
            job, key = event.text("job"), (event.text("allocation"), event.number("epoch"))
            attempts = live.setdefault(job, {})
            if event.get("do") == "release":
                attempts.pop(key, None)
            elif event.get("do") == "bind" and not is_provisional(key[1]):
                if (update := updates.get(job)) is not None:
                    verdict.checked += 1
                    # A committed attempt's epoch is the log index of its placement.
                    earlier = (name for name, epoch in attempts if epoch < update.number("index"))
                    if old := next((name for name in earlier if _is_replaced_by(update, name)), ""):
                        verdict.violated(f"{key[0]} was placed before the old {old} had exited {seen}", update, event)
                attempts[key] = event.text("node")
