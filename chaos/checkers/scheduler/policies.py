"""Checkers for job policies: disruption budgets, rollouts, gangs, cron concurrency and tolerations.

They replay the changes that each replica applied. A stop that has no event of its own, such as a scale-down, is noticed
only when the allocation exits. A violation can therefore be missed, but is never invented.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from chaos.checkers.agent_processes import OUT_OF_SERVICE
from chaos.checkers.base import Finding, Rule, Verdict
from chaos.checkers.scheduler.placement import applied_from_start
from chaos.trace.attempts import attempts
from chaos.trace.events import Event, Trace, is_row
from chaos.trace.faults import known_faults
from chaos.trace.migrations import COMMITTED_PHASES, is_destination
from chaos.trace.provisional import log_position
from scheduler.model.provisional import is_provisional

CLOCK_SKEW_S = 1.1
CLOCK_DRIFT = 0.01
"""Wall clocks may differ by `CLOCK_SKEW_S` at the start of a run, and by this much more per second."""
PROMOTED = "promoted"
ROLLOUT_FIELDS = ("replicas", "unavailable_max", "ready_ms", "canary", "surge_max")

StartTimes = Mapping[tuple[str, int], float]
"""Start time by (allocation, epoch)."""

NO_EXECUTE = ":NoExecute"
"""Suffix of a taint that evicts allocations that do not tolerate it."""


def disruption_budget(trace: Trace) -> Finding:
    """Check that preemptions and drains never take a job below its disruption budget."""
    verdict = Verdict("disruption-budget")
    for incarnation, events in applied_from_start(trace, *RunningAllocations.KINDS):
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
    """The allocations that are running and ready according to one replica's applied changes.

    The epoch of an adopted attempt is replaced by the index of its adoption, so that all epochs are ordered.

    Attributes:
        needed: By job, the submission that set its minimum number of running allocations.
        running: (epoch, node) by job and allocation.
        probed: The last epoch of each allocation that was reported as unready.
    """

    KINDS = ("job", "status", "place", "node", "preempt", "roll", "migrate")

    def __init__(self) -> None:
        self._destinations: dict[tuple[str, int], bool] = {}
        """Whether each attempt to which a migration has not been committed is ready."""
        self._reserved_on: dict[str, str] = {}
        """The destination node of each allocation's migration, until that is committed or another attempt is placed."""
        self.needed: dict[str, Event] = {}
        self.running: dict[str, dict[str, tuple[int, str]]] = {}
        self.probed: dict[str, int] = {}
        self._placed: dict[str, int] = {}
        """The newest epoch of each allocation."""
        self._stopped: dict[str, int] = {}
        """The last epoch of each allocation that was stopped or exited. Its "running" report may arrive later."""
        self._adopted: dict[tuple[str, int], int] = {}
        self._replicas: dict[str, int] = {}
        self._surge: dict[str, int] = {}

    def apply(self, event: Event) -> list[str]:
        """Apply a change and return the running allocations that it preempted or moved."""
        match event.k:
            case "job":
                self._submitted(event)
            case "status":
                for allocation, reported, _, state in event.rows("reports", str, int, int, str):
                    epoch = self._position(allocation, reported)
                    surplus = epoch < self._placed.get(allocation, 0)
                    if (allocation, reported) in self._destinations:
                        self._destinations[allocation, reported] = state == "running"
                    elif state == "unready":
                        self.probed[allocation] = epoch
                        if self.running.get(_job(allocation), {}).get(allocation, (0, ""))[0] == epoch:
                            del self.running[_job(allocation)][allocation]
                    elif state == "running" and epoch > self._stopped.get(allocation, 0) and not surplus:
                        self.running.setdefault(_job(allocation), {})[allocation] = epoch, event.text("node")
            case "place" if is_destination(event):
                self._destinations[event.text("allocation"), event.number("epoch")] = False
                self._reserved_on[event.text("allocation")] = event.text("node")
            case "migrate":
                return self._migrated(event)
            case "place" if event.get("do") == "bind" and is_provisional(event.number("epoch")):
                self._adopt(event)
            case "place" if event.get("do") == "bind":
                self._placed[event.text("allocation")] = event.number("epoch")
                self._reserved_on.pop(event.text("allocation"), None)
            case "place" if event.get("do") == "release":
                self._ended(event)
            case "node" if event.get("do") == "lost":
                for job_allocations in self.running.values():
                    for allocation in [
                        name for name, (_, node) in job_allocations.items() if node == event.text("node")
                    ]:
                        del job_allocations[allocation]
            case "node":
                self._stop([str(name) for name in event.sequence("evicted")])  # taint evictions ignore budgets
            case "preempt":
                # Preempting the destination of a migration leaves its source running.
                victims, node = map(str, event.sequence("victims")), event.text("node")
                return self._stop([name for name in victims if self._reserved_on.get(name) != node])
            case "roll":
                job, moved = event.text("job"), event.sequence("moved")
                if event.get("phase") not in (PROMOTED, "stable"):
                    self._surge[job] = max(0, event.number("surge"))
                replaced = [ordinal for ordinal in event.sequence("replaced") if ordinal not in moved]
                self._stop([f"{job}.{ordinal}" for ordinal in replaced])
                return self._stop([f"{job}.{ordinal}" for ordinal in moved])
        return []

    def _migrated(self, event: Event) -> list[str]:
        allocation, epoch = event.text("allocation"), event.number("id")
        if event.get("do") in COMMITTED_PHASES and (allocation, epoch) in self._destinations:
            self._stop([allocation])
            self._placed[allocation] = epoch
            self._reserved_on.pop(allocation, None)
            if self._destinations.pop((allocation, epoch)):
                self.running.setdefault(_job(allocation), {})[allocation] = epoch, event.text("destination")
        return self._stop([allocation]) if event.get("do") == "stopping" else []

    def _position(self, allocation: str, epoch: int) -> int:
        return self._adopted.get((allocation, epoch), 0) if is_provisional(epoch) else epoch

    def _adopt(self, event: Event) -> None:
        allocation, index = event.text("allocation"), event.number("index")
        self._stop([allocation])
        self._placed[allocation] = self._adopted[allocation, event.number("epoch")] = index
        if event.text("state") == "running":
            self.running.setdefault(_job(allocation), {})[allocation] = index, event.text("node")
        elif event.text("state") == "unready":
            self.probed[allocation] = index

    def _submitted(self, event: Event) -> None:
        job = event.text("job")
        if event.number("needed") > 0:
            self.needed[job] = event
        else:
            self.needed.pop(job, None)
        if event.has("replicas"):
            self._scaled(job, event.number("replicas"))

    def _scaled(self, job: str, replicas: int) -> None:
        """Stop the allocations that a scale-down removes. A later surge may use their ordinals again."""
        before, surge = self._replicas.get(job, 0), self._surge.get(job, 0)
        self._replicas[job] = replicas
        self._stop([f"{job}.{ordinal}" for ordinal in range(replicas + surge, before + surge)])

    def _ended(self, event: Event) -> None:
        allocation = event.text("allocation")
        if self._destinations.pop((allocation, event.number("epoch")), None) is not None:
            return
        epoch = self._position(allocation, event.number("epoch"))
        self._stopped[allocation] = max(epoch, self._stopped.get(allocation, 0))
        job_allocations = self.running.get(_job(allocation), {})
        if allocation in job_allocations and job_allocations[allocation][0] == epoch:
            del job_allocations[allocation]

    def _stop(self, allocations: list[str]) -> list[str]:
        """Mark the allocations as stopped and return the allocations that were running."""
        self._stopped.update({name: self._placed.get(name, 0) for name in allocations})
        return [name for name in allocations if self.running.get(_job(name), {}).pop(name, None) is not None]


