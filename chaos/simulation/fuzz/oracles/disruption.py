"""Check that running work is disturbed only for a cause.

Every stop of a wanted process, automatic rollback and wait of a replacement needs one of these: a request, its own
failure, a higher priority, fencing, or a replacement that really runs. `waits` checks the waits.

`no-unrequested-stop` checks that a node stops only what it was told to, or has a reason of its own to stop. This oracle
checks that the replicas were right to tell it. Available jobs are left to the checkers of the merge.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

from agents.sandboxer import stop_reasons
from chaos.simulation.fuzz.knobs import caps_holds
from chaos.simulation.fuzz.oracles.timeline import Attempt, Cause, ClusterModel, Job
from chaos.simulation.fuzz.oracles.waits import IdleCapacity, Places, Replacements
from chaos.simulation.fuzz.plan import Plan
from chaos.simulation.fuzz.report import Failure
from chaos.trace.events import Event

CHECKER: Final = "no-needless-disruption"
CLOCK_SKEW_S: Final = 1.2
"""Without a fault, two replicas' clocks differ by up to this much. A deadline may start on one and end on another."""
COMMIT_S: Final = 0.5
"""A plan that was made just before a lease expired is committed within this time."""


def check_disruption(events: Iterable[Event], plan: Plan, end_s: float) -> list[Failure]:
    """Return the first violation of each rule in the events of a `Timeline` that ends at `end_s`."""
    model = ClusterModel(plan.load)
    lease_s = plan.profile.lease.duration_ms / 1000
    places = Places(model)
    idle = IdleCapacity(model, places, plan.profile)
    check_places = partial(_check_places, places, is_capped=plan.acts_large and caps_holds(plan.seed))
    rules: list[Callable[[Event], Iterable[str]]] = [_Stops(model).check, check_places, Replacements(model).check]
    if all(step.definition.group != "clock" for step in plan.faults):
        rules.append(_Rollbacks(model, lease_s).check)
    if plan.has_simple_jobs:
        rules += [idle.check, _Outage(lease_s).check]

    problems: dict[int, str] = {}
    # A wait may last to the end, with no further event.
    for event in (*events, Event(0, "", "", 0, end_s, "note", {})):
        for number, rule in enumerate(rules):  # each sees the model as it was before the event
            for problem in rule(event):
                problems.setdefault(number, problem)
        model.apply(event)
    return [Failure(CHECKER, problem) for problem in problems.values()]


def _check_places(places: Places, event: Event, *, is_capped: bool) -> list[str]:
    """Follow the places in any case, because `IdleCapacity` reads them. Beyond the caps on holds, none is promised."""
    problems = list(places.check(event))
    return [] if is_capped else problems


class _Stops:
    """A running attempt is stopped only for a cause, and a crash loop with nowhere to go keeps its attempt."""

    def __init__(self, model: ClusterModel) -> None:
        self._model = model
        self._gave_way: set[Attempt] = set()
        """The attempts that were stopped in favour of another copy."""
        self._reported: set[tuple[str, int]] = set()
        """The (allocation, epoch) of each attempt whose node has reported on it."""
        self._kept: set[str] = set()
        """The allocations that have kept a copy on a returning node."""
        self._has_faults = False

    def check(self, event: Event) -> Iterator[str]:
        """Yield the violations that an event shows."""
        if event.k == "fault":
            self._has_faults = True
        elif event.k == "run" and (event.text("do"), event.text("reason")) == ("stop", stop_reasons.STOPPED):
            yield from self._check_stop(self._model.attempt_of(event))
        elif event.k == "place" and event.text("do") == "bind" and not self._has_faults:
            yield from self._check_crash_loop(event)
        elif event.k == "status":
            self._reported.update((allocation, epoch) for allocation, epoch, *_ in event.sequence("reports"))
        elif event.k == "keep" and event.text("do") == "kept":
            self._excuse_first_guess(event)

    def _excuse_first_guess(self, keep: Event) -> None:
        """Without a report, no replica knows which copy has started. It may keep the wrong one, but only once."""
        allocation, kept = keep.text("allocation"), self._model.attempt_of(keep)
        if kept is not None and kept.was_lost and not kept.has_begun and allocation not in self._kept:
            unreported = {(allocation, epoch) for epoch in keep.sequence("stopped")} - self._reported
            self._gave_way.update(self._model.attempts[key] for key in unreported & self._model.attempts.keys())
        self._kept.add(allocation)

    def _check_stop(self, attempt: Attempt | None) -> Iterator[str]:
        if attempt is None or not attempt.is_running or attempt.job.was_available or attempt in self._gave_way:
            return
        # An attempt is released while it runs if an operator removes its node. See `freed-only-by-exit`.
        if attempt.causes or attempt.release is not None or (attempt.was_lost and attempt.is_fenced):
            return
        copies = [other for other in attempt.job.attempts if other.allocation == attempt.allocation]
        # Once a later copy has started, its token fences the earlier ones, even if it is stopped in turn.
        candidates = [other for other in copies if other.epoch > attempt.epoch or other not in self._gave_way]
        if any(_stands_in(other, attempt) for other in candidates):
            self._gave_way.add(attempt)
        elif copies[-1] is not attempt and not copies[-1].has_begun:
            yield f"{attempt} was stopped for a replacement on {copies[-1].node} that had not started"
        else:
            yield f"{attempt} was stopped without a cause"

    def _check_crash_loop(self, bind: Event) -> Iterator[str]:
        job = self._model.jobs.get(bind.text("job"))
        if job is None or "skerry/node" not in job.file.get("nodeSelector", {}):
            return
        earlier = [attempt for attempt in job.attempts if attempt.allocation == bind.text("allocation")]
        if not earlier or job.submission.text("restart_policy") == "Never":
            return
        last = earlier[-1]
        if not last.causes and last.release is not None and last.release.text("exit_reason") == "exited":
            yield f"{last} was replaced after a crash and lost its files, although it has no other node to go to"


