"""The sandboxer's state machine: attempt lifecycle, fencing and graceful stops. Does no I/O.

::

    PENDING ──journal durable──> SPAWNED ──exec──> RUNNING ──stop──> STOPPING
       │ stop / journal failed      │ failed           │ main exits      │ main exits,
       v                            v                  v                 v grace over: kill
    EXITED <────────────── cgroup empty ──────────── DRAINING <──────────┘
       ├─restart─> PENDING
       └─forget─> gone

1. A start needs an epoch above the allocation's *floor*. Starts and stops both raise the floor, so an attempt begins at
   most once, and never after its stop. A provisional epoch has a floor of its own, so it fences only itself.
   Old floors are merged into one that all allocations share, so that their number is bounded.
2. Nothing is spawned until its intent record is durable. Stops and fences never wait for the disk.
3. An exit is announced only when all of the attempt's processes are gone, because the scheduler then frees its
   capacity. The cgroup is removed only once the exit is durable, so a crash cannot lose the status.
4. An unknown exit status is reported as unknown, never guessed.
5. An ``on_disconnect: stop`` workload starts only under the lease it was requested for. It gets SIGTERM at the lease
   deadline and SIGKILL one grace period later, even if the agent is dead.
6. A workload that a migration paused is resumed only if it was not stopped, and only under the same lease rule.
7. A container of a pod starts only while the pod runs, and is stopped with it. The pod's exit is announced after the
   exits of all its containers. The pod is thus their fence, and a container that has exited may be started again.
8. A pod whose containers have finished reports their exit, also if it is lost before an agent has seen them finish.
9. After an exit that its `restart_on` lists, an attempt with one container *awaits a restart*. Only then may it be
   started again. A stop, the end of the lease that it needs and a reboot all make its exit final.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import Any, Final

import msgspec
from msgspec import structs

from agents.sandboxer import events, fence, stop_reasons
from agents.sandboxer.fence import Lease
from agents.sandboxer.messages import AttemptMeta, Health, Spec, WorkloadRecord
from agents.sandboxer.spec import ANY_ALLOCATION, STOP, Key, fence_scope, merge_old_fences
from cluster.runtime.exits import Eviction, Exit

SIGKILL: Final = 9

MS_NS: Final = 1_000_000
KILL_REPEAT_NS: Final = 1_000 * MS_NS
EXITED_MAX: Final = 4096
"""Maximum exited records kept if the agent never forgets them. The oldest are dropped first."""
OWN_EXITS: Final = ("exited", "signaled", "oom", stop_reasons.UNHEALTHY)
"""The exit reasons of a container that its pod's stop did not cause."""
_PATH_ERRORS: Final = ("no such file", "not found", "permission denied", "not a directory", "no space left")
RUN_STOPS: Final = (stop_reasons.UNHEALTHY, stop_reasons.KILLED)
"""The reasons for a stop that end only the current run, and not the attempt."""


class AttemptState(Enum):
    """Lifecycle state of an attempt. See the diagram in the module docstring."""

    PENDING = events.STARTING
    SPAWNED = "spawned"
    RUNNING = events.RUNNING
    STOPPING = events.STOPPING
    DRAINING = "draining"
    EXITED = events.EXITED


_PUBLIC_STATES: Final = {AttemptState.SPAWNED: events.STARTING, AttemptState.DRAINING: events.STOPPING}


@dataclass(slots=True)
class Attempt:
    """Mutable state of one attempt."""

    meta: AttemptMeta
    state: AttemptState
    spec: Spec | None = None
    intent_sequence: int = 0
    """Journal sequence of its intent record."""
    floor_before: int = 0
    pid: int = 0
    unix_ms: int = 0
    sequence: int = 0
    adopted: bool = False
    stop_reason: str = ""
    """The first reason for stopping it (STOPPED, LEASE, TIMEOUT, EVICTED, UNHEALTHY or KILLED), or ""."""
    eviction: Eviction | None = None
    node_fault: bool = False
    """Whether the node caused its `failure` to start."""
    killed: bool = False
    """Whether SIGKILL was sent."""
    kill_at_ns: int | None = None
    """When to send or repeat SIGKILL."""
    timeout_at_ns: int | None = None
    """When its active deadline expires. None if it has none, or if that was already handled."""
    status: events.ExitStatus | None = None
    failure: str = ""
    reason: str = ""
    oom_kills: int = 0
    exit_sequence: int = 0
    """Journal sequence of its exit record."""
    released: bool = False
    forgotten: bool = False
    """Whether to drop it as soon as its exit is durable."""
    health: Health | None = None
    waiters: list[events.Caller] = field(default_factory=list)
    may_restart: bool = True
    """False once its current run is known to be its last."""
    started_ns: int | None = None
    ran_ms: int = 0
    last_run: Attempt | None = None
    """While a restart is pending, the record that it replaced. It comes back if the start is rolled back."""

    @property
    def awaits_restart(self) -> bool:
        """Whether its container has exited, but the attempt goes on (rule 9)."""
        return self.state is AttemptState.EXITED and self.may_restart

    @property
    def migration(self) -> str:
        """The attempt's state in a live migration, or ""."""
        return self.health.migration if self.health else ""

    @property
    def fault_stop(self) -> bool:
        """See `Health.fault_stop`."""
        return self.health is not None and self.health.fault_stop