def _job(allocation: str) -> str:
    return allocation.rpartition(".")[0]


def rollout_limits(trace: Trace) -> Finding:
    """Check that a rollout keeps enough allocations ready, and replaces only its canaries until it is promoted.

    An automatic rollback must not prefer an unfinished rollout to a stable revision. Readiness depends on wall clocks,
    so it is not checked for new allocations in runs with clock faults.
    """
    verdict = Verdict("rollout-limits")
    if not any(event.has("replaced") for event in trace.kind("roll")):
        return verdict.finding("nothing was replaced")
    clocks_steady = not any(fault.skews_clock for fault in trace.derive(known_faults))
    began: dict[tuple[str, int], float] = {}
    for event in trace.kind("run"):
        began.setdefault((event.text("allocation"), event.number("epoch")), event.t)
    steps_s: dict[int, float] = {}
    for event in trace.kind("roll"):  # a restarted replica applies them again later
        steps_s.setdefault(event.number("index"), event.t)
    for incarnation, events in applied_from_start(trace, *RunningAllocations.KINDS):
        _check_rollbacks(verdict, events)
        running, rollouts = RunningAllocations(), dict[str, _Rollout]()
        for event in events:
            job = event.text("job") if event.k in ("job", "roll") else ""
            if event.k == "job":
                previous = rollouts.pop(job, None)
                if is_row(
                    [event.mapping("rolls").get(field) for field in ROLLOUT_FIELDS], (int,) * len(ROLLOUT_FIELDS)
                ):
                    rollouts[job] = _Rollout(event, previous)
            elif event.k == "roll" and (rollout := rollouts.get(job)) is not None:
                now_s = steps_s[event.number("index")]
                skew_s = CLOCK_SKEW_S + CLOCK_DRIFT * (now_s - trace.events[0].t)
                violation = rollout.step(event, running, began if clocks_steady else {}, now_s, skew_s)
                verdict.checked += event.has("replaced")
                if violation:
                    verdict.violated(f"{violation} (as applied by {incarnation[0]})", rollout.submitted, event)
                if event.has("back_to"):
                    del rollouts[job]  # the restored specification is not traced again
            running.apply(event)
    return verdict.finding("no rolling update in the trace")


