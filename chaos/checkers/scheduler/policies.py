"""Checkers for job policies: disruption budgets, rollouts, gangs, cron concurrency and tolerations.

They replay the changes that each replica applied. A stop that has no event of its own, such as a scale-down, is noticed
only when the allocation exits. A violation can therefore be missed, but is never invented.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

from chaos.checkers.agent_processes import OUT_OF_SERVICE
from chaos.checkers.base import Finding, Rule, Verdict
from chaos.checkers.scheduler.placement import applied_from_start
from chaos.trace.attempts import ReplicaOrdinals, all_attempts
from chaos.trace.events import Event, Trace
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
        outdated: The (allocation, epoch) of the attempts that were placed with an earlier revision.
        maybe_stopped: Those of the attempts that a scale-down was removing one at a time. It may have been undone.
    """

    KINDS = ("job", "status", "place", "node", "preempt", "roll", "migrate", "keep")

    def __init__(self) -> None:
        self._destinations: dict[tuple[str, int], bool] = {}
        """Whether each attempt to which a migration has not been committed is ready."""
        self._reserved_on: dict[str, str] = {}
        """The destination node of each allocation's migration, until that is committed or another attempt is placed."""
        self.needed: dict[str, Event] = {}
        self.running: dict[str, dict[str, tuple[int, str]]] = {}
        self.probed: dict[str, int] = {}
        self.outdated: set[tuple[str, int]] = set()
        self.maybe_stopped: set[tuple[str, int]] = set()
        self._placed: dict[str, int] = {}
        """The newest epoch of each allocation."""
        self._stopped: dict[str, int] = {}
        """The last epoch of each allocation that was stopped or exited. Its "running" report may arrive later."""
        self._adopted: dict[tuple[str, int], int] = {}
        self._replicas: dict[str, ReplicaOrdinals] = {}
        self._surge: dict[str, int] = {}

    def apply(self, event: Event) -> list[str]:
        """Apply a change and return the running allocations that it preempted or moved.

        Only these voluntary disruptions must respect a disruption budget. An exit, a lost node, a taint or an update
        also takes allocations out of `running`, but they are not returned.
        """
        if event.k == "place" and event.has("earlier_version"):
            epoch = event.number("index") if is_provisional(event.number("epoch")) else event.number("epoch")
            self.outdated.add((event.text("allocation"), epoch))
        match event.k:
            case "job":
                self._submitted(event)
            case "status":
                self._reported(event)
            case "place" if is_destination(event):
                self._destinations[event.text("allocation"), event.number("epoch")] = False
                self._reserved_on[event.text("allocation")] = event.text("node")
            case "keep":
                self._kept(event)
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
                self._node_lost(event.text("node"))
            case "node":
                self._stop([str(name) for name in event.sequence("evicted")])  # taint evictions ignore budgets
            case "preempt":
                # Preempting the destination of a migration leaves its source running.
                victims, node = map(str, event.sequence("victims")), event.text("node")
                return self._stop([name for name in victims if self._reserved_on.get(name) != node])
            case "roll":
                return self._rolled(event)
        return []

    def _reported(self, event: Event) -> None:
        """Apply a node's status reports, which may be about attempts that were stopped or replaced in the meantime."""
        for allocation, reported_epoch, _, state in event.rows("reports", str, int, int, str):
            job, epoch = _job(allocation), self._position(allocation, reported_epoch)
            is_replaced = epoch < self._placed.get(allocation, 0)
            is_stopped = epoch <= self._stopped.get(allocation, 0)
            if (allocation, reported_epoch) in self._destinations:
                # A destination counts as running only once its migration is committed.
                self._destinations[allocation, reported_epoch] = state == "running"
            elif state == "unready":
                self.probed[allocation] = epoch
                running_epoch, _node = self.running.get(job, {}).get(allocation, (None, ""))
                if running_epoch == epoch:
                    del self.running[job][allocation]
            elif state == "running" and not is_stopped and not is_replaced:
                self.running.setdefault(job, {})[allocation] = epoch, event.text("node")

    def _kept(self, event: Event) -> None:
        """Let a kept copy count again, or no longer. Like aborted destinations, its replacements never count."""
        allocation = event.text("allocation")
        self._stop([allocation])
        if event.get("do") == "kept":
            self._placed[allocation], self._stopped[allocation] = event.number("epoch"), 0
            for epoch in event.sequence("stopped"):
                if isinstance(epoch, int):
                    self._destinations[allocation, epoch] = False

    def _node_lost(self, lost_node: str) -> None:
        """Remove a node's allocations. They are not marked as stopped, because the node may return and report them."""
        for job_allocations in self.running.values():
            on_node = [name for name, (_, node) in job_allocations.items() if node == lost_node]
            for allocation in on_node:
                del job_allocations[allocation]

    def _rolled(self, event: Event) -> list[str]:
        """Apply a rollout step. Return the running allocations that it moves, as opposed to updates."""
        job, moved = event.text("job"), event.sequence("moved")
        if event.get("phase") not in (PROMOTED, "stable"):  # these two events do not carry the surge
            self._surge[job] = max(0, event.number("surge"))
        updated = [ordinal for ordinal in event.sequence("replaced") if ordinal not in moved]
        self._stop([f"{job}.{ordinal}" for ordinal in updated])
        return self._stop([f"{job}.{ordinal}" for ordinal in moved])

    def _migrated(self, event: Event) -> list[str]:
        """Apply a migration's phase. It is a disruption only if it stops the source before the commit."""
        allocation, epoch = event.text("allocation"), event.number("id")
        if event.get("do") in COMMITTED_PHASES and (allocation, epoch) in self._destinations:
            self._stop([allocation])
            self._placed[allocation] = epoch
            self._reserved_on.pop(allocation, None)
            if self._destinations.pop((allocation, epoch)):
                self.running.setdefault(_job(allocation), {})[allocation] = epoch, event.text("destination")
        return self._stop([allocation]) if event.get("do") == "stopping" else []

    def _position(self, allocation: str, epoch: int) -> int:
        """Return the log index at which an attempt was placed or adopted, or 0 if it has not been adopted."""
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
        if event.get("do") == "stop":  # the job may be submitted again before its attempts have exited
            self._stop([f"{job}.{ordinal}" for ordinal in ReplicaOrdinals.of(event).listed(self._surge.get(job, 0))])
        if event.has("replicas"):
            self._scaled(job, ReplicaOrdinals.of(event), is_ordered="ordered" in event.mapping("rules"))

    def _scaled(self, job: str, replicas: ReplicaOrdinals, *, is_ordered: bool) -> None:
        """Stop the allocations that a scale-down removes. A later surge may use their ordinals again."""
        before, surge = self._replicas.get(job, ReplicaOrdinals()), self._surge.get(job, 0)
        self._replicas[job] = replicas
        if replicas == before:
            return
        removed = [f"{job}.{ordinal}" for ordinal in before.listed(surge) if not replicas.includes(ordinal, surge)]
        if is_ordered:
            self.maybe_stopped.update((name, self._placed.get(name, 0)) for name in removed)
        else:
            self._stop(removed)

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