def client_record(attempt: Attempt) -> WorkloadRecord:
    """Return the record that clients see for an attempt. `Runtime.describe` fills in the paths and the address."""
    meta = attempt.meta
    return WorkloadRecord(
        allocation=meta.allocation,
        epoch=meta.epoch,
        attempt=meta.attempt,
        job=meta.job,
        on_disconnect=meta.on_disconnect,
        state=_PUBLIC_STATES.get(attempt.state, attempt.state.value),
        pid=attempt.pid,
        sequence=attempt.sequence,
        adopted=attempt.adopted,
        oom_kills=attempt.oom_kills,
        started_unix_ms=attempt.unix_ms,
        checks="" if attempt.state is AttemptState.EXITED else meta.checks,
        is_pod=meta.is_pod,
        restarts=meta.restarts,
        history=meta.history,
        awaits_restart=attempt.awaits_restart,
        ran_ms=attempt.ran_ms,
        stop_reason=attempt.stop_reason,
        health=attempt.health,
        exit=exit_of(attempt) if attempt.state is AttemptState.EXITED else None,
        cgroup="",
        output="",
    )


def exit_reason(attempt: Attempt) -> str:
    """Determine why an attempt ended, as an `ExitReason` value."""
    status = attempt.status
    if attempt.failure:
        return events.NODE_FAULT if attempt.node_fault else events.START_FAILED
    exited_unprompted = status is not None and status.known and not attempt.stop_reason
    if attempt.oom_kills and (exited_unprompted or (status is not None and status.signal == SIGKILL)):
        return "oom"  # even if the main process exited before the whole cgroup could be killed
    if attempt.stop_reason == stop_reasons.FINISHED:
        return stop_reasons.STOPPED  # reported only if the pod has no outcome
    if attempt.stop_reason:
        return attempt.stop_reason
    if attempt.fault_stop:
        return stop_reasons.KILLED
    if status is None or not status.known:
        return "lost"
    may_have_run = attempt.migration == events.SENDING and status.signal != SIGKILL
    if attempt.migration and status.code != 0 and not may_have_run:
        return "lost"  # the runtime could not save or restore it
    return "signaled" if status.signal is not None else "exited"


def is_restartable(attempt: Attempt) -> bool:
    """Return whether the exit of an attempt's run is one that its `restart_on` lists."""
    never_ran = bool(attempt.failure) and not attempt.meta.restarts
    if never_ran or attempt.migration or attempt.stop_reason not in ("", *RUN_STOPS):
        return False
    if attempt.reason == stop_reasons.KILLED:
        return stop_reasons.KILLED in attempt.meta.restart_on
    if attempt.reason in ("lost", events.NODE_FAULT):
        return events.INTERRUPTION in attempt.meta.restart_on
    succeeded = attempt.reason == "exited" and attempt.status is not None and attempt.status.code == 0
    return (events.SUCCESS if succeeded else events.FAILURE) in attempt.meta.restart_on


def exit_of(attempt: Attempt) -> Exit:
    """Describe an attempt's exit, with the reasons for it in `detail`."""
    if attempt.health is not None and attempt.health.outcome is not None and not attempt.awaits_restart:
        return attempt.health.outcome
    status = attempt.status or events.ExitStatus(None, None)
    failed = attempt.reason in (events.START_FAILED, events.NODE_FAULT)
    detail = attempt.failure or status.detail
    notes = []
    if attempt.reason == stop_reasons.TIMEOUT:
        notes.append(f"ran longer than its activeDeadlineSeconds of {attempt.meta.active_deadline_ms // 1000}")
    if attempt.reason == stop_reasons.EVICTED and not detail:
        notes.append(attempt.eviction.message if attempt.eviction else "it exceeded a storage limit")
    if attempt.reason == stop_reasons.UNHEALTHY and attempt.health is not None:
        notes.append(attempt.health.failure)
    if attempt.oom_kills and attempt.reason != "oom":
        notes.append(f"the OOM killer killed {attempt.oom_kills} of its processes")
    detail = "; ".join(filter(None, (detail, *(note for note in notes if note not in detail))))
    limit = attempt.eviction.limit if attempt.eviction else status.limit
    return Exit(
        code=None if failed else status.code,
        signal=None if failed else status.signal,
        reason=attempt.reason,
        status_known=status.known and not failed,
        detail=detail,
        limit=limit if limit and attempt.reason == stop_reasons.EVICTED else msgspec.UNSET,
    )


def meta_to_record(meta: AttemptMeta) -> dict[str, Any]:
    """Encode attempt metadata for the journal, without the fields that do not apply to this kind of attempt."""
    unused = [] if meta.checks else ["c"]
    if not meta.is_pod:
        unused += ["is_pod", "awaited", "retries"]
    if not meta.pod:
        unused += ["pod"]
    if not meta.restart_on:
        unused += ["restart_on", "address"]
    if not (meta.pod or meta.restart_on):
        unused += ["restarts", "history"]
    return {key: value for key, value in msgspec.to_builtins(meta).items() if key not in unused}