def _check_rollbacks(verdict: Verdict, events: Iterable[Event]) -> None:
    stable: dict[str, Event] = {}
    rollouts: dict[tuple[str, int], Event] = {}
    for event in events:
        if event.k not in ("job", "roll"):
            continue
        job = event.text("job")
        if event.k == "job" and event.get("do") == "collect":
            stable.pop(job, None)
        elif event.k == "job":
            rollouts[job, event.number("version")] = event
        elif event.get("phase") == "stable":
            stable[job] = event
        elif job in stable and (target := event.number("back_to")) > stable[job].number("version"):
            submitted = rollouts.get((job, target))
            if submitted is not None and submitted.has("rolls"):
                verdict.violated(
                    f"{job} was rolled back to version {target}, which was never stable", stable[job], event
                )


class _Rollout:
    """The state of one rollout, starting from its submission."""

    def __init__(self, submitted: Event, previous: _Rollout | None) -> None:
        self.submitted = submitted
        self.revision_index: int = submitted.number("index")
        if previous is not None and submitted.get("outcome") == "scaled":
            # Scaling makes no new revision, so the rollout's earlier allocations still need their `ready_ms`.
            self.revision_index = previous.revision_index
        self._settings: dict[str, Any] = submitted.mapping("rolls")
        self._replaced: dict[str, None] = {}
        self._promoted = False

    def step(
        self, event: Event, allocations: RunningAllocations, began: StartTimes, now_s: float, skew_s: float
    ) -> str:
        """Check a step taken at `now_s`. Return a description of the violation, or ""."""
        self._promoted = self._promoted or event.get("phase") == PROMOTED
        job, moved = event.text("job"), event.sequence("moved")
        tied = moved if event.get("tied") else ()  # a drain stops these together, limited only by the disruption budget
        stopped = [f"{job}.{ordinal}" for ordinal in event.sequence("replaced") if ordinal not in tied]
        running = allocations.running.get(job, {})
        canary, replicas = self._settings["canary"], self._settings["replicas"]
        self._replaced |= dict.fromkeys(
            f"{job}.{index}" for index in event.sequence("replaced") if index not in moved and index in range(replicas)
        )
        if canary and not self._promoted and len(self._replaced) > canary:
            return f"{len(self._replaced)} of {job} were replaced for {canary} canaries before promotion"
        definitely_ready, possibly_ready = (
            [name for name, (epoch, _) in running.items() if self._is_ready(name, epoch, now_s, began, margin_s)]
            for margin_s in (skew_s, -skew_s)
        )
        if self._settings["ready_ms"]:  # the trace does not show exactly when a new allocation passed its probes
            new = [name for name in definitely_ready if running[name][0] > self.revision_index]
            late = [name for name in new if allocations.probed.get(name) == running[name][0]]
            definitely_ready = [name for name in definitely_ready if name not in late]
        left = len([name for name in possibly_ready if name not in stopped])
        if any(name in stopped for name in definitely_ready) and left < replicas - self._settings["unavailable_max"]:
            return f"{job} was left with {left} ready allocations of {replicas} at index {event.number('index')}"
        return ""

    def _is_ready(self, name: str, epoch: int, now_s: float, began: StartTimes, margin_s: float) -> bool:
        """Return whether the allocation is ready: always for an old revision, else after `ready_ms` + `margin_s`."""
        if int(name.rpartition(".")[2]) >= self._settings["replicas"] + self._settings["surge_max"]:
            return False
        if epoch < self.revision_index or not self._settings["ready_ms"]:
            return True
        since_s = began.get((name, epoch))
        if since_s is None:
            return margin_s < 0
        return bool(now_s - since_s >= self._settings["ready_ms"] / 1000 + margin_s)