def _has_rollout_fields(limits: Mapping[str, Any]) -> bool:
    return all(isinstance(limits.get(field), int) for field in ROLLOUT_FIELDS)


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
                if _has_rollout_fields(event.mapping("rolls")):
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
    """Check that no job is rolled back to an unfinished rollout that is newer than its last stable version."""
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
        self._ordinals = ReplicaOrdinals.of(submitted, self._settings["replicas"])
        self._replaced: dict[str, None] = {}
        self._promoted = False

    def step(
        self, event: Event, allocations: RunningAllocations, began: StartTimes, now_s: float, skew_s: float
    ) -> str:
        """Check one rollout step against the canary count and `maxUnavailable`. Return the violation, or "".

        Args:
            event: The `roll` event of the step.
            allocations: The running allocations before the step.
            began: When each attempt started. The readiness of a new attempt that is not listed is uncertain.
            now_s: When the step was taken.
            skew_s: How far the clocks behind `began` and `now_s` may differ.
        """
        self._promoted = self._promoted or event.get("phase") == PROMOTED
        job, replaced, moved = event.text("job"), event.sequence("replaced"), event.sequence("moved")
        canary, replicas = self._settings["canary"], self._settings["replicas"]

        # Neither a move to another node nor a surge allocation is a canary.
        updated = [
            f"{job}.{ordinal}" for ordinal in replaced if ordinal not in moved and self._ordinals.includes(ordinal)
        ]
        self._replaced |= dict.fromkeys(updated)
        if canary and not self._promoted and len(self._replaced) > canary:
            return f"{len(self._replaced)} of {job} were replaced for {canary} canaries before promotion"

        # A drain stops allocations that are tied to their node together, limited only by the disruption budget.
        tied = moved if event.get("tied") else ()
        stopped = [f"{job}.{ordinal}" for ordinal in replaced if ordinal not in tied]

        # Readiness depends on clocks, so any doubt favours the scheduler. An allocation that stays counts as ready if
        # it may have been, and one that is stopped only if it certainly was.
        ready_left, stops_ready_allocation = 0, False
        for name, (epoch, _) in allocations.running.get(job, {}).items():
            is_old = epoch < self.revision_index or (name, epoch) in allocations.outdated
            if name not in stopped:
                ready_left += self._is_ready(name, epoch, now_s, began, margin_s=-skew_s, is_old=is_old)
            elif self._is_ready(name, epoch, now_s, began, margin_s=skew_s, is_old=is_old):
                # The trace does not show exactly when a new allocation passed its probes and its `ready_ms` began.
                is_new_and_probed = not is_old and allocations.probed.get(name) == epoch
                is_doubtful = self._settings["ready_ms"] and is_new_and_probed
                if not is_doubtful and (name, epoch) not in allocations.maybe_stopped:
                    stops_ready_allocation = True

        # Stopping only unready allocations costs no availability, so it is allowed even below the minimum.
        if stops_ready_allocation and ready_left < replicas - self._settings["unavailable_max"]:
            return f"{job} was left with {ready_left} ready allocations of {replicas} at index {event.number('index')}"
        return ""

    def _is_ready(
        self, name: str, epoch: int, now_s: float, began: StartTimes, *, margin_s: float, is_old: bool
    ) -> bool:
        """Return whether the allocation is ready: always for an old revision, else after `ready_ms` + `margin_s`."""
        if not self._ordinals.includes(int(name.rpartition(".")[2]), self._settings["surge_max"]):
            return False
        if is_old or not self._settings["ready_ms"]:
            return True
        since_s = began.get((name, epoch))
        if since_s is None:
            return margin_s < 0  # possibly ready, but not certainly
        return bool(now_s - since_s >= self._settings["ready_ms"] / 1000 + margin_s)