def stop_to_record(key: Key, reason: str, eviction: Eviction | None) -> dict[str, Any]:
    """Return the journal record of a stop, from which the next sandboxer can finish and explain it."""
    record = {"k": "stop", "a": key[0], "e": key[1], "r": reason}
    return record | {"eviction": msgspec.to_builtins(eviction)} if eviction else record


def health_to_record(key: Key, health: Health) -> dict[str, Any]:
    """Return the journal record of an attempt's health."""
    return {"k": "health", "a": key[0], "e": key[1], "s": msgspec.to_builtins(health)}


class SandboxCore:
    """State of all attempts on a node. `step` consumes one event and returns the effects to execute, in order."""

    def __init__(self, recovered: events.RecoveredState, now_ns: int) -> None:
        self._floors = dict(recovered.floors)
        self._attempts: dict[Key, Attempt] = {}
        self._released: dict[Key, Attempt] = {}
        """Exited attempts whose cgroups are released. Kept separately so that `step` does not scan them."""
        self._sequence = 0
        self._journal_sequence = 0
        self._durable_sequence = 0
        self._journal_error = ""
        self._shutdown_callers: list[events.Caller] | None = None
        self._finished = False
        self._lease = recovered.lease
        self._lease_expired = True
        """Whether the expiry of `_lease` has already been handled."""
        self._recovery_effects = [
            effect for survivor in recovered.attempts for effect in self._restore(survivor, now_ns)
        ]
        self._recovery_effects += self._arm_lease(now_ns)
        for attempt in list(self._attempts.values()):  # a container may have been restored after its pod
            self._recovery_effects += self._stop_containers(attempt, attempt.meta.grace_ms, now_ns)

    # -- views ------------------------------------------------------------------------------------

    @property
    def sequence(self) -> int:
        """Sequence number of the last announced change."""
        return self._sequence

    def recovery_effects(self) -> list[events.Effect]:
        """Return the effects of recovery. Execute them once, before the first event."""
        effects, self._recovery_effects = self._recovery_effects, []
        return effects

    def next_deadline_ns(self) -> int | None:
        """Return when the next `Tick` is due, or None."""
        deadlines = [a.kill_at_ns for a in self._attempts.values() if a.kill_at_ns is not None]
        deadlines += [a.timeout_at_ns for a in self._attempts.values() if a.timeout_at_ns is not None]
        if not self._lease_expired:
            deadlines.append(self._lease.deadline_ns)
        return min(deadlines, default=None)

    @property
    def lease(self) -> Lease:
        """The node's current lease."""
        return self._lease

    def records(self) -> list[WorkloadRecord]:
        """Return the client record of every attempt. The runtime adds the cgroup and output paths."""
        # A pending restart may be rolled back without an event, so a new client must see the run before it.
        return [client_record(attempt.last_run or attempt) for attempt in self._all()]

    def kept_address(self, key: Key) -> str:
        """Return the address of an attempt that is between two runs, or ""."""
        attempt = self._find(key)
        return attempt.meta.address if attempt is not None and attempt.may_restart else ""

    def live(self) -> list[Key]:
        """Return the attempts that have not exited."""
        return [key for key, a in self._attempts.items() if a.state is not AttemptState.EXITED]

    def running(self, key: Key) -> AttemptMeta | None:
        """Return an attempt's metadata if its main process is running, even if it was asked to stop."""
        attempt = self._attempts.get(key)
        return attempt.meta if attempt and attempt.state in (AttemptState.RUNNING, AttemptState.STOPPING) else None

    def migration_state(self, key: Key, now_ns: int) -> str | None:
        """Return an attempt's `Health.migration`, or None unless it runs, was not stopped and has its lease."""
        attempt = self._attempts.get(key)
        if attempt is None or attempt.state is not AttemptState.RUNNING or attempt.killed:
            return None
        has_lease = fence.may_run(self._lease, attempt.meta.on_disconnect, self._lease.registration, now_ns)
        return attempt.migration if has_lease else None

    def may_pause(self, key: Key, now_ns: int) -> bool:
        """Return whether an attempt may be frozen. Any stop ends a pause, except the graceful stop of another fault."""
        attempt = self._attempts.get(key)
        if attempt is not None and attempt.state is AttemptState.STOPPING:
            return attempt.stop_reason == stop_reasons.KILLED and not attempt.killed
        return self.migration_state(key, now_ns) is not None

    def floor(self, scope: str) -> int:
        """Return the highest fenced epoch of a `fence_scope`. Only higher epochs may start."""
        return self._floors.get(scope, 0)

    # -- stepping ---------------------------------------------------------------------------------

    def step(self, event: events.Event, now_ns: int) -> list[events.Effect]:
        """Apply one event and return its effects. `now_ns` must be monotonic."""
        match event:
            case events.StartRequested():
                effects = self._start(event, now_ns)
            case events.RenewRequested():
                effects = self._renew(event, now_ns)
            case events.StopRequested():
                effects = self._stop(event, now_ns)
            case events.HealthReported():
                effects = self._set_health(event)
            case events.MigrationChanged():
                effects = self._set_migration(event)
            case events.ForgetRequested():
                effects = self._forget(event)
            case events.ShutdownRequested():
                effects = self._begin_shutdown(event, now_ns)
            case events.Journaled():
                effects = self._journaled(event.sequence, now_ns)
            case events.JournalFailed():
                effects = self._journal_failed(event.reason)
            case events.JournalRecovered():
                self._journal_error = ""
                effects = []
            case events.Tick():
                effects = self._tick(now_ns)
            case _:
                effects = self._attempt_event(event, now_ns)
        self._floors = merge_old_fences(self._floors)
        return effects + self._finish_if_done()

    def _attempt_event(
        self,
        event: (
            events.Spawned
            | events.Executed
            | events.StartFailed
            | events.StartFenced
            | events.MainExited
            | events.OomKilled
            | events.CgroupEmpty
        ),
        now_ns: int,
    ) -> list[events.Effect]:
        attempt = self._attempts.get(event.key)
        if attempt is None or attempt.state is AttemptState.EXITED:
            return []
        match event:
            case events.Spawned():
                attempt.pid, attempt.unix_ms, attempt.started_ns = event.pid, event.unix_ms, now_ns
                attempt.timeout_at_ns = _timeout_at_ns(attempt.meta, now_ns)
                return []
            case events.Executed():
                return self._executed(attempt)
            case events.StartFailed():
                return self._start_failed(attempt, event, now_ns)
            case events.StartFenced():
                attempt.stop_reason = attempt.stop_reason or stop_reasons.LEASE
                return self._drain(attempt, now_ns)
            case events.MainExited():
                attempt.oom_kills = max(attempt.oom_kills, event.oom_kills)
                return self._main_exited(attempt, event.status, now_ns)
            case events.OomKilled():
                return self._oom(attempt, event.oom_kills, now_ns)
            case events.CgroupEmpty():
                return [] if self._containers(attempt) else self._finish_attempt(attempt)

    # -- starting ---------------------------------------------------------------------------------

    def _start(self, event: events.StartRequested, now_ns: int) -> list[events.Effect]:
        meta = event.spec.meta
        existing = self._find(meta.key)
        if existing is not None and meta.restarts <= existing.meta.restarts:
            return self._repeated_start(event, existing)
        rejection = self._check_start(event, now_ns)
        if rejection is not None:
            return [rejection]
        scope = fence_scope(*meta.key)
        attempt = Attempt(meta, AttemptState.PENDING, spec=event.spec, floor_before=self.floor(scope))
        attempt.waiters.append(event.caller)
        self._attempts[meta.key] = attempt
        self._floors[scope] = max(self.floor(scope), meta.epoch)
        effects: list[events.Effect] = []
        attempt.last_run = self._released.pop(meta.key, None)
        if attempt.last_run is not None:  # its output stays, and the new run appends to it
            effects.append(self._journal({"k": "forget", "a": meta.allocation, "e": meta.epoch}))
        effects.append(self._journal({"k": "intent", **meta_to_record(meta)}))
        if event.spec.incoming:
            attempt.health = Health(started=True, ready=False, migration=events.INCOMING)
            effects.append(self._journal(health_to_record(meta.key, attempt.health)))
        attempt.intent_sequence = self._journal_sequence
        return effects

    def _repeated_start(self, event: events.StartRequested, existing: Attempt) -> list[events.Effect]:
        if existing.meta.digest != event.spec.meta.digest:
            message = (
                f"{existing.meta.allocation} epoch {existing.meta.epoch} was already started with a different spec"
            )
            return [events.Reject(event.caller, events.SPEC_CHANGED, message, "a changed job needs a new epoch", False)]
        if existing.state in (AttemptState.PENDING, AttemptState.SPAWNED):
            existing.waiters.append(event.caller)
            return []
        return [events.Reply(event.caller, {"record": client_record(existing)})]

    def _check_start(self, event: events.StartRequested, now_ns: int) -> events.Reject | None:
        meta, caller = event.spec.meta, event.caller
        if self._shutdown_callers is not None:
            return events.Reject(caller, events.SHUTTING_DOWN, "the sandboxer is shutting down", "reconnect", True)
        floor = max(self.floor(fence_scope(name, meta.epoch)) for name in (meta.allocation, ANY_ALLOCATION))
        if meta.pod:
            pod = self._attempts.get(meta.pod_key)
            if pod is None or not pod.meta.is_pod or pod.state is not AttemptState.RUNNING:
                return events.Reject(caller, events.NOT_RUNNING, f"the pod {meta.pod} is not running", "", False)
        elif meta.restarts:
            last_run = self._find(meta.key)
            if last_run is None or not last_run.may_restart or meta.epoch < self.floor(fence_scope(*meta.key)):
                return events.Reject(caller, events.NOT_RUNNING, f"{meta.allocation} has ended", "", False)
        elif meta.epoch <= floor:
            message = f"epoch {meta.epoch} of {meta.allocation} is fenced by epoch {floor}"
            return events.Reject(caller, events.STALE_EPOCH, message, "fetch the current desired state", False)
        if meta.key in self._attempts:
            message = f"the last run of {meta.allocation} has not been cleaned up"
            return events.Reject(caller, events.EPOCH_BUSY, message, "start after its exit", True)
        if any(
            a.meta.allocation == meta.allocation and a.state is not AttemptState.EXITED for a in self._attempts.values()
        ):
            message = f"an older attempt of {meta.allocation} still runs"
            return events.Reject(caller, events.EPOCH_BUSY, message, "stop it, and start after its exit", True)
        if not fence.may_run(self._lease, meta.on_disconnect, event.registration, now_ns):
            message = f"{meta.allocation} needs a valid lease for registration {event.registration}"
            return events.Reject(caller, events.LEASE_REQUIRED, message, "retry once the lease is confirmed", True)
        if self._journal_error:
            message = f"the journal cannot be written: {self._journal_error}"
            return events.Reject(caller, events.JOURNAL_FAILED, message, "free or repair the node's disk", True)
        return None

    def _journaled(self, sequence: int, now_ns: int) -> list[events.Effect]:
        self._durable_sequence = max(self._durable_sequence, sequence)
        effects = self._check_lease_expiry(now_ns)
        for attempt in self._attempts.values():
            if attempt.state is AttemptState.PENDING and attempt.intent_sequence <= self._durable_sequence:
                assert attempt.spec is not None, "a pending attempt has its specification"
                attempt.state, attempt.last_run = AttemptState.SPAWNED, None
                effects.append(events.Spawn(attempt.spec))
        return effects + self._release_durable_exits()

    def _journal_failed(self, reason: str) -> list[events.Effect]:
        self._journal_error = reason
        effects: list[events.Effect] = []
        for key, attempt in list(self._attempts.items()):
            if attempt.state is not AttemptState.PENDING:
                continue
            del self._attempts[key]
            if attempt.last_run is not None:
                self._released[key] = attempt.last_run
            if self._floors.get(fence_scope(*key)) == attempt.meta.epoch:
                self._floors[fence_scope(*key)] = attempt.floor_before
            message = f"the journal cannot be written: {reason}"
            for caller in attempt.waiters:
                effects.append(events.Reject(caller, events.JOURNAL_FAILED, message, "free or repair the disk", True))
        return effects + self._release_durable_exits()

    def _executed(self, attempt: Attempt) -> list[events.Effect]:
        if attempt.state is not AttemptState.SPAWNED:
            return []
        attempt.state = AttemptState.STOPPING if attempt.stop_reason else AttemptState.RUNNING
        meta = attempt.meta
        started = self._journal({"k": "started", "a": meta.allocation, "e": meta.epoch, "p": attempt.pid})
        return [started, self._announce("started", attempt), *self._reply_to_waiters(attempt)]

    def _start_failed(self, attempt: Attempt, event: events.StartFailed, now_ns: int) -> list[events.Effect]:
        if not attempt.failure:
            attempt.failure, attempt.node_fault = _shown(attempt, event.reason), event.node_fault
        return self._drain(attempt, now_ns)

    def _reply_to_waiters(self, attempt: Attempt) -> list[events.Effect]:
        callers, attempt.waiters = attempt.waiters, []
        return [events.Reply(caller, {"record": client_record(attempt)}) for caller in callers]

    def _set_health(self, event: events.HealthReported) -> list[events.Effect]:
        attempt, reply = self._find(event.key), events.Reply(event.caller, {})
        if attempt is not None and attempt.awaits_restart and event.health.containers:
            attempt.health = event.health  # the stop that follows announces it
        if attempt is None or attempt.state is not AttemptState.RUNNING or attempt.health == event.health:
            return [reply]
        if attempt.migration or attempt.fault_stop:
            return [reply]
        attempt.health = event.health
        return [self._journal(health_to_record(event.key, event.health)), self._announce("health", attempt), reply]

    def _set_migration(self, event: events.MigrationChanged) -> list[events.Effect]:
        """Record a migration step. Only ready workloads are migrated, so one that runs again is ready."""
        attempt = self._attempts.get(event.key)
        if attempt is None or attempt.state is not AttemptState.RUNNING or attempt.migration == event.state:
            return []
        attempt.health = Health(True, event.state not in events.SUSPENDED, migration=event.state)
        return [self._journal(health_to_record(event.key, attempt.health)), self._announce("health", attempt)]

    # -- stopping ---------------------------------------------------------------------------------

    def _stop(self, event: events.StopRequested, now_ns: int) -> list[events.Effect]:
        effects = self._fence(event.allocation, event.epoch)
        scope = fence_scope(event.allocation, event.epoch)
        newest: Attempt | None = None
        for attempt in self._all():
            if fence_scope(*attempt.meta.key) == scope and attempt.meta.epoch <= event.epoch:
                grace_ms = attempt.meta.grace_ms if event.grace_ms is None else event.grace_ms
                attempt.eviction = attempt.eviction or event.eviction
                reason = stop_reasons.EVICTED if event.eviction else event.reason
                effects += self._order_stop(attempt, grace_ms, now_ns, reason)
                newest = attempt if newest is None or attempt.meta.epoch > newest.meta.epoch else newest
        effects.append(events.Reply(event.caller, {"record": None if newest is None else client_record(newest)}))
        return effects

    def _fence(self, allocation: str, epoch: int) -> list[events.Effect]:
        """Raise the floor, including the floor that is restored if a pending start is rolled back."""
        scope = fence_scope(allocation, epoch)
        raised = epoch > self.floor(scope)
        if raised:
            self._floors[scope] = epoch
        for attempt in self._attempts.values():
            pending = attempt.state is AttemptState.PENDING and fence_scope(*attempt.meta.key) == scope
            if pending and epoch > attempt.floor_before:
                attempt.floor_before, raised = epoch, True
        return [self._journal({"k": "fence", "a": allocation, "e": epoch})] if raised else []

    def _order_stop(
        self, attempt: Attempt, grace_ms: int, now_ns: int, reason: str = stop_reasons.STOPPED
    ) -> list[events.Effect]:
        ended = [] if reason in RUN_STOPS else self._forbid_restart(attempt)
        if attempt.state is AttemptState.EXITED:
            return ended
        if attempt.state is AttemptState.DRAINING:
            return self._stop_containers(attempt, grace_ms, now_ns)
        first, attempt.stop_reason = not attempt.stop_reason, attempt.stop_reason or reason
        if attempt.state is AttemptState.PENDING:
            return self._finish_attempt(attempt)
        effects: list[events.Effect] = []
        if first:
            effects.append(self._journal(stop_to_record(attempt.meta.key, reason, attempt.eviction)))
            if attempt.state is AttemptState.RUNNING:
                attempt.state = AttemptState.STOPPING
            effects.append(self._announce("stopping", attempt))
        grace_ms = 0 if attempt.migration in events.SUSPENDED else grace_ms
        deadline = now_ns + grace_ms * MS_NS
        if not attempt.killed:
            attempt.kill_at_ns = deadline if attempt.kill_at_ns is None else min(attempt.kill_at_ns, deadline)
            if grace_ms == 0:
                effects += self._kill(attempt, now_ns)
            elif first:
                effects.append(events.Terminate(attempt.meta.key, attempt.meta.stop_signal))
        return effects + self._stop_containers(attempt, grace_ms, now_ns)

    def _forbid_restart(self, attempt: Attempt) -> list[events.Effect]:
        """Make an attempt's current run its last. If that has already exited, this ends the attempt."""
        was_waiting, attempt.may_restart = attempt.awaits_restart, False
        return [self._journal_exit(attempt), self._announce("finished", attempt)] if was_waiting else []

    def _containers(self, pod: Attempt) -> list[Attempt]:
        """Return the containers of a pod that have not exited."""
        containers = (attempt for attempt in self._attempts.values() if attempt.meta.pod_key == pod.meta.key)
        return (
            [container for container in containers if container.state is not AttemptState.EXITED]
            if pod.meta.is_pod
            else []
        )

    def _stop_containers(self, pod: Attempt, grace_ms: int, now_ns: int) -> list[events.Effect]:
        """Stop the containers of a pod, unless the pod is running."""
        if pod.state is AttemptState.RUNNING:
            return []
        return [
            effect for container in self._containers(pod) for effect in self._order_stop(container, grace_ms, now_ns)
        ]

    def _kill(self, attempt: Attempt, now_ns: int) -> list[events.Effect]:
        attempt.killed = True
        attempt.kill_at_ns = now_ns + KILL_REPEAT_NS
        return [events.Kill(attempt.meta.key)]

    def _tick(self, now_ns: int) -> list[events.Effect]:
        effects = self._check_lease_expiry(now_ns)
        for attempt in self._attempts.values():
            if attempt.timeout_at_ns is not None and attempt.timeout_at_ns <= now_ns:
                effects += self._time_out(attempt, now_ns)
            if attempt.kill_at_ns is not None and attempt.kill_at_ns <= now_ns:
                effects += self._kill(attempt, now_ns)
        return effects

    def _time_out(self, attempt: Attempt, now_ns: int) -> list[events.Effect]:
        """Stop an attempt that exceeded its active deadline, unless it is already stopping."""
        attempt.timeout_at_ns = None
        if attempt.stop_reason or attempt.killed or attempt.state in (AttemptState.DRAINING, AttemptState.EXITED):
            return []
        trace_effect = events.TimedOut(client_record(attempt), attempt.meta.active_deadline_ms)
        return [trace_effect, *self._order_stop(attempt, attempt.meta.grace_ms, now_ns, stop_reasons.TIMEOUT)]

    # -- the lease --------------------------------------------------------------------------------

    def _renew(self, event: events.RenewRequested, now_ns: int) -> list[events.Effect]:
        """Apply a renewal. Expiry is handled first, so a late renewal cannot save workloads that were due to stop."""
        effects = self._check_lease_expiry(now_ns)
        renewed = self._lease.renewed(event.deadline_ns, event.registration)
        if renewed != self._lease:
            self._lease = renewed
            effects.append(events.SaveLease(renewed))
            self._lease_expired = self._lease_expired and not renewed.is_valid(now_ns)
        return [*effects, events.Reply(event.caller, {})]

    def _arm_lease(self, now_ns: int) -> list[events.Effect]:
        """Arm the recovered lease. If it is missing or expired, adopted ``stop`` workloads are stopped now."""
        self._lease_expired = False
        return self._check_lease_expiry(now_ns)

    def _check_lease_expiry(self, now_ns: int) -> list[events.Effect]:
        """If the lease just expired, stop every ``on_disconnect: stop`` attempt, including pending ones."""
        if self._lease_expired or self._lease.is_valid(now_ns):
            return []
        self._lease_expired = True
        effects: list[events.Effect] = []
        fenced = 0
        for attempt in self._all():
            if attempt.meta.on_disconnect != STOP:
                continue
            effects += self._forbid_restart(attempt)  # it may have been replaced by the time of the next lease
            if attempt.state not in (AttemptState.EXITED, AttemptState.DRAINING):
                fenced += 1
                effects += self._fence_by_lease(attempt, now_ns)
        if fenced or self._lease.deadline_ns:
            effects.insert(0, events.LeaseExpired(self._lease.deadline_ns, fenced))
        return effects

    def _fence_by_lease(self, attempt: Attempt, now_ns: int) -> list[events.Effect]:
        kill_ns = self._lease.deadline_ns + attempt.meta.grace_ms * MS_NS
        left_ms = max(0, kill_ns - now_ns) // MS_NS
        trace_effect = events.Fenced(client_record(attempt), self._lease.deadline_ns)
        return [trace_effect, *self._order_stop(attempt, left_ms, now_ns, stop_reasons.LEASE)]

    # -- ending -----------------------------------------------------------------------------------

    def _oom(self, attempt: Attempt, oom_kills: int, now_ns: int) -> list[events.Effect]:
        if oom_kills <= attempt.oom_kills:
            return []
        first, attempt.oom_kills = attempt.oom_kills == 0, oom_kills
        effects: list[events.Effect] = [self._announce("oom", attempt)] if first else []
        if attempt.state is AttemptState.DRAINING:
            return effects
        # The OOM killer chose one process. Kill the whole workload, as memory.oom.group does on cgroup v2.
        return effects + self._kill(attempt, now_ns)

    def _main_exited(self, attempt: Attempt, status: events.ExitStatus, now_ns: int) -> list[events.Effect]:
        if attempt.status is None:
            attempt.status = replace(status, detail=_shown(attempt, status.detail))
        return self._drain(attempt, now_ns)

    def _drain(self, attempt: Attempt, now_ns: int) -> list[events.Effect]:
        """Kill the remaining processes after the main process exited or failed to start."""
        if attempt.state is AttemptState.DRAINING:
            return []
        attempt.state = AttemptState.DRAINING
        if attempt.started_ns is not None:
            attempt.ran_ms = (now_ns - attempt.started_ns) // MS_NS
        attempt.kill_at_ns = now_ns + KILL_REPEAT_NS
        attempt.reason = exit_reason(attempt)
        return [events.Kill(attempt.meta.key), *self._stop_containers(attempt, attempt.meta.grace_ms, now_ns)]

    def _outcome(self, pod: AttemptMeta) -> Exit | None:
        """Return the exit that the agent would have stored for a pod whose containers have all finished, or None."""
        exits, restarts = [], 0
        for name in pod.awaited:
            container = self._find((name, pod.epoch))
            if container is None or container.reason not in OWN_EXITS:
                return None
            end = exit_of(container)
            short_name = name.rpartition("/")[2].lstrip(".")
            detail = ": ".join(filter(None, (f"container {short_name}", end.detail)))
            exits.append(structs.replace(end, detail=detail))
            restarts += container.meta.restarts
        failed = [end for end in exits if (end.reason, end.code) != ("exited", 0)]
        is_out_of_retries = 0 <= pod.retries < restarts + len(failed)
        if not exits or (failed and not is_out_of_retries):
            return None
        return (failed or exits)[0]

    def _finish_attempt(self, attempt: Attempt) -> list[events.Effect]:
        if (outcome := self._outcome(attempt.meta)) is not None:
            health = attempt.health or Health(started=True, ready=False)
            attempt.health = structs.replace(health, outcome=health.outcome or outcome)
        if attempt.state is not AttemptState.DRAINING:
            attempt.reason = exit_reason(attempt)
        attempt.state = AttemptState.EXITED
        attempt.kill_at_ns = None
        attempt.spec = attempt.last_run = None
        attempt.may_restart = attempt.may_restart and is_restartable(attempt)
        announced = self._announce("exited", attempt)
        exited = self._journal_exit(attempt)
        attempt.exit_sequence = exited.sequence
        effects = [exited, announced, *self._reply_to_waiters(attempt)]
        pod = self._attempts.get(attempt.meta.pod_key)
        if pod is not None and pod.state is AttemptState.DRAINING:
            effects.append(events.Kill(pod.meta.key))  # its `CgroupEmpty` was ignored, and this repeats it
        return effects + (self._release_durable_exits() if self._journal_error else [])

    def _journal_exit(self, attempt: Attempt) -> events.AppendJournal:
        waiting = {"awaits_restart": True} if attempt.awaits_restart else {}
        return self._journal(
            {
                "k": "exited",
                **meta_to_record(attempt.meta),
                "p": attempt.pid,
                "t": attempt.unix_ms,
                "o": attempt.oom_kills,
                "x": msgspec.to_builtins(exit_of(attempt)),
                "ran_ms": attempt.ran_ms,
                **waiting,
            }
        )

    def _release_durable_exits(self) -> list[events.Effect]:
        effects: list[events.Effect] = []
        for key, attempt in list(self._attempts.items()):
            due = attempt.exit_sequence <= self._durable_sequence or self._journal_error
            if attempt.state is AttemptState.EXITED and not attempt.released and due:
                attempt.released = True
                self._released[key] = self._attempts.pop(key)
                effects.append(events.Release(key))
                if attempt.forgotten:
                    effects += self._drop(attempt)
        return effects + self._trim()

    def _forget(self, event: events.ForgetRequested) -> list[events.Effect]:
        key = (event.allocation, event.epoch)
        attempt = self._find(key)
        if attempt is None:
            return [events.Reply(event.caller, {})]
        if attempt.state is not AttemptState.EXITED:
            message = f"{event.allocation} epoch {event.epoch} has not exited"
            return [events.Reject(event.caller, events.NOT_EXITED, message, "stop it first", False)]
        attempt.forgotten = True
        return [*(self._drop(attempt) if attempt.released else []), events.Reply(event.caller, {})]

    def _drop(self, attempt: Attempt) -> list[events.Effect]:
        meta = attempt.meta
        del self._released[meta.key]
        return [self._journal({"k": "forget", "a": meta.allocation, "e": meta.epoch}), events.Discard(meta.key)]

    def _trim(self) -> list[events.Effect]:
        surplus = list(self._released.values())[: max(0, len(self._released) - EXITED_MAX)]
        surplus = [exited for exited in surplus if exited.meta.pod_key not in self._attempts]  # or it would run again
        return [effect for attempt in surplus if not attempt.awaits_restart for effect in self._drop(attempt)]

    def _all(self) -> tuple[Attempt, ...]:
        return (*self._released.values(), *self._attempts.values())

    def _find(self, key: Key) -> Attempt | None:
        return self._attempts.get(key) or self._released.get(key)

    # -- shutting down ----------------------------------------------------------------------------

    def _begin_shutdown(self, event: events.ShutdownRequested, now_ns: int) -> list[events.Effect]:
        callers = [] if event.caller is None else [event.caller]
        if not event.stop_workloads:
            self._finished = True
            return [events.Finish(False, tuple(callers))]
        effects: list[events.Effect] = []
        self._shutdown_callers = [*(self._shutdown_callers or []), *callers]
        for attempt in self._all():
            effects += self._order_stop(attempt, attempt.meta.grace_ms, now_ns)
        return effects

    def _finish_if_done(self) -> list[events.Effect]:
        if self._shutdown_callers is None or self._finished or self.live():
            return []
        if not self._journal_error and self._journal_sequence > self._durable_sequence:
            return []
        self._finished = True
        return [events.Finish(True, tuple(self._shutdown_callers))]

    # -- helpers ----------------------------------------------------------------------------------

    def _restore(self, survivor: events.RecoveredAttempt, now_ns: int) -> list[events.Effect]:
        meta = survivor.meta
        attempt = Attempt(meta, AttemptState.RUNNING, pid=survivor.pid, unix_ms=survivor.unix_ms, adopted=True)
        attempt.oom_kills, attempt.health, attempt.eviction = survivor.oom_kills, survivor.health, survivor.eviction
        attempt.timeout_at_ns = _timeout_at_ns(meta, survivor.started_ns)
        attempt.started_ns, attempt.ran_ms = survivor.started_ns or None, survivor.ran_ms
        # The last sandboxer may have seen the lease expire without getting to journal the consequences.
        attempt.may_restart = survivor.may_restart and meta.on_disconnect != STOP
        self._attempts[meta.key] = attempt
        scope = fence_scope(*meta.key)
        self._floors[scope] = max(self.floor(scope), meta.epoch)
        if survivor.status is None:
            effects: list[events.Effect] = [self._announce("adopted", attempt)]
            if survivor.stop_reason:  # resume a stop that the previous sandboxer began
                effects += self._order_stop(attempt, meta.grace_ms, now_ns, survivor.stop_reason)
            return effects
        attempt.stop_reason = survivor.stop_reason
        attempt.status = survivor.status
        if survivor.reason in (events.START_FAILED, events.NODE_FAULT):
            attempt.node_fault = survivor.reason == events.NODE_FAULT
            attempt.failure = survivor.status.detail or "it was never started"
        if survivor.recorded:
            attempt.state, attempt.reason = AttemptState.EXITED, survivor.reason
            attempt.released = True
            self._released[meta.key] = self._attempts.pop(meta.key)
            self._sequence += 1
            attempt.sequence = self._sequence
            return [events.Release(meta.key)]
        return self._drain(attempt, now_ns)

    def _journal(self, record: Mapping[str, Any]) -> events.AppendJournal:
        self._journal_sequence += 1
        return events.AppendJournal(self._journal_sequence, record)

    def _announce(self, kind: str, attempt: Attempt) -> events.Announce:
        self._sequence += 1
        attempt.sequence = self._sequence
        return events.Announce(kind, self._sequence, client_record(attempt))


def _shown(attempt: Attempt, message: str) -> str:
    """Return a driver's message as every reader of the job may see it. Drivers quote paths in many ways."""
    if not message or attempt.spec is None or not attempt.spec.has_hidden_paths:
        return message
    cause = next((cause for cause in _PATH_ERRORS if cause in message.lower()), "it could not run")
    return f"{cause}; the details are hidden because its program's name or a subPathExpr uses a value from env"


def _timeout_at_ns(meta: AttemptMeta, started_ns: int) -> int | None:
    """Return when an attempt started at `started_ns` exceeds its active deadline, or None if it has none."""
    return started_ns + meta.active_deadline_ms * MS_NS if meta.active_deadline_ms else None