def surge_limits(trace: Trace) -> Finding:
    """Check that a job with `maxSurge` has at most that many additional allocations, and that drains wait for them.

    Allocations that a scale-down left over do not count. Drains are checked only if `minReadySeconds` is 0, and not
    for allocations that are tied to their node.
    """
    verdict = Verdict("surge-limits")
    for incarnation, events in applied_from_start(trace, *RunningAllocations.KINDS):
        running, submitted, live = RunningAllocations(), dict[str, Event](), dict[str, dict[str, int]]()
        for event in events:
            moved = running.apply(event)
            if event.k not in ("job", "place", "roll"):
                continue
            job, is_bind = event.text("job"), event.k == "place" and event.get("do") == "bind"
            if event.k == "job":
                submitted.pop(job, None)
                if is_row([event.mapping("surge").get(name) for name in ROLLOUT_FIELDS], (int,) * len(ROLLOUT_FIELDS)):
                    submitted[job] = event
            elif event.k == "place":
                allocation, epoch = event.text("allocation"), event.number("epoch")
                if event.get("do") == "release" and live.get(job, {}).get(allocation) == epoch:
                    del live[job][allocation]
                elif is_bind and not is_destination(event):
                    live.setdefault(job, {})[allocation] = epoch
            if job not in submitted or not (is_bind or (event.k == "roll" and moved and not event.get("tied"))):
                continue
            verdict.checked += 1
            limits, seen = submitted[job].mapping("surge"), f"(as applied by {incarnation[0]})"
            allowed = [f"{job}.{ordinal}" for ordinal in range(limits["replicas"] + limits["surge_max"])]
            since = submitted[job].number("index")
            count = sum(
                log_position(trace, name, epoch) > since or name in allowed for name, epoch in live.get(job, {}).items()
            )
            left = len(running.running.get(job, ()))
            if count > len(allowed):
                verdict.violated(
                    f"{job} has {count} allocations of at most {len(allowed)} {seen}", submitted[job], event
                )
            elif moved and not limits["ready_ms"] and left < limits["replicas"] - limits["unavailable_max"]:
                verdict.violated(f"a drain left {job} with {left} ready allocations {seen}", submitted[job], event)
    return verdict.finding("no job has maxSurge")