def surge_limits(trace: Trace) -> Finding:
    """Check that a job with `maxSurge` has at most that many additional allocations, and that drains wait for them.

    Allocations that a scale-down left over do not count. Drains are checked only if `minReadySeconds` is 0, and not
    for allocations that are tied to their node.
    """
    verdict = Verdict("surge-limits")
    for incarnation, events in applied_from_start(trace, *RunningAllocations.KINDS):
        allocations = RunningAllocations()
        submitted: dict[str, Event] = {}  # by job, its latest submission if that allows a surge
        live: dict[str, dict[str, int]] = {}  # by job and allocation, the epoch of the live attempt
        for event in events:
            moved = allocations.apply(event)
            if event.k not in ("job", "place", "roll"):
                continue
            job = event.text("job")
            if event.k == "job":
                submitted.pop(job, None)
                if _has_rollout_fields(event.mapping("surge")):
                    submitted[job] = event
            elif event.k in ("place", "keep"):
                _track_live_epochs(live.setdefault(job, {}), event)

            is_bind = event.k == "place" and event.get("do") == "bind"
            # No surge allocation on another node can stand in for an allocation that is tied to its node.
            is_drain_step = event.k == "roll" and bool(moved) and not event.get("tied")
            if job not in submitted or not (is_bind or is_drain_step):
                continue
            verdict.checked += 1
            submission, seen = submitted[job], f"(as applied by {incarnation[0]})"
            limits = submission.mapping("surge")
            ordinals = ReplicaOrdinals.of(submission, limits["replicas"]).listed(limits["surge_max"])
            allowed = [f"{job}.{ordinal}" for ordinal in ordinals]
            # Any other ordinal from before the submission was removed by a scale-down, and has just not exited yet.
            count = sum(
                log_position(trace, name, epoch) > submission.number("index") or name in allowed
                for name, epoch in live.get(job, {}).items()
            )
            ready = len(allocations.running.get(job, ()))
            ready_min = limits["replicas"] - limits["unavailable_max"]
            # With `ready_ms`, readiness depends on clocks, and the moved allocations may not have been ready yet.
            moved_ready_allocations = is_drain_step and not limits["ready_ms"]
            if count > len(allowed):
                verdict.violated(f"{job} has {count} allocations of at most {len(allowed)} {seen}", submission, event)
            elif moved_ready_allocations and ready < ready_min:
                verdict.violated(f"a drain left {job} with {ready} ready allocations {seen}", submission, event)
    return verdict.finding("no job has maxSurge")


