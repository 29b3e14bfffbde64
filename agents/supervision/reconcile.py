"""Compare the cluster's desired set with the node's workloads, and decide what to start, stop and report.

This is a pure state machine: methods take an input and return an ordered tuple of actions. Its rules:

1. A `Desired` older than the highest (generation, index) seen is ignored.
2. Absence from the set never stops a workload. Only a `StopOrder` for that exact (allocation, epoch) does.
3. An epoch begins at most once, however often or late its assignment is repeated. Between two runs of its container,
   an attempt counts as running.
4. An allocation runs one attempt at a time. A newer epoch waits for the older one to exit.
5. A running attempt that is in no set is reported as unknown, and left alone until the cluster responds.
6. Attempts that the cluster lists as `unsure`, after it lost this node, are reported again. A newer generation (a
   restored cluster) gets every report again, because it may have lost committed ones.
7. A provisional attempt, which `agents.connection.provisional` admits, is *undecided* until a set lists it. It is not
   unknown meanwhile. Its epoch is not ordered with any other.
8. The exit of a provisional attempt is reported again for every set that lists the attempt.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping

from msgspec import Struct, structs

from scheduler.model.agent_protocol import Assignment, Desired, Key, StopOrder
from scheduler.model.commands import AllocationStatus
from scheduler.model.provisional import is_provisional
from scheduler.model.shares import namespace_of
from scheduler.model.types import Exit, ExitReason

STARTING = "starting"
RUNNING = "running"
EXITED = "exited"

EXITED_RETAINED_MAX = 256
"""Default number of exited attempts whose logs are retained after their exit is committed."""
CRASHED_RETAINED_MAX = 2
"""How many of them one allocation's crash loop may take. Each keeps its logs and its working directory."""

NOT_FOUND = "the sandboxer no longer finds it"
NEVER_STARTED = "never started"


class StartWorkload(Struct, frozen=True):
    """Start an assignment. `generation` and `registration` come from the desired set that contained it."""

    assignment: Assignment
    generation: int = 0
    registration: int = 0


class StopWorkload(Struct, frozen=True):
    """Stop an attempt, or fence its epoch if it never started."""

    allocation: str
    epoch: int


class ForgetWorkload(Struct, frozen=True):
    """Delete the sandboxer's record and output of an attempt whose exit is committed."""

    allocation: str
    epoch: int


class Report(Struct, frozen=True):
    """Send a status report to the cluster."""

    status: AllocationStatus


Action = StartWorkload | StopWorkload | ForgetWorkload | Report


def stops_of(desired: Desired, live: tuple[Key, ...]) -> dict[Key, StopOrder]:
    """Return the set's explicit stop orders. `live` is deliberately ignored (rule 2)."""
    return {(order.allocation, order.epoch): order for order in desired.stops}


def _is_crash(status: AllocationStatus) -> bool:
    """Return whether an attempt has ended in a way that its successors may repeat without end."""
    reasons = (ExitReason.START_FAILED, ExitReason.NODE_FAULT, ExitReason.EVICTED)
    is_handed_back = any(container.is_handed_back for container in status.containers)
    return is_handed_back or (status.exit is not None and status.exit.reason in reasons)


def _keep_known_exit(status: AllocationStatus, before: AllocationStatus | None) -> AllocationStatus:
    """Keep an exit status that an earlier sandboxer reported but did not get to journal."""
    seen = before.exit if before is not None and before.state == EXITED else None
    unknown = status.exit is not None and not status.exit.status_known
    return structs.replace(status, exit=seen) if unknown and seen is not None and seen.status_known else status