def _stands_in(other: Attempt, stopped: Attempt) -> bool:
    """Return whether `other` really does the work of `stopped`, after a node loss left their allocation with both."""
    if other.epoch > stopped.epoch:
        return stopped.was_lost and other.has_begun
    # The old copy was kept, and the report that its replacement had started came too late.
    is_over = other.release is not None and other.release.number("index") < stopped.epoch
    return other is not stopped and other.was_lost and other.has_begun and not is_over


class _Outage:
    """Nothing is placed once all leases have expired. Such a replacement would start only to displace a running copy.

    A new or stalled leader restarts the leases, so this needs a plan without faults on the replicas.
    """

    def __init__(self, lease_s: float) -> None:
        self._lease_s = lease_s
        self._expired_s = float("inf")

    def check(self, event: Event) -> Iterator[str]:
        """Yield the violations that an event shows."""
        if event.k == "fault" and event.text("kind") == "isolate-agents":
            self._expired_s = event.t + self._lease_s
        elif event.k in ("heal", "role"):
            self._expired_s = float("inf")
        elif event.k == "place" and event.text("do") == "bind" and event.t > self._expired_s + COMMIT_S:
            yield f"{event.text('allocation')} was placed on {event.text('node')}, whose lease had expired in an outage"


class _Rollbacks:
    """A revision is rolled back only if it has failed, or made no progress for its whole deadline.

    The deadline pauses while the cluster is *blind*: it has no leader, or all nodes are cut off. The replicas may take
    a lease to notice that.
    """

    def __init__(self, model: ClusterModel, lease_s: float) -> None:
        self._model = model
        self._lease_s = lease_s
        self._leader = ""
        self._outages: set[str] = set()
        self._last_s = self._last_sighted_s = 0.0
        self._paused: list[tuple[float, float]] = []
        self._failed: set[Attempt] = set()
        self._ready_s: dict[Attempt, float] = {}

    def check(self, event: Event) -> Iterator[str]:
        """Yield the violations that an event shows."""
        model = self._model
        self._follow_blindness(event)
        if event.k == "run" and event.text("do") == "ended" and (ended := model.attempt_of(event)):
            self._failed.add(ended)
        elif event.k == "status":
            for allocation, epoch, _, state in event.sequence("reports"):
                if state == "running" and (allocation, epoch) in model.attempts:
                    self._ready_s.setdefault(model.attempts[allocation, epoch], event.t)
                elif state == "unready" and (allocation, epoch) in model.attempts:  # that progress is undone
                    self._ready_s.pop(model.attempts[allocation, epoch], None)
        elif event.k == "roll" and event.has("back_to") and event.text("job") in model.jobs:
            yield from self._check_rollback(model.jobs[event.text("job")], event)

    def _follow_blindness(self, event: Event) -> None:
        noticed_s = self._last_sighted_s + self._lease_s
        if self._leader and not self._outages:
            self._last_sighted_s = event.t
        elif event.t > noticed_s:
            self._paused.append((max(noticed_s, self._last_s), event.t))
        self._last_s = event.t

        if event.k == "role" and event.text("role") == "leader":
            self._leader = event.n
        elif event.k == "role" and event.n == self._leader:
            self._leader = ""
        elif event.k == "fault" and event.text("kind") == "isolate-agents":
            self._outages.add(event.text("id"))
        elif event.k == "heal":
            self._outages.discard(event.text("id"))

    def _check_rollback(self, job: Job, event: Event) -> Iterator[str]:
        updated = [attempt for attempt in job.attempts if Cause.UPDATED not in attempt.causes]
        if job.was_available or not self._failed.isdisjoint(updated):
            return
        progress_s = [self._ready_s.get(attempt, 0.0) for attempt in updated if not attempt.was_lost]
        if min_ready_s := job.file.get("minReadySeconds", 0):  # a copy that has not lasted that long is no progress
            progress_s = [ready_s for ready_s in progress_s if ready_s + min_ready_s + CLOCK_SKEW_S <= event.t]
        start_s = max([job.revised_s, *progress_s])
        paused_s = sum(until_s - max(since_s, start_s) for since_s, until_s in self._paused if until_s > start_s)
        waited_s = event.t - start_s - paused_s
        deadline_s = job.file.get("progressDeadlineSeconds", 0)
        if waited_s < deadline_s - CLOCK_SKEW_S:
            yield (
                f"{event.text('job')} was rolled back at index {event.number('index')} without a failure, after the "
                f"leader had seen no progress for only {waited_s:.1f} s of its deadline of {deadline_s} s"
            )