def concurrency_policy(trace: Trace) -> Finding:
    """Check that a cron job's scheduled times increase, unless its schedule is rewound.

    With `Forbid`, a run must not start while an attempt of an earlier run is live.
    Attempts on lost nodes do not count, except `on_disconnect: keep` ones whose node is not marked out of service.
    Only `Allow` starts overlapping runs.
    """
    verdict = Verdict("concurrency-policy")
    kept = {
        (attempt.allocation, attempt.epoch) for found in attempts(trace).values() for attempt in found if attempt.keeps
    }
    for incarnation, events in applied_from_start(trace, "job", "place", "roll", "node"):
        lost = _LostNodes(kept)
        last_run: dict[str, Event] = {}
        rewound: set[str] = set()
        policies: dict[str, object] = {}
        live: dict[str, dict[tuple[str, int], Event]] = {}
        for event in events:
            if event.k == "node":
                lost.update(event)
                continue
            job = event.text("job")
            if event.k == "place":
                job_attempts, attempt = live.setdefault(job, {}), (event.text("allocation"), event.number("attempt"))
                if event.get("do") == "bind":
                    job_attempts[attempt] = event
                elif event.get("do") == "release":
                    job_attempts.pop(attempt, None)
            elif event.k == "job":
                if event.get("do") == "collect":
                    last_run.pop(job, None)
                elif event.get("do") == "submit":
                    policies[job] = event.get("overlap")
            elif event.get("phase") == "schedule-rewound":
                rewound.add(job)
            elif event.get("phase") in ("run", "run-overlaps"):
                verdict.checked += 1
                before, seen = last_run.get(job), f"at index {event.number('index')} (as applied by {incarnation[0]})"
                if before is not None and job not in rewound and before.number("due_ms") >= event.number("due_ms"):
                    verdict.violated(f"{job} ran twice for one scheduled time {seen}", before, event)
                if event.get("phase") == "run-overlaps" and policies.get(job) != "Allow":
                    verdict.violated(f"{job} started an overlapping run {seen} without the policy Allow", event)
                others = list(filter(lost.blocks, live.get(job, {}).values()))
                if policies.get(job) == "Forbid" and others:
                    verdict.violated(f"{job} started a run {seen} while one was active", event, *others)
                last_run[job] = event
                rewound.discard(job)
    return verdict.finding("no cron job ran")


class _LostNodes:
    """Track lost nodes, given the (allocation, epoch) of all `on_disconnect: keep` attempts."""

    def __init__(self, kept: set[tuple[str, int]]) -> None:
        self._kept = kept
        self._lost: set[str] = set()
        self._out_of_service: set[str] = set()

    def update(self, event: Event) -> None:
        """Apply a node change."""
        node = event.text("node")
        if event.get("do") == "lost":
            self._lost.add(node)
        elif event.get("do") == "register":
            self._lost.discard(node)
        elif any(str(taint).startswith(OUT_OF_SERVICE) for taint in event.sequence("taints")):
            self._out_of_service.add(node)

    def blocks(self, bind: Event) -> bool:
        """Return whether a live attempt must prevent the next run."""
        node, kept = bind.text("node"), (bind.text("allocation"), bind.number("epoch")) in self._kept
        return node not in self._lost or (kept and node not in self._out_of_service)