class Reconciler:
    """Level-triggered reconciliation of one node's allocations.

    A record's state is starting, running or exited. Running and exited are each reported once, and so is every change
    of health before a stop order.

    Invariants:
    - `_seen` never decreases.
    - A key in `_fenced` or `_exit_committed` is never started.
    - `_records` holds the record with the highest sequence for each attempt.
    - `_sequence` is at least every sequence the sandboxer issued, so reports made up here never look stale.
    """

    def __init__(self, retained_max: int = EXITED_RETAINED_MAX) -> None:
        self._retained_max = retained_max
        self._seen: tuple[int, int] = (-1, -1)
        """The highest (generation, index) of any desired set so far."""
        self._partial = False
        """Whether more pages of the current set are to come."""
        self._assignments: dict[Key, Assignment] = {}
        self._stops: dict[Key, StopOrder] = {}
        self._records: dict[Key, AllocationStatus] = {}
        self._starting: dict[Key, None] = {}
        """The attempts whose start was issued, but which have no record yet."""
        self._initializing: dict[Key, bool] = {}
        """Adopted attempts that got only as far as their init containers, and whether an init container was running."""
        self._fenced: dict[Key, None] = {}
        """The attempts whose stop was issued."""
        self._exit_committed: dict[Key, int] = {}
        """The log index at which each exit was committed. An older set may still assign the attempt."""
        self._retained: dict[Key, AllocationStatus] = {}
        """The attempts whose exit is committed and whose logs are still kept, oldest first."""
        self._retained_by_namespace: Counter[str] = Counter()
        self._newest: dict[str, int] = {}
        """The highest epoch of each allocation that has had a record, apart from provisional epochs."""
        self._sequence = 0
        self._registration = 0
        self._undecided: dict[Key, Assignment | None] = {}
        """The assignment is None after an agent restart, until the attempt's origin repeats it."""
        self._local_stops: dict[Key, None] = {}
        """Stops without a committed order: evictions, and stops from a provisional session."""
        self._unlisted: dict[Key, Assignment] = {}
        """The assignments of live attempts that the set does not assign."""
        self.must_wait: Callable[[Assignment], bool] = lambda _: False
        """Whether provisional work holds something that a committed assignment needs."""

    @property
    def generation(self) -> int:
        """The highest `Desired.generation` seen, -1 before the first."""
        return self._seen[0]

    @property
    def known_index(self) -> int:
        """The highest `Desired.index` seen, 0 before the first."""
        return max(self._seen[1], 0)

    def start_order(self, assignment: Assignment) -> StartWorkload:
        """Return the order to start an assignment, or one of its containers, under the current set."""
        return StartWorkload(assignment, self._seen[0], self._registration)

    def live(self) -> tuple[Key, ...]:
        """Return the attempts that are starting or running, sorted."""
        records = [key for key, record in self._records.items() if record.state != EXITED]
        return tuple(sorted([*records, *self._starting, *self._initializing]))

    def live_epochs(self, allocation: str) -> tuple[int, ...]:
        """Return the epochs of `allocation` that are live, or assigned and not yet started."""
        return tuple(epoch for name, epoch in self._live_or_waiting() if name == allocation)

    def live_jobs(self) -> dict[str, None]:
        """Return the IDs of the jobs with an attempt that is live, or assigned and not yet started."""
        return {allocation.rpartition(".")[0]: None for allocation, _ in self._live_or_waiting()}

    def _live_or_waiting(self) -> tuple[Key, ...]:
        assigned = (*self._assignments, *self._undecided)
        waiting = [key for key in assigned if key not in self._records and key not in self._exit_committed]
        return (*self.live(), *waiting)

    def running(self) -> list[Assignment]:
        """Return the assignments of the live attempts that have no stop order."""
        assignments = (self.assignment(key) for key in self.live() if key not in self._stops)
        return [assignment for assignment in assignments if assignment]

    def assigned(self) -> Mapping[Key, Assignment]:
        """Return the assignments of the committed set."""
        return self._assignments

    def waiting(self) -> list[Assignment]:
        """Return the assignments that have yet to start."""
        return [assignment for key, assignment in self._wanted().items() if self._may_start(key)]

    def assignment(self, key: Key) -> Assignment | None:
        """Return the assignment of a live or waiting attempt, if it is known."""
        return self._assignments.get(key) or self._undecided.get(key) or self._unlisted.get(key)

    def record(self, key: Key) -> AllocationStatus | None:
        """Return an attempt's latest record, even if its exit is committed."""
        return self._records.get(key) or self._retained.get(key)

    def reports(self) -> list[AllocationStatus]:
        """Return the latest record of every attempt that runs or has exited, in sequence order."""
        records = sorted({**self._retained, **self._records}.values(), key=lambda record: record.sequence)
        return [record for record in records if record.state != STARTING]

    def is_assigned(self, key: Key) -> bool:
        """Return whether the committed set assigns an attempt."""
        return key in self._assignments

    def is_undecided(self, key: Key) -> bool:
        """Return whether an attempt is provisional and no committed set has listed it (rule 7)."""
        return key in self._undecided

    def is_stopping(self, key: Key) -> bool:
        """Return whether an attempt was told to stop."""
        return key in self._stops or key in self._local_stops or key in self._fenced

    def may_restart(self, key: Key) -> bool:
        """Return whether an attempt has begun, has not ended and was not told to stop."""
        record = self._records.get(key)
        return record is not None and record.state != EXITED and not self.is_stopping(key)

    def hold(self, key: Key, assignment: Assignment | None = None) -> None:
        """Add an undecided attempt. With an assignment, the next `plan` starts it unless it has started before."""
        self._undecided[key] = assignment
        if assignment is not None:
            self._initializing.pop(key, None)

    def describe(self, assignment: Assignment) -> None:
        """Remember the assignment of a live attempt. This never starts it."""
        self._unlisted[assignment.allocation, assignment.epoch] = assignment

    def stop(self, key: Key) -> None:
        """Make the next `plan` stop an attempt, whatever the committed set says."""
        self._local_stops[key] = None

    def drop(self, key: Key) -> Action:
        """Forget an undecided attempt that has exited."""
        for table in (self._undecided, self._records, self._fenced):
            table.pop(key, None)
        return ForgetWorkload(*key)

    def _wanted(self) -> dict[Key, Assignment]:
        return {
            **self._assignments,
            **{key: assignment for key, assignment in self._undecided.items() if assignment is not None},
        }

    def storage_requests(self) -> dict[Key, int]:
        """Return the storage request, in bytes, of every attempt that is live or waiting to start."""
        requests = dict.fromkeys(self.live(), 0)
        for key, assignment in self._wanted().items():
            if key in requests or self._may_start(key):
                requests[key] = assignment.requests.storage_bytes
        return requests

    def can_apply(self, desired: Desired) -> bool:
        """Return whether `desired` is a full set, or a delta against the current set."""
        return not desired.since or (desired.generation, desired.since) == self._seen

    def apply_desired(self, desired: Desired) -> tuple[Action, ...]:
        """Apply a full set, a delta, or one page of either. Return no actions if it is stale (rule 1).

        Until the last page arrives, no attempt is reported as unknown and no exited attempt is pruned, because a later
        page may list it.
        """
        assert self.can_apply(desired), "a delta must apply to the current set"
        version = (desired.generation, desired.index)
        if version < self._seen:
            return ()
        if desired.since:
            desired = self._apply_delta(desired)
        was_cluster_restored = 0 <= self.generation < desired.generation
        resent = self._report_all_again() if was_cluster_restored else ()

        earlier_pages = self._assignments if self._partial and version == self._seen else {}
        this_page = {(assignment.allocation, assignment.epoch): assignment for assignment in desired.assignments}
        live = self.live()
        known = {key: assignment for key in live if (assignment := self.assignment(key))}
        self._seen, self._partial = version, desired.more
        self._assignments = earlier_pages | this_page
        # An attempt that has left the set keeps running (rule 2), so its assignment is still needed.
        self._unlisted = {key: assignment for key, assignment in known.items() if key not in self._assignments}
        self._stops = stops_of(desired, live)
        self._registration = desired.registration
        if not self._partial:
            self._prune(desired.index)

        # The cluster may lack the state of newly listed provisional attempts, and of `unsure` ones (rules 6 to 8).
        decided = [key for key in self._undecided if self._is_listed(key)]
        for key in decided:
            del self._undecided[key]
        reports = {key: self._records[key] for key in (*decided, *desired.unsure) if self._is_reportable(key)}
        reports |= self._listed_provisional_exits()
        return (*resent, *map(Report, reports.values()), *self._resume_initializing(), *self.plan())

    def _listed_provisional_exits(self) -> dict[Key, AllocationStatus]:
        """Return the exits of the provisional attempts that the set still lists (rule 8).

        An agent that lost its journal reports such an exit at once. If that is committed before the merge, it has no
        effect, and the merge adopts the attempt as running. The agent cannot tell which came first: it may miss the
        sets in between, and a set may overtake the report's acknowledgement.
        """
        exits = {}
        for key in (*self._assignments, *self._stops):
            if not is_provisional(key[1]):
                continue
            record = self.record(key)
            if record is not None and record.state == EXITED:
                exits[key] = record
            elif key in self._exit_committed:  # its record is no longer retained
                exits[key] = self.exit_report(key, ExitReason.LOST, NOT_FOUND)
        return exits

    def _is_listed(self, key: Key) -> bool:
        return key in self._assignments or key in self._stops

    def _resume_initializing(self) -> list[Action]:
        """Let assigned attempts resume their init containers. Forget attempts that ended before the main process."""
        actions: list[Action] = []
        for key, running in list(self._initializing.items()):
            if key in self._assignments or self._undecided.get(key):
                del self._initializing[key]
            elif not (running or self._partial or self.is_stopping(key)) and self._is_covered(key):
                del self._initializing[key]
                actions.append(ForgetWorkload(*key))
        return actions

    def _is_covered(self, key: Key) -> bool:
        """Return whether the current set would list the attempt if the cluster knew it."""
        if is_provisional(key[1]):
            return self.known_index > 0 and key not in self._undecided
        return key[1] <= self.known_index

    def _report_all_again(self) -> tuple[Action, ...]:
        """Report every known attempt again, including exits that were already committed."""
        self._records = {**self._retained, **self._records}
        self._exit_committed = {key: at for key, at in self._exit_committed.items() if key not in self._retained}
        self._retained = {}
        self._retained_by_namespace.clear()
        return tuple(Report(record) for record in self.reports())

    def _apply_delta(self, delta: Desired) -> Desired:
        """Return the full set that results from applying `delta`."""
        replaced = dict.fromkeys([*delta.gone, *((order.allocation, order.epoch) for order in delta.stops)])
        kept = [assignment for key, assignment in self._assignments.items() if key not in replaced]
        stops = [order for key, order in self._stops.items() if key not in replaced]
        return structs.replace(delta, assignments=(*kept, *delta.assignments), stops=(*stops, *delta.stops))

    def _is_reportable(self, key: Key) -> bool:
        """Return whether the attempt is running or exited. A starting attempt is reported once it gets further."""
        record = self._records.get(key)
        return record is not None and record.state != STARTING

    def adopt(
        self, records: Iterable[AllocationStatus], sequence: int, initialized: Mapping[Key, bool] | None = None
    ) -> tuple[Action, ...]:
        """Replace all records with the sandboxer's list, after connecting to it.

        A live attempt that is missing from the list is reported as lost. Requests that were in flight on the previous
        connection are issued again, which is safe because they are idempotent.

        Args:
            records: Every attempt that the sandboxer knows.
            sequence: The last sequence number that the sandboxer issued.
            initialized: The attempts that have init containers in the sandboxer, and whether one is running.
        """
        self._sequence = max(self._sequence, sequence)
        before, self._records = self._records, {}
        self._starting, self._initializing = {}, {}
        # A stop may have been lost with the connection. Unmarking it makes `plan` issue it again.
        self._fenced = {key: None for key in self._fenced if key not in self._stops and key not in self._local_stops}
        actions: list[Action] = []
        for status in sorted(records, key=lambda record: record.sequence):
            key = (status.allocation, status.epoch)
            seen = before.get(key) or self._retained.get(key)
            if seen is not None and seen.state == EXITED and any(c.state == "waiting" for c in status.containers):
                # The last sandboxer ended it but did not get to journal that. The cluster may have replaced it.
                actions += [StopWorkload(*key), *self._observe(structs.replace(seen, sequence=status.sequence))]
            else:
                actions.extend(self._observe(_keep_known_exit(status, before.get(key))))
        for key, status in before.items():
            if key not in self._records:
                gone = status if status.state == EXITED else self.exit_report(key, ExitReason.LOST, NOT_FOUND, status)
                actions.extend(self._observe(gone))
        known = {**self._records, **self._exit_committed, **self._retained}
        self._initializing = {key: running for key, running in (initialized or {}).items() if key not in known}
        for key, assignment in self._undecided.items():
            if assignment is None and key not in known and key not in self._initializing:  # it may have run
                actions += [StopWorkload(*key), *self._observe(self.exit_report(key, ExitReason.LOST, NOT_FOUND))]
        return (*actions, *self._resume_initializing(), *self.plan())

    def observe(self, status: AllocationStatus) -> tuple[Action, ...]:
        """Apply one sandboxer event. Duplicate and stale events are ignored."""
        actions = self._observe(status)
        if not actions or status.state != EXITED:
            return actions
        return (*actions, *self.plan())

    def never_started(self, allocation: str, epoch: int) -> tuple[Action, ...]:
        """Report an attempt as stopped after the sandboxer fenced it without ever having started it."""
        key = (allocation, epoch)
        return self.observe(self.exit_report(key, ExitReason.STOPPED, NEVER_STARTED, self._records.get(key)))

    def start_rejected(
        self, allocation: str, epoch: int, detail: str, *, retry: bool, reason: ExitReason = ExitReason.START_FAILED
    ) -> tuple[Action, ...]:
        """Handle a rejected start. With `retry`, the next `plan` starts it again; otherwise its exit is reported."""
        key = (allocation, epoch)
        self._starting.pop(key, None)
        if retry:
            return ()
        reason = ExitReason.STOPPED if key in self._stops or key in self._local_stops else reason
        return self.observe(self.exit_report(key, reason, detail, self._records.get(key)))

    def committed(self, reports: Iterable[AllocationStatus], index: int) -> tuple[Action, ...]:
        """Record that `reports` were committed at `index`, and forget the oldest exited attempts."""
        actions: list[Action] = []
        for status in reports:
            key = (status.allocation, status.epoch)
            if status.state != EXITED or key in self._exit_committed:
                continue
            self._records.pop(key, None)
            self._exit_committed[key] = index
            if key not in self._retained:
                self._retained_by_namespace[namespace_of(status.allocation)] += 1
            self._retained[key] = status
            if _is_crash(status):
                crashes = [old for old, record in self._retained.items() if old[0] == key[0] and _is_crash(record)]
                actions += map(self._forget, crashes[:-CRASHED_RETAINED_MAX])
        while len(self._retained) > self._retained_max:
            # Forgetting an attempt deletes its logs, so the namespace with the most gives way.
            ((namespace, _),) = self._retained_by_namespace.most_common(1)
            actions.append(self._forget(next(key for key in self._retained if namespace_of(key[0]) == namespace)))
        return tuple(actions)

    def _forget(self, key: Key) -> ForgetWorkload:
        self._retained_by_namespace -= Counter([namespace_of(key[0])])  # this also drops a count of zero
        del self._retained[key]
        return ForgetWorkload(*key)

    def unknown(self) -> tuple[Key, ...]:
        """Return running attempts that are in no set (rule 5), except attempts newer than the current set."""
        if self._partial:
            return ()
        live = [*(key for key, record in self._records.items() if record.state != EXITED), *self._initializing]
        unlisted = [key for key in live if not self._is_listed(key)]
        return tuple(key for key in sorted(unlisted) if self._is_covered(key))

    def _observe(self, status: AllocationStatus) -> tuple[Action, ...]:
        """Store an attempt's record unless it is stale or follows an exit. Report it if it tells the cluster more."""
        key = (status.allocation, status.epoch)
        before = self._records.get(key)
        if key in self._exit_committed or (before is not None and before.sequence >= status.sequence):
            return ()
        if before is not None and before.state == EXITED:
            return ()
        self._starting.pop(key, None)
        self._initializing.pop(key, None)
        self._sequence = max(self._sequence, status.sequence)
        if not is_provisional(key[1]):
            self._newest[key[0]] = max(self._newest.get(key[0], 0), key[1])
        if status.state == EXITED:
            self._local_stops.pop(key, None)
            self._unlisted.pop(key, None)
        self._records[key] = status
        already_reported = before is not None and before.state == status.state
        if before is not None and key not in self._stops:
            already_reported &= (before.ready, before.probe_failure) == (status.ready, status.probe_failure)
            already_reported &= before.containers == status.containers
        # A pod whose sidecar keeps exiting never gets further than starting, and the user must see why.
        has_container_exited = len(status.containers) > 1 and any(member.last_exit for member in status.containers)
        is_reportable = status.state != STARTING or has_container_exited
        return (Report(status),) if is_reportable and not already_reported else ()

    def plan(self) -> tuple[Action, ...]:
        """Return the stops and starts that the desired set requires and that have not been issued yet.

        Stops come first, so an attempt with a stop order is fenced before starts are considered.
        """
        stops = [StopWorkload(*key) for key in {**self._stops, **self._local_stops} if self._must_stop(key)]
        for stop in stops:
            self._fenced[(stop.allocation, stop.epoch)] = None
        starts: list[StartWorkload] = []
        busy = {allocation: None for allocation, _ in self.live()}
        for key, assignment in self._wanted().items():
            allocation = key[0]
            if allocation in busy or not self._may_start(key):  # rules 4 and 3
                continue
            if key in self._undecided or not self.must_wait(assignment):
                self._starting[key] = None
                busy[allocation] = None
                starts.append(self.start_order(assignment))
        return (*stops, *starts)

    def _must_stop(self, key: Key) -> bool:
        record = self._records.get(key)
        ended = record is not None and record.state == EXITED
        return not ended and key not in self._fenced and key not in self._exit_committed

    def _may_start(self, key: Key) -> bool:
        if key in self._records or key in self._starting or key in self._fenced or key in self._exit_committed:
            return False
        return self._newest.get(key[0], 0) < key[1]

    def _prune(self, index: int) -> None:
        """Forget committed exits once a set at or after their commit index no longer lists them."""
        for key in [key for key, at in self._exit_committed.items() if at <= index]:
            if not self._is_listed(key):
                del self._exit_committed[key]
                if self._newest.get(key[0]) == key[1]:
                    del self._newest[key[0]]
                self._fenced.pop(key, None)

    def exit_report(
        self, key: Key, reason: ExitReason, detail: str, before: AllocationStatus | None = None
    ) -> AllocationStatus:
        """Build an exit report, with unknown exit status, for an exit that the sandboxer will not report."""
        pid, cgroup = (before.pid, before.cgroup) if before is not None else (0, "")
        exit_info = Exit(code=None, signal=None, reason=reason, status_known=False, detail=detail)
        return AllocationStatus(*key, sequence=self._sequence + 1, state=EXITED, pid=pid, cgroup=cgroup, exit=exit_info)
