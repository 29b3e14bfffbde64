"""Rollouts go bit by bit: so many at a time, each once those before it are ready, and no further than the canaries.

Owns: what was away and what was ready at each step, by what each replica applied and by when programs began.
Must not know: how a step is chosen.

What is ready counts by the replicas' wall clocks; they may differ a little, and where one of them jumped nothing is
proven.  A stop that the trace does not tell of is noticed at its exit: until then a violation may be missed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from chaos.trace.checkers.base import Finding, Verdict
from chaos.trace.checkers.budgets import Running
from chaos.trace.checkers.placements import longest_views
from chaos.trace.events import Event, Trace, is_row
from chaos.trace.faults import afflictions

CLOCKS_S = 1.1
DRIFT = 0.01
"""By how much two machines' wall clocks may differ when a run begins, and by how much more with each second."""
JUMPS = ("clock-step", "clock-drift")
PROMOTED = "promoted"
TERMS = ("replicas", "unavailable_max", "ready_ms", "canary")

Began = Mapping[tuple[str, int], float]
"""When each (allocation, epoch) began."""


def rollouts_gradual(trace: Trace) -> Finding:
    """A rollout keeps as many ready as its job says, and replaces no more than its canaries until it is promoted.

    An automatic rollback never prefers an unfinished rollout to a stable revision.
    """
    verdict = Verdict("rollouts-gradual")
    if not any("replaced" in event.f for event in trace.kind("roll")):
        return verdict.finding("nothing was replaced")
    even = all(each.kind not in JUMPS for each in trace.derive(afflictions))
    began: dict[tuple[str, int], float] = {}
    for event in trace.kind("run"):
        began.setdefault((event.text("allocation"), event.number("epoch")), event.t)
    steps_s: dict[int, float] = {}
    for event in trace.kind("roll"):  # who starts again applies them later
        steps_s.setdefault(event.number("index"), event.t)
    for life, events in longest_views(trace, "job", "status", "place", "node", "preempt", "roll"):
        _check_rollbacks(verdict, events)
        running, rollouts = Running(), dict[str, _Rollout]()
        for event in events:
            job = event.text("job")
            if event.k == "job":
                rollouts.pop(job, None)
                if is_row([event.part("rolls").get(term) for term in TERMS], (int,) * len(TERMS)):
                    rollouts[job] = _Rollout(event)
            elif event.k == "roll" and (rollout := rollouts.get(job)) is not None:
                now_s = steps_s[event.number("index")]
                skew_s = CLOCKS_S + DRIFT * (now_s - trace.events[0].t)
                wrong = rollout.step(event, running.running.get(job, {}), began if even else {}, now_s, skew_s)
                verdict.checked += "replaced" in event.f
                if wrong:
                    verdict.violated(f"{wrong} (as applied by {life[0]})", rollout.submitted, event)
                if "back_to" in event.f:
                    del rollouts[job]  # from here on by an earlier file, which is not told again
            running.take(event)
    return verdict.finding("nothing was replaced bit by bit")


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
    """One rollout, by the submission that began it."""

    def __init__(self, submitted: Event) -> None:
        self.submitted = submitted
        self._terms: dict[str, Any] = submitted.part("rolls")
        self._replaced: dict[str, None] = {}
        self._promoted = False

    def step(
        self, event: Event, running: Mapping[str, tuple[int, str]], began: Began, now_s: float, skew_s: float
    ) -> str:
        """What is wrong with a step that was taken at `now_s`, while this runs; "" if nothing is."""
        self._promoted = self._promoted or event.f.get("phase") == PROMOTED
        job, moved = event.text("job"), event.many("moved")
        stopped = [f"{job}.{ordinal}" for ordinal in event.many("replaced")]
        self._replaced |= dict.fromkeys(
            f"{job}.{ordinal}" for ordinal in event.many("replaced") if ordinal not in moved
        )
        canary, replicas = self._terms["canary"], self._terms["replicas"]
        if canary and not self._promoted and len(self._replaced) > canary:
            return f"{len(self._replaced)} of {job} were replaced for {canary} canaries that nobody had promoted"
        surely, perhaps = (
            [name for name, (epoch, _) in running.items() if self._is_ready(name, epoch, now_s, began, doubt_s)]
            for doubt_s in (skew_s, -skew_s)
        )
        left = len([name for name in perhaps if name not in stopped])
        if any(name in stopped for name in surely) and left < replicas - self._terms["unavailable_max"]:
            return f"{job} was left with {left} ready allocations of {replicas} at index {event.number('index')}"
        return ""

    def _is_ready(self, name: str, epoch: int, now_s: float, began: Began, doubt_s: float) -> bool:
        """Whether it counts: of an earlier revision at once, of this one after a while, give or take `doubt_s`."""
        if int(name.rpartition(".")[2]) >= self._terms["replicas"]:
            return False
        if epoch < self.submitted.number("index"):
            return True
        since_s = began.get((name, epoch))
        if since_s is None:
            return doubt_s < 0
        return bool(now_s - since_s >= self._terms["ready_ms"] / 1000 + doubt_s)
