from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from chaos.trace.checkers.base import Finding, Verdict
from chaos.trace.checkers.budgets import RunningAllocations
from chaos.trace.checkers.placements import applied_from_start
from chaos.trace.events import Event, Trace, is_row
from chaos.trace.faults import fault_intervals

CLOCK_SKEW_S = 1.1
CLOCK_DRIFT = 0.01
"""Wall clocks may differ by `CLOCK_SKEW_S` at the start of a run, and by this much more per second."""
CLOCK_FAULTS = ("clock-step", "clock-drift")
PROMOTED = "promoted"
ROLLOUT_FIELDS = ("replicas", "unavailable_max", "ready_ms", "canary")

StartTimes = Mapping[tuple[str, int], float]
"""Start time by (allocation, epoch)."""


def rollout_limits(trace: Trace) -> Finding:
    """Check that a rollout keeps enough allocations ready, and replaces only its canaries until it is promoted.

    An automatic rollback must not prefer an unfinished rollout to a stable revision. Readiness depends on wall clocks,
    so it is not checked for new allocations in runs with clock faults.
    """
    verdict = Verdict("rollout-limits")
    if not any("replaced" in event.f for event in trace.kind("roll")):
        return verdict.finding("nothing was replaced")
    clocks_steady = all(each.kind not in CLOCK_FAULTS for each in trace.derive(fault_intervals))
    began: dict[tuple[str, int], float] = {}
    for event in trace.kind("run"):
        began.setdefault((event.text("allocation"), event.number("epoch")), event.t)
    steps_s: dict[int, float] = {}
    for event in trace.kind("roll"):  # a restarted replica applies them again later
        steps_s.setdefault(event.number("index"), event.t)
    for incarnation, events in applied_from_start(trace, "job", "status", "place", "node", "preempt", "roll"):
        _check_rollbacks(verdict, events)
        running, rollouts = RunningAllocations(), dict[str, _Rollout]()
        for event in events:
            job = event.text("job")
            if event.k == "job":
                rollouts.pop(job, None)
                if is_row(
                    [event.mapping("rolls").get(field) for field in ROLLOUT_FIELDS], (int,) * len(ROLLOUT_FIELDS)
                ):
                    rollouts[job] = _Rollout(event)
            elif event.k == "roll" and (rollout := rollouts.get(job)) is not None:
                now_s = steps_s[event.number("index")]
                skew_s = CLOCK_SKEW_S + CLOCK_DRIFT * (now_s - trace.events[0].t)
                violation = rollout.step(
                    event, running.running.get(job, {}), began if clocks_steady else {}, now_s, skew_s
                )
                verdict.checked += "replaced" in event.f
                if violation:
                    verdict.violated(f"{violation} (as applied by {incarnation[0]})", rollout.submitted, event)
                if "back_to" in event.f:
                    del rollouts[job]  # the restored specification is not traced again
            running.apply(event)
    return verdict.finding("no rolling update in the trace")


def _check_rollbacks(verdict: Verdict, events: Iterable[Event]) -> None:
    stable: dict[str, Event] = {}
    rollouts: dict[tuple[str, int], Event] = {}
    for event in events:
        job = event.text("job")
        if event.k == "job" and event.f.get("do") == "collect":
            stable.pop(job, None)
        elif event.k == "job":
            rollouts[job, event.number("version")] = event
        elif event.f.get("phase") == "stable":
            stable[job] = event
        elif job in stable and (target := event.number("back_to")) > stable[job].number("version"):
            submitted = rollouts.get((job, target))
            if submitted is not None and "rolls" in submitted.f:
                verdict.violated(
                    f"{job} was rolled back to version {target}, which was never stable", stable[job], event
                )


class _Rollout:
    """The state of one rollout, starting from its submission."""

    def __init__(self, submitted: Event) -> None:
        self.submitted = submitted
        self._settings: dict[str, Any] = submitted.mapping("rolls")
        self._replaced: dict[str, None] = {}
        self._promoted = False

    def step(
        self, event: Event, running: Mapping[str, tuple[int, str]], began: StartTimes, now_s: float, skew_s: float
    ) -> str:
        """Check a step taken at `now_s`. Return a description of the violation, or ""."""
        self._promoted = self._promoted or event.f.get("phase") == PROMOTED
        job, moved = event.text("job"), event.sequence("moved")
        stopped = [f"{job}.{ordinal}" for ordinal in event.sequence("replaced")]
        self._replaced |= dict.fromkeys(
            f"{job}.{ordinal}" for ordinal in event.sequence("replaced") if ordinal not in moved
        )
        canary, replicas = self._settings["canary"], self._settings["replicas"]
        if canary and not self._promoted and len(self._replaced) > canary:
            return f"{len(self._replaced)} of {job} were replaced for {canary} canaries before promotion"
        definitely_ready, possibly_ready = (
            [name for name, (epoch, _) in running.items() if self._is_ready(name, epoch, now_s, began, margin_s)]
            for margin_s in (skew_s, -skew_s)
        )
        left = len([name for name in possibly_ready if name not in stopped])
        if any(name in stopped for name in definitely_ready) and left < replicas - self._settings["unavailable_max"]:
            return f"{job} was left with {left} ready allocations of {replicas} at index {event.number('index')}"
        return ""

    def _is_ready(self, name: str, epoch: int, now_s: float, began: StartTimes, margin_s: float) -> bool:
        """Return whether the allocation is ready: always for an old revision, else after `ready_ms` + `margin_s`."""
        if int(name.rpartition(".")[2]) >= self._settings["replicas"]:
            return False
        if epoch < self.submitted.number("index"):
            return True
        since_s = began.get((name, epoch))
        if since_s is None:
            return margin_s < 0
        return bool(now_s - since_s >= self._settings["ready_ms"] / 1000 + margin_s)