class TolerationSeconds(Rule):
    """A taint does not evict an allocation before its `tolerationSeconds` have passed."""

    name = "toleration-seconds"
    empty_reason = "no allocation was evicted by a taint that it tolerated"

    def __init__(self) -> None:
        super().__init__()
        self._toleration_s: dict[str, int] = {}
        """By job, the shortest toleration of any version."""
        self._added_ms: dict[str, dict[str, int]] = {}
        """By node, the time at which each taint was added."""
        self._last_index: dict[str, int] = {}
        """By node, the last index processed. Other replicas trace the same change later."""

    def on_job(self, event: Event) -> None:
        """Record how long the job tolerates taints."""
        if event.get("do") == "submit":
            job, toleration_s = event.text("job"), max(0, event.number("stays_s"))
            self._toleration_s[job] = min(toleration_s, self._toleration_s.get(job, toleration_s))

    def on_node(self, event: Event) -> None:
        """Track the node's taints and check its evictions."""
        node, index, now_ms = event.text("node"), event.number("index"), event.number("time_ms")
        if now_ms < 0 or index <= self._last_index.get(node, 0):
            return
        self._last_index[node] = index
        before = self._added_ms.get(node, {})
        taints = [str(taint) for taint in event.sequence("taints") if str(taint).endswith(NO_EXECUTE)]
        self._added_ms[node] = added_ms = {taint: before.get(taint, now_ms) for taint in taints}
        if added_ms.keys() - before.keys():
            return  # a new taint may evict immediately
        for allocation in map(str, event.sequence("evicted")):
            if not (toleration_s := self._toleration_s.get(allocation.rpartition(".")[0], 0)):
                continue  # some version of the job has no toleration
            self.verdict.checked += 1
            stayed_ms = now_ms - min(added_ms.values(), default=now_ms)
            if stayed_ms < 1000 * toleration_s:
                self.verdict.violated(
                    f"{allocation} was evicted from {node} at index {index}, {stayed_ms / 1000:.1f} s after the taint "
                    f"was added, but tolerates it for {toleration_s} s",
                    event,
                )


def gang_atomicity(trace: Trace) -> Finding:
    """Check that no committed plan leaves a gang partly placed.

    A member that exited may be replaced alone. Members stopped by a requeue must return together, except members whose
    node was lost in the meantime.
    """
    verdict = Verdict("gang-atomicity")
    for incarnation, events in applied_from_start(trace, "job", "place", "preempt", "node"):
        submissions: dict[str, Event] = {}
        placed: dict[str, set[str]] = {}
        bound: dict[str, Event] = {}
        touched: dict[str, Event] = {}
        """Gangs with a placement at the current index."""
        for event in events:
            if touched and event.number("index") > next(iter(touched.values())).number("index"):
                for job, last in touched.items():
                    verdict.checked += 1
                    if len(placed[job]) < submissions[job].number("together"):
                        verdict.violated(
                            f"{len(placed[job])} of {submissions[job].number('together')} "
                            f"of the gang {job} were placed at "
                            f"index {last.number('index')} (as applied by {incarnation[0]})",
                            submissions[job],
                            last,
                        )
                touched.clear()
            job = "" if event.k == "node" else event.text("job")
            if event.k == "job":
                if event.get("do") == "collect":
                    placed.pop(job, None)
                if event.number("together") > 0:
                    submissions[job] = event
                else:
                    submissions.pop(job, None)
            elif event.k == "preempt" and event.get("gang") == "requeue":
                placed.get(job, set()).difference_update(event.sequence("victims"))
            elif event.k == "node" and event.get("do") == "lost":
                for allocation, bind in bound.items():
                    if bind.text("node") == event.text("node"):
                        placed.get(bind.text("job"), set()).add(allocation)
            elif event.k == "place" and event.get("do") == "bind":
                bound[event.text("allocation")] = event
                placed.setdefault(job, set()).add(event.text("allocation"))
                if job in submissions:
                    touched[job] = event
    return verdict.finding("no gang was placed")


def booking_respected(trace: Trace) -> Finding:
    """Check that no job without an estimate is placed where it leaves too little CPU for a deadline's booking.

    It covers jobs of the same namespace and at most the same priority that cannot have been nominated earlier.
    """
    verdict = Verdict("booking-respected")
    for incarnation, events in applied_from_start(trace, "job", "place", "preempt", "node", "pool", "booking"):
        jobs: dict[str, Event] = {}
        bookings: dict[str, Event] = {}
        nominated: set[str] = set()
        ended_on: dict[str, str] = {}
        for event in events:
            if event.k in ("node", "pool"):  # a node's capacity may have changed
                bookings.clear()
                continue
            name = event.text("job")
            if event.k == "job":
                jobs[name] = event
                bookings.pop(name, None)
            elif event.k == "booking":
                bookings[name] = event
                verdict.checked += 1
            elif event.k == "preempt":
                nominated |= {name, *(str(victim).rpartition(".")[0] for victim in event.sequence("victims"))}
            elif event.get("do") == "release":
                ended_on[event.text("allocation")] = event.text("node")
            elif event.get("do") == "bind" and name in jobs:
                bookings.pop(name, None)
                if ended_on.get(event.text("allocation")) == event.text("node"):
                    continue  # it may have kept its place
                if name not in nominated and not any(map(jobs[name].has, ("estimate_ms", "available", "together"))):
                    for booking in _bookings_in_the_way(event, jobs, bookings):
                        verdict.violated(
                            f"{event.text('allocation')} has no estimate, but was placed on capacity of "
                            f"{event.text('node')} that is booked for {booking.text('job')} "
                            f"(as applied by {incarnation[0]})",
                            booking,
                            event,
                        )
    return verdict.finding("no capacity was booked")