def _track_live_epochs(epochs: dict[str, int], event: Event) -> None:
    """Apply a `place` event to the live epoch of each allocation. A migration's destination adds no allocation."""
    allocation, epoch = event.text("allocation"), event.number("epoch")
    if event.get("do") == "release" and epochs.get(allocation) == epoch:
        del epochs[allocation]
    elif event.k == "keep" or (event.get("do") == "bind" and not is_destination(event)):
        epochs[allocation] = epoch


def concurrency_policy(trace: Trace) -> Finding:
    """Check that a cron job's scheduled times increase, unless its schedule is rewound.

    With `Forbid`, a run must not start while an attempt of an earlier run is live.
    Attempts on lost nodes do not count, except `on_disconnect: keep` ones whose node is not marked out of service.
    Only `Allow` starts overlapping runs.
    """
    verdict = Verdict("concurrency-policy")
    kept = {(attempt.allocation, attempt.epoch) for attempt in all_attempts(trace) if attempt.keeps}
    for incarnation, events in applied_from_start(trace, "job", "place", "roll", "node"):
        lost = _LostNodes(kept)
        jobs: defaultdict[str, _CronJob] = defaultdict(_CronJob)
        for event in events:
            if event.k == "node":
                lost.update(event)
            elif event.k == "roll" and event.get("phase") in ("run", "run-overlaps"):
                jobs[event.text("job")].check_run(verdict, event, lost, replica=incarnation[0])
            else:
                jobs[event.text("job")].replay(event)
    return verdict.finding("no cron job ran")