def _bookings_in_the_way(bind: Event, jobs: Mapping[str, Event], bookings: Mapping[str, Event]) -> Iterable[Event]:
    name, requests = bind.text("job"), bind.get("requests")
    cpu = requests.get("cpu_millicores") if isinstance(requests, dict) else None
    for holder, booking in bookings.items():
        is_peer = holder in jobs and holder.partition("/")[0] == name.partition("/")[0]
        if is_peer and priority_of(jobs[holder]) >= priority_of(jobs[name]):
            for row in booking.sequence("nodes"):
                match row, cpu:
                    case [node, _, int(spare)], int(wanted) if node == bind.text("node") and wanted > spare:
                        yield booking


def priority_of(submission: Event) -> int:
    """Return the priority in a `job` event, which omits the default."""
    return submission.number("priority") if submission.has("priority") else 0


def rebalancing_limits(trace: Trace) -> Finding:
    """Check that the rebalancer keeps to its pool's strategies, batch size and cooldown, and to disruption budgets."""
    verdict = Verdict("rebalancing-limits")
    if not trace.kind("rebalance"):
        return verdict.finding("nothing was rebalanced")
    for _, events in applied_from_start(trace, *RunningAllocations.KINDS, "pool", "rebalance"):
        jobs, policies, rounds = RunningAllocations(), dict[str, Event](), dict[str, Event]()
        for event in events:
            jobs.apply(event)
            if event.k not in ("pool", "rebalance"):
                continue
            pool = event.text("pool")
            if event.k == "pool":
                policies[pool] = event
                if not event.sequence("rebalance"):  # removing a pool's settings also ends its cooldown
                    rounds.pop(pool, None)
            elif event.get("do") == "round":
                verdict.checked += 1
                _check_round(verdict, event, policies.get(pool), rounds.get(pool))
                rounds[pool] = event
            elif event.get("do") == "move":
                verdict.checked += 1
                _check_move_budget(verdict, event, jobs)
                rounds[pool] = event
    return verdict.finding("nothing was rebalanced")


def _check_round(verdict: Verdict, event: Event, policy: Event | None, before: Event | None) -> None:
    what = f"a round of {event.text('strategy')} in pool {event.text('pool')}"
    if policy is None or event.text("strategy") not in policy.sequence("rebalance"):
        verdict.violated(f"{what} began although the pool had not enabled it", event)
    elif event.number("moves") > policy.number("max_moves"):
        verdict.violated(f"{what} had {event.number('moves')} moves, which is above the limit", policy, event)
    elif before is not None:
        since_ms = abs(event.number("at_ms") - before.number("at_ms"))
        if since_ms < 1000 * policy.number("cooldown_s"):
            verdict.violated(f"{what} began {since_ms} ms after the last one, within the cooldown", before, event)


def _check_move_budget(verdict: Verdict, event: Event, jobs: RunningAllocations) -> None:
    """A move may be a restart. Only under `replace` is the new copy ready before the old one stops."""
    needed = jobs.needed.get(job := event.text("job"))
    left = len(jobs.running.get(job, ())) - 1
    if needed is not None and left < needed.number("needed") and event.text("on_disconnect") != "replace":
        text = (
            f"a move of {event.text('allocation')} would leave {left} running allocations of {needed.number('needed')}"
        )
        verdict.violated(text, needed, event)