class _CronJob:
    """The state of `concurrency_policy` for one job."""

    def __init__(self) -> None:
        self._policy: object = None
        self._last_run: Event | None = None
        """The run whose scheduled time the next one must exceed."""
        self._live: dict[tuple[str, int], Event] = {}
        """The `bind` event of each live attempt, by (allocation, attempt number)."""

    def replay(self, event: Event) -> None:
        """Process a change of the job, other than the start of a run."""
        match event.k:
            case "place" if event.get("do") == "bind":
                self._live[event.text("allocation"), event.number("attempt")] = event
            case "place" if event.get("do") == "release":
                self._live.pop((event.text("allocation"), event.number("attempt")), None)
            case "job" if event.get("do") == "submit":
                self._policy = event.get("overlap")
            case "job" if event.get("do") == "collect":
                self._last_run = None  # a later job with this name has a schedule of its own
            case "roll" if event.get("phase") == "schedule-rewound":
                self._last_run = None  # the clock was set back, so earlier times become due again

    def check_run(self, verdict: Verdict, event: Event, lost: _LostNodes, *, replica: str) -> None:
        """Check and record the start of a run."""
        verdict.checked += 1
        job, seen = event.text("job"), f"at index {event.number('index')} (as applied by {replica})"
        if self._last_run is not None and self._last_run.number("due_ms") >= event.number("due_ms"):
            verdict.violated(f"{job} ran twice for one scheduled time {seen}", self._last_run, event)
        if event.get("phase") == "run-overlaps" and self._policy != "Allow":
            verdict.violated(f"{job} started an overlapping run {seen} without the policy Allow", event)
        blocking = [bind for bind in self._live.values() if lost.blocks(bind)]
        if self._policy == "Forbid" and blocking:
            verdict.violated(f"{job} started a run {seen} while one was active", event, *blocking)
        self._last_run = event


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
        """Return whether a live attempt must prevent the next run.

        The scheduler gives up the attempts of a lost node. Only a `keep` attempt is presumed to run on, until an
        operator declares that its machine is off.
        """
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
    node was lost in the meantime. A rollout is not judged, because it places the members of each revision separately.
    """
    verdict = Verdict("gang-atomicity")
    for incarnation, events in applied_from_start(trace, "job", "place", "preempt", "node", "roll"):
        rolling: set[str] = set()
        submissions: dict[str, Event] = {}  # by job, its latest submission if that makes it a gang
        placed: dict[str, set[str]] = {}  # by job, the members that need not be part of its next plan
        bound: dict[str, Event] = {}  # by allocation, its latest placement
        touched: dict[str, Event] = {}  # by gang, its last placement at the current index
        for event in events:
            # A plan is one log entry with an event per placement. Only a later index proves that all were traced.
            is_plan_complete = touched and event.number("index") > next(iter(touched.values())).number("index")
            if is_plan_complete:
                for job, last_bind in touched.items():
                    _check_gang(verdict, submissions[job], last_bind, placed=len(placed[job]), replica=incarnation[0])
                touched.clear()
            job = "" if event.k == "node" else event.text("job")
            if event.k == "roll" and event.get("phase") == "done":
                rolling.discard(job)
            elif event.k == "job":
                rolling.discard(job)
                if event.has("rolls"):
                    rolling.add(job)
                if event.get("do") == "collect":
                    placed.pop(job, None)
                if event.number("together") > 0:
                    submissions[job] = event
                else:
                    submissions.pop(job, None)
                if job not in placed or job not in submissions:
                    touched.pop(job, None)  # the entry that placed the gang has also ended it
            elif event.k == "preempt" and event.get("gang") == "requeue":
                placed.get(job, set()).difference_update(event.sequence("victims"))
            elif event.k == "node" and event.get("do") == "lost":
                # A member on a lost node cannot report its exit, so the others may return without it.
                for allocation, bind in bound.items():
                    if bind.text("node") == event.text("node"):
                        placed.get(bind.text("job"), set()).add(allocation)
            elif event.k == "place" and event.get("do") == "bind":
                bound[event.text("allocation")] = event
                placed.setdefault(job, set()).add(event.text("allocation"))
                if job in submissions and job not in rolling:
                    touched[job] = event
    return verdict.finding("no gang was placed")


def _check_gang(verdict: Verdict, submission: Event, last_bind: Event, *, placed: int, replica: str) -> None:
    verdict.checked += 1
    job, size, index = submission.text("job"), submission.number("together"), last_bind.number("index")
    if placed < size:
        text = f"{placed} of {size} of the gang {job} were placed at index {index} (as applied by {replica})"
        verdict.violated(text, submission, last_bind)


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
    """Yield the bookings that a placement must respect, and that leave less CPU on its node than it requests."""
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
    """Check that a job's disruption budget has room for one move.

    A move may be a restart. Only with `on_disconnect: replace` is the new copy ready before the old one stops.
    """
    needed = jobs.needed.get(job := event.text("job"))
    left = len(jobs.running.get(job, ())) - 1
    if needed is not None and left < needed.number("needed") and event.text("on_disconnect") != "replace":
        text = (
            f"a move of {event.text('allocation')} would leave {left} running allocations of {needed.number('needed')}"
        )
        verdict.violated(text, needed, event)
