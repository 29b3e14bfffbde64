"""Read-only views of the state for the API, the agents and the planner."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import IPv4Address
from itertools import chain, islice, takewhile
from typing import Final

import msgspec
import numpy as np
from msgspec.structs import asdict, astuple

from scheduler.engine import constraints
from scheduler.engine.inputs import ClusterView, PlacementRequest
from scheduler.engine.rules import pod_affinity
from scheduler.engine.rules.resources import Amounts, format_port
from scheduler.engine.usage import UNIT, dominant_share, total_capacity
from scheduler.jobspec.schema import default_min_ready_s, min_ready_ms
from scheduler.model.agent_protocol import Assignment, StopOrder
from scheduler.model.applications import Member
from scheduler.model.batch import NO_BATCH_RULES
from scheduler.model.containers.drivers import AUTO, PROCESS
from scheduler.model.containers.images import full_name
from scheduler.model.containers.task import is_pod, shown_task
from scheduler.model.lifecycle import JobState, job_state, keeps_its_volumes
from scheduler.model.limits import LIMITS
from scheduler.model.migration import LIVE_DRAIN, LiveDrain
from scheduler.model.provisional import PROVISIONAL_BASE
from scheduler.model.resources import amounts_of, capacity_fields, vector
from scheduler.model.responses.allocations import Allocation, AllocationCounts, Attempt
from scheduler.model.responses.jobs import DisruptionStatus, JobDetail, JobLimits, JobPort, JobRules, JobSummary
from scheduler.model.responses.namespaces import LimitShare, NamespaceSummary
from scheduler.model.responses.nodes import (
    DisplacedJob,
    DrainBlocker,
    ExclusiveCpus,
    GpuAvailability,
    NodeFields,
    NodeIsolation,
    NodeResponse,
    NodeSummary,
    NumaMemory,
    PendingStop,
    TiedAllocation,
)
from scheduler.model.responses.pools import PoolOvercommit, PoolSummary
from scheduler.model.types import (
    DEFAULT_POOL,
    NO_CRON,
    NO_RULES,
    POOL_LABEL,
    AllocationState,
    Limits,
    PlacementRules,
    ResolvedJob,
    allocation_id,
    format_taint,
    restarts_of,
)
from scheduler.state.capacity import places
from scheduler.state.pages import Int64s
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import IS_LIVE, LIVE_CODES, NONE, STATE_CODE, STATES, AttemptTable
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.namespaces import format_amounts
from scheduler.state.tables.nodes import NodeTable
from scheduler.state.tables.services import format_address
from scheduler.state.tables.volumes import claims_of
from scheduler.state.ties import tie, tie_through_affinity

NODE_STOPS_MAX = 100
"""How many stop orders the description of a node lists."""
LISTING_BATCH: Final = 128
"""Allocations encoded at a time. One batch takes a fraction of a millisecond."""
TRACED_ALLOCATIONS_MAX: Final = 32

_STATE_NAMES: Final = tuple(state.value for state in STATES)
_FEW: Final = 32
"""Up to this many allocations, a Python loop is faster than NumPy. Most jobs are this small."""
_DRAINS_NAMED: Final = 8
_TIED_JOBS_COMPARED: Final = 32
"""The most jobs that can run only on a draining node against which a displaced job's pod affinity is matched."""
_POOL_NODES_LISTED: Final = 100
"""The most node names listed for a pool."""


def drain_blockers(store: StateStore, slot: int) -> list[DrainBlocker]:
    """List the jobs with allocations on a draining node that have no stop order yet."""
    attempts = store.attempts
    remaining = Counter(attempts.job[row] for row in store.nodes.rows[slot] if not attempts.stop_index[row])
    jobs = sorted((store.jobs.by_number[number] for number in remaining), key=lambda job: job.id)
    return [DrainBlocker(job=job.id, allocations=remaining[job.number], why=_drain_reason(store, job)) for job in jobs]


def displaced(store: StateStore, slot: int, now_ms: int) -> tuple[list[DisplacedJob], list[TiedAllocation]]:
    """List the service allocations that left a draining node and have not been ready anywhere since.

    Returns:
        The allocations that can run elsewhere, counted by job, and the allocations that can only wait for the node.
    """
    left = sorted(_not_replaced(store, slot, now_ms), key=lambda allocation: (allocation[0].id, allocation[1]))
    node = store.nodes.names[slot]
    reasons = [tie(store, job, ordinal, node) if ordinal in job.pending else "" for job, ordinal in left]
    anchors = {job.id: job for (job, _), why in zip(left, reasons, strict=True) if why and not job.live}
    compared = list(islice(anchors.values(), _TIED_JOBS_COMPARED))
    following = {job.id: tie_through_affinity(job, compared) for job in {job.id: job for job, _ in left}.values()}
    tied, counts = [], Counter[str]()
    for (job, ordinal), own_reason in zip(left, reasons, strict=True):
        why = own_reason or following[job.id]
        if why and ordinal in job.pending:
            tied.append(TiedAllocation(allocation=job.allocation(ordinal), why=why))
        else:
            counts[job.id] += 1
    return [DisplacedJob(job=job, allocations=count) for job, count in counts.items()], tied


def _not_replaced(store: StateStore, slot: int, now_ms: int) -> Iterator[tuple[JobRecord, int]]:
    attempts, rows = store.attempts, store.attempts.used_rows()
    rows = rows[attempts.node.gather(rows) == slot]
    for number, ordinal in dict.fromkeys((attempts.job[row], attempts.ordinal[row]) for row in rows.tolist()):
        job = store.jobs.by_number[number]
        if job.spec.workload.kind != "service":
            continue
        newest = job.newest_row(ordinal)
        later = list(takewhile(lambda row: attempts.node[row] != slot, attempts.chain(newest)))
        starting = bool(later) and store.is_live(newest) and not attempts.stop_index[newest]
        gave_up = (
            bool(later)
            and attempts.state(newest) is AllocationState.FAILED
            and attempts.stop_index[attempts.previous(later[-1])] > 0
            and job.is_replica(ordinal)
            and not job.stopped
        )
        if (ordinal in job.pending or starting or gave_up) and not _has_been_ready(store, job, later, now_ms):
            yield job, ordinal


def _has_been_ready(store: StateStore, job: JobRecord, rows: Sequence[int], now_ms: int) -> bool:
    """Return whether one of these attempts was ready for `minReadySeconds`, at least the default if one has ended."""
    attempts, update = store.attempts, job.spec.update
    ready_ms = update.ready_ms
    if not update.is_rolling or not all(map(store.is_live, rows)):
        ready_ms = max(ready_ms, default_min_ready_s(job.spec.workload.task) * 1000)
    for row in rows:
        until_ms = now_ms if attempts.state(row) is AllocationState.RUNNING else attempts.ended_ms[row]
        if attempts.ready_ms[row] and max(0, until_ms - attempts.ready_ms[row]) >= ready_ms:
            return True
    return False


def ready_for_ms(store: StateStore, job: JobRecord, now_ms: int) -> int | None:
    """Return how long ago the last of the job's ready allocations became ready, or None if none is ready."""
    rows = job.wanted_rows
    since_ms = int(store.attempts.ready_since_ms(rows[rows != NONE]).max(initial=0))
    return max(0, now_ms - since_ms) if since_ms else None


def describe_drain(store: StateStore, job: JobRecord) -> str:
    """Describe where and why the job still runs on draining nodes, or return ""."""
    attempts, found = store.attempts, list[str]()
    for slot in store.nodes.draining:
        rows = store.nodes.rows[slot] if slot in job.per_node else ()
        if count := sum(attempts.job[row] == job.number and not attempts.stop_index[row] for row in rows):
            if len(found) == _DRAINS_NAMED:
                found.append("…")
                break
            found.append(f"{count} on {store.nodes.names[slot]}")
    return f"{', '.join(found)}, which is draining: {_drain_reason(store, job)}" if found else ""


def _drain_reason(store: StateStore, job: JobRecord) -> str:
    if job.quarantine:
        return "the job is quarantined"
    if job.spec.workload.kind == "batch":
        return "batch jobs are allowed to finish"
    if job.is_system:
        return "system jobs stop after all other allocations"
    now, unavailable_max = store.budgets.status(job), job.spec.update.unavailable_max
    if job.rollout.is_active and now.available < job.desired + job.rollout.surge:
        return f"its rollout has allocations that are not ready; see `skerry explain {job.id}`"
    if job.rollout.surge:
        return "it moves once its surge allocations are ready"
    if now.needed and not now.allowed:
        return f"its disruption budget: {now}"
    if not unavailable_max:
        return "it is about to move"
    if len(job.pending) and pod_affinity.has_self_affinity(job.group, constraints.namespace_labels):
        bound = "pod affinity keeps them together: with strategy Recreate all would move at once"
        return f"it moves {unavailable_max} at a time, but {bound}"
    return f"it moves {unavailable_max} at a time, each after the previous ones are ready"


class AllocationListing:
    """The allocations of one job at one moment, including surplus ones that still have an attempt.

    Read it at once, or call `freeze` to read it later or in another thread.

    Attributes:
        cut_after: The last ordinal listed, if `limit` left some out. Otherwise None.
    """

    def __init__(self, store: StateStore, job: JobRecord, first: int = 0, limit: int | None = None) -> None:
        """List at most `limit` allocations, from the ordinal `first` on."""
        self._attempts = store.attempts
        self._nodes = store.nodes  # its slots are append-only
        self._job = (job.namespace, job.name)
        is_listed = job.newest != NONE
        is_listed[job.ordinals] = True
        kept = np.flatnonzero(is_listed)
        ordinals: Iterator[int] = map(int, kept[kept >= first])
        if job.is_system:
            ordinals = (ordinal for ordinal in ordinals if job.wants(ordinal) or store.is_live(job.newest_row(ordinal)))
        listed = list(islice(ordinals, limit))
        self.cut_after = None if next(ordinals, None) is None else listed[-1]
        self._ordinals = np.array(listed, dtype=np.int64)
        self._rows = job.newest[self._ordinals]
        self._revisions = store.revisions.of_many(job, self._ordinals)
        self._waiting = np.array([ordinal in job.pending for ordinal in listed], dtype=bool)

    def freeze(self) -> None:
        """Take a snapshot of the attempts."""
        self._attempts = self._attempts.snapshot()

    def __len__(self) -> int:
        return len(self._ordinals)

    def part(self, first: int, end: int) -> list[Allocation]:
        """Return the entries in ``[first, end)``, in order of their ordinals."""
        rows = self._rows[first:end]
        described = iter(describe_attempts(self._attempts, self._nodes, self._job, rows[rows != NONE]))
        allocations = []
        columns = (self._ordinals, self._rows, self._waiting, self._revisions)
        for ordinal, row, waits, revision in zip(*(column[first:end].tolist() for column in columns), strict=True):
            newest = next(described) if row != NONE else _unplaced(allocation_id(*self._job, ordinal))
            older = self._older(row)
            allocations.append(Allocation(*astuple(newest), waiting=waits, previous=older, revision=revision))
        return allocations

    def json(self) -> bytes:
        """Return all entries as a JSON array, encoded in batches."""
        return b"[" + b",".join(self._encoded()) + b"]"

    def _encoded(self) -> Iterator[bytes]:
        for first in range(0, len(self), LISTING_BATCH):
            yield msgspec.json.encode(self.part(first, first + LISTING_BATCH))[1:-1]

    def _older(self, row: int) -> list[Attempt]:
        older = [] if row == NONE else self._attempts.chain(self._attempts.previous(row))
        if not older:
            return []
        return describe_attempts(self._attempts, self._nodes, self._job, np.array(older, dtype=np.int64))


def describe_attempts(attempts: AttemptTable, nodes: NodeTable, job: tuple[str, str], rows: Int64s) -> list[Attempt]:
    """Describe attempts of the job (namespace, name), in the order of `rows`."""
    columns = (attempts.ordinal, attempts.node, attempts.epoch, attempts.attempt, attempts.pid)
    values = zip(
        rows.tolist(), attempts.states(rows).tolist(), *(c.gather(rows).tolist() for c in columns), strict=True
    )
    described = []
    for row, code, ordinal, slot, epoch, attempt, pid in values:
        address, gpu_share, cpus = attempts.address[row], attempts.gpus.get(row), attempts.cpus.get(row, ())
        containers, ports = attempts.containers.get(row, ()), attempts.mappings.get(row, ())
        is_between_runs = len(containers) == 1 and containers[0].state == "waiting"
        described.append(
            Attempt(
                id=allocation_id(*job, ordinal),
                node=nodes.names[slot],
                epoch=epoch,
                attempt=attempt,
                state=_STATE_NAMES[code],
                pid=None if is_between_runs else pid or None,
                cgroup=attempts.cgroups.get(row),
                exit=attempts.exits.get(row),
                ready=attempts.is_ready(row),
                restarts=attempts.restart_count(row),
                placed_ms=attempts.placed_ms[row],
                address=str(IPv4Address(address)) if address > 0 else "",
                ports=ports,
                probe_failure=attempts.probe_failures.get(row, ""),
                driver=attempts.drivers.get(row, ""),
                gpus=() if gpu_share is None else gpu_share.devices,
                cpus=cpus,
                mems=attempts.mems(row) if cpus else (),
                containers=containers,
                version=attempts.version[row],
                on_all_addresses=bool(ports) and not nodes.entries[slot].bridge,
            )
        )
    return described


def allocation(store: StateStore, allocation: str) -> Allocation | None:
    """Describe one allocation, or return None if it does not exist."""
    job, ordinal = store.locate(allocation)
    if job is None or (not job.wants(ordinal) and job.newest_row(ordinal) == NONE):
        return None
    row = job.newest_row(ordinal)
    rows = store.attempts.chain(row)
    described = describe_attempts(
        store.attempts, store.nodes, (job.namespace, job.name), np.array(rows, dtype=np.int64)
    )
    newest = described[0] if described else _unplaced(allocation)
    revision = store.revisions.of(job, ordinal)
    return Allocation(*astuple(newest), waiting=ordinal in job.pending, previous=described[1:], revision=revision)


def _unplaced(allocation: str) -> Attempt:
    return Attempt(
        id=allocation,
        node=None,
        epoch=0,
        attempt=0,
        state="pending",
        pid=None,
        cgroup=None,
        exit=None,
        ready=False,
        restarts=0,
        placed_ms=0,
    )


def cluster_view(store: StateStore, absent: Sequence[str], owner: str = "") -> ClusterView:
    """Return all nodes as dense arrays. With `owner`, also mark that replica's shard."""
    nodes, columns, capacities = store.nodes, store.nodes.table.columns, store.nodes.capacities
    count = len(nodes)
    return ClusterView(
        names=nodes.names,
        capacity=tuple(column.dense(count) for column in nodes.allocatable),
        used=tuple(
            live.dense(count) + held.dense(count) for live, held in zip(nodes.allocated, nodes.held, strict=True)
        ),
        resources=capacities.resources,
        generations=capacities.generations,
        ready=columns["ready"].dense(count).astype(bool),
        present=nodes.present(absent),
        capacities=capacities,
        ports=nodes.port_holders,
        gpus=nodes.gpus.free(count),
        cpus=nodes.cpus.pools,
        numa=nodes.numa,
        gpu_pools=nodes.gpu_pools(),
        labels=nodes.label_index.labels,
        taints=nodes.label_index.taints,
        images=nodes.label_index.images,
        topology=nodes.topology(),
        workloads=store.jobs.workloads,
        largest=tuple(column.dense(count) for column in nodes.physical),
        local=store.shards.owned_by(owner, nodes.names) if owner else None,
        profile_names=store.profiles.selected,
        gpu_demand=store.jobs.gpu_demand.sizes(),
        removed=count - len(nodes.slot_of),
    )


def counts(store: StateStore, job: JobRecord) -> AllocationCounts:
    """Count a job's allocations by state."""
    rows, states = job.replica_rows, store.attempts.table.columns["state"]
    if len(rows) <= _FEW:
        by_code = [0] * len(STATES)
        for row in rows.tolist():
            if row != NONE:
                by_code[states[row]] += 1
    else:
        rows = rows[rows != NONE]
        codes = states.gather(rows) if len(rows) else np.zeros(0, dtype=np.int64)
        by_code = np.bincount(codes, minlength=len(STATES)).tolist()
    return AllocationCounts(
        replicas=job.desired,
        waiting=len(job.pending),
        backing_off=job.pending.backing_off(),
        ready=_count_ready(store, job),
        **dict(zip(_STATE_NAMES, by_code, strict=True)),
    )


def _count_ready(store: StateStore, job: JobRecord) -> int:
    if job.wanted <= _FEW:
        return sum(row != NONE and store.attempts.is_ready(row) for row in job.wanted_rows.tolist())
    return store.budgets.status(job).available


def state_of(store: StateStore, job: JobRecord, state_counts: AllocationCounts) -> JobState:
    """Return the state that users see for a job. `state_counts` is the result of `counts`.

    Conditions of the job as a whole come first. If none applies, `job_state` decides from the counts of allocations.
    """
    if job.quarantine:
        return JobState.QUARANTINED
    if job.status.awaited:  # it waits for its dependencies
        return JobState.PENDING
    # A rule may have ended the run early. A periodic job shows that only until the attempts have stopped, because
    # another run follows.
    if not job.stopped and (job.spec.cron == NO_CRON or state_counts.stopping):
        outcome = job.progress.outcome
        if outcome and not outcome.is_success:
            return JobState.FAILED
        if outcome:
            return JobState.STOPPING if state_counts.stopping else JobState.COMPLETE
    # A work queue starts nothing after its first success, but runs until the other allocations have ended.
    if job.progress.closed and job.live and not job.stopped:
        return JobState.RUNNING
    # Overlapping runs are jobs of their own. An idle periodic job shows their state.
    if not job.live and not state_counts.waiting and (runs := store.jobs.overlapping_runs(job)):
        return JobState.RUNNING if any(run.live for run in runs) else JobState.PENDING
    complete, broken = _count_finished(store, job)
    if job.gang_failed and not state_counts.stopping:
        broken = job.replicas - complete  # no member of a failed gang is retried
    return job_state(
        stopped=job.stopped,
        # With `parallelism`, allocations that await their turn must not keep the job from showing as running.
        # `admitted` drops to 0 when the job may start nothing more, and then all allocations count.
        replicas=(job.admitted or job.desired) if job.spec.batch.parallelism else job.desired,
        live=count_unfinished(store, job),
        running=state_counts.running,
        waiting=state_counts.waiting,
        complete=complete,
        broken=broken,
        unknown=state_counts.unknown,
        exit_streak=max(_exit_streak(store, job, state_counts), _container_streak(store, job)),
        batch=job.spec.workload.kind == "batch",
        periodic=job.spec.cron != NO_CRON,
    )


def _exit_streak(store: StateStore, job: JobRecord, state_counts: AllocationCounts) -> int:
    """Return the most consecutive exits of any allocation that exited by itself and is waiting to restart."""
    if not state_counts.waiting or not (state_counts.failed or state_counts.complete or job.rollout.surge):
        return 0
    attempts = store.attempts
    rows = job.newest[np.fromiter(chain(job.pending.ready(), job.pending.in_backoff()), dtype=np.int64)]
    rows = rows[rows != NONE]
    if not len(rows):
        return 0
    exited = np.isin(attempts.states(rows), [STATE_CODE[AllocationState.FAILED], STATE_CODE[AllocationState.COMPLETE]])
    current = (row for row in rows[exited].tolist() if job.is_current(attempts.version[row], attempts.epoch[row]))
    return max((attempts.streak[row] for row in current), default=0)


def _container_streak(store: StateStore, job: JobRecord) -> int:
    """Return the most consecutive exits of any container that its node is about to restart."""
    attempts = store.attempts
    live = [row for row in rows_with_containers(store, job) if attempts.is_live(row)]
    streaks = [container.streak for row in live for container in attempts.containers[row]]
    if is_pod(job.spec.workload.task):  # a pod that has just moved because of its sidecar has not reported yet
        placed = [
            row for row in job.replica_rows.tolist() if row != NONE and attempts.state(row) is AllocationState.PLACED
        ]
        streaks += [attempts.handed_back_streak(attempts.previous(row)) for row in placed if attempts.streak[row]]
    return max(streaks, default=0)


def rows_with_containers(store: StateStore, job: JobRecord) -> list[int]:
    """Return each allocation's newest attempt, if it has reported its containers and is not being replaced."""
    attempts, rows = store.attempts, job.wanted_rows
    if len(rows) > _FEW + len(attempts.containers):  # a large job, of which few allocations can have restarted
        rows = rows[np.isin(rows, [row for row, _ in attempts.containers.items()])]
    reported = (row for row in rows.tolist() if row in attempts.containers)
    return [row for row in reported if job.is_current(attempts.version[row], attempts.epoch[row])]


def _restarts(store: StateStore, job: JobRecord) -> int:
    """Count the restarts of a job's allocations, both as new attempts and by their nodes."""
    by_nodes = sum(restarts_of(store.attempts.containers[row]) for row in rows_with_containers(store, job))
    return _total(store, job, "restarts") + by_nodes


def _failures(store: StateStore, job: JobRecord) -> int:
    """Count the failures of a job's allocations. The attempt table counts an attempt's own only when it ends."""
    if job.spec.workload.kind == "batch":
        return job.progress.failures
    live = [row for row in rows_with_containers(store, job) if store.is_live(row)]
    in_place = sum(container.failures for row in live for container in store.attempts.containers[row])
    return _total(store, job, "failures") + in_place


def _total(store: StateStore, job: JobRecord, column: str) -> int:
    """Sum a column of the attempt table over the newest attempt of each allocation."""
    rows, values = job.replica_rows, store.attempts.table.columns[column]
    if len(rows) <= _FEW:
        return sum(values[row] for row in rows.tolist() if row != NONE)
    rows = rows[rows != NONE]
    return int(values.gather(rows).sum()) if len(rows) else 0


def count_unfinished(store: StateStore, job: JobRecord) -> int:
    """Count the attempts that still have to end, without those abandoned on a lost node."""
    if not job.live or (job.replicas and not job.stopped and job.spec.cron == NO_CRON):
        return job.live
    return job.live - len(store.attempts.abandoned(job.newest))


def _count_finished(store: StateStore, job: JobRecord) -> tuple[int, int]:
    """Return (complete, failed) for the allocations that have ended and will not be retried."""
    if job.is_system:
        return 0, 0
    states = store.attempts.table.columns["state"]
    admitted = min(job.admitted, job.replicas)  # any others have only attempts of an earlier revision or run
    if admitted <= _FEW:
        newest = enumerate(job.newest[:admitted].tolist())
        tried = ((ordinal, row) for ordinal, row in newest if row != NONE and ordinal not in job.vacant)
        ended = [states[row] for ordinal, row in tried if ordinal not in job.pending]
        ended = [code for code in ended if code not in LIVE_CODES]
        complete = ended.count(STATE_CODE[AllocationState.COMPLETE])
        return complete, len(ended) - complete
    settled = job.newest[: job.wanted] != NONE
    settled[admitted:] = False
    settled[list(job.gaps)] = False
    settled[list(job.pending.ready())] = False
    settled[list(job.pending.in_backoff())] = False
    rows = job.newest[: job.wanted][settled]
    if not len(rows):
        return 0, 0
    codes = states.gather(rows)
    complete = int((codes == STATE_CODE[AllocationState.COMPLETE]).sum())
    live = int(IS_LIVE[codes].sum())
    return complete, len(rows) - complete - live


def job_summary(store: StateStore, job: JobRecord) -> JobSummary:
    """Summarize a job for lists."""
    state_counts = counts(store, job)
    summary = JobSummary(
        job=job.id,
        version=job.version,
        kind=job.spec.workload.kind,
        state=state_of(store, job, state_counts),
        replicas=job.desired,
        priority=job.spec.priority,
        pool=job.spec.pool,
        counts=state_counts,
        failures=_failures(store, job),
        restarts=_restarts(store, job),
        created_ms=job.status.created_ms,
        index=job.submitted_index,
        consistency="available" if job.spec.is_available else None,
        quarantine=job.quarantine,
        application=store.applications.owner(Member("job", job.namespace, job.name)),
    )
    return msgspec.structs.replace(summary, **feature_fields(store, job))


def feature_fields(store: StateStore, job: JobRecord) -> Mapping[str, object]:
    """Return the fields of `JobSummary` and `JobPlan` that features fill in."""
    return {name: value for feature in store.features for name, value in feature.describe_job(job).items()}


def _shown_limits(limits: Limits) -> JobLimits:
    return JobLimits(limits.cpu_millicores, limits.memory_bytes, limits.pids)


def job_head(store: StateStore, job: JobRecord, *, reveal: bool = False) -> JobDetail:
    """Describe a job without its allocations, and without the rollout and the reason, which depend on the time.

    Sensitive values are hidden unless `reveal` is set.
    """
    spec, workload = job.spec, job.spec.workload
    requests = capacity_fields(job.need)
    if spec.gpu_thousandths:
        requests["gpu_thousandths"] = spec.gpu_thousandths
    has_rules, is_periodic = spec.rules != NO_RULES, spec.cron != NO_CRON
    main = workload.task.container_name
    container_limits = {container.name or main: _shown_limits(container.limits) for container in workload.amounts}
    return JobDetail(
        **asdict(job_summary(store, job)),
        **asdict(shown_task(workload.task, reveal=reveal)),
        requests=requests,
        limits=_shown_limits(workload.limits),
        container_limits=container_limits or None,
        node_selector=dict(spec.node_selector),
        tolerations=spec.tolerations,
        labels=dict(spec.rules.labels) if has_rules else None,
        rules=_rules(spec.rules) if has_rules else None,
        placement=spec.rules.placement,
        ports=[
            JobPort(port.name, port.protocol, port.container_port, port.host_port or None)
            for port in workload.port_mappings()
        ],
        ingress=spec.ingress,
        egress=spec.egress,
        subdomain=workload.subdomain or None,
        address=_service_address(store, job),
        depends_on=spec.depends_on,
        autoscaling=spec.autoscaling,
        estimate_ms=spec.estimate_ms,
        rolling=spec.update.is_rolling,
        ready_ms=spec.update.ready_ms,
        auto_rollback=spec.update.auto_rollback,
        restart_policy=spec.restart_policy,
        backoff_limit=spec.backoff_limit,
        batch=None if spec.batch == NO_BATCH_RULES else spec.batch,
        outcome=job.progress.outcome,
        scheduler_name=spec.profile,
        schedule=spec.cron.schedule,
        time_zone=spec.cron.zone if is_periodic else "",
        concurrency_policy=spec.cron.overlap if is_periodic else "",
        last_run_ms=job.runs.due_ms if is_periodic else None,
        suspend=spec.cron.suspend,
        overlapping_runs=tuple(run.id for run in store.jobs.overlapping_runs(job)),
        skipped_run_ms=job.runs.skipped_ms or None,
        skipped_reason=job.runs.skipped_reason,
        disruption_budget=_budget(store, job),
        gaps=job.gaps,
        rollout=None,
        reason="",
        allocations=[],
    )


def _service_address(store: StateStore, job: JobRecord) -> str:
    """Return the virtual IP of the job's own service, unless it has none or a selector service overrides it."""
    row = store.services.named.get(job.id)
    return (
        format_address(row.address) if row and row.spec is None and job.spec.workload.ports and not job.stopped else ""
    )


def _budget(store: StateStore, job: JobRecord) -> DisruptionStatus | None:
    if not job.spec.available_min:
        return None
    status = store.budgets.status(job)
    return DisruptionStatus(status.available, status.needed, status.allowed)


def _rules(rules: PlacementRules) -> JobRules:
    return JobRules(
        node_terms=rules.node_terms,
        node_preferences=rules.node_preferences,
        near=rules.pod_affinity.required,
        apart=rules.pod_affinity.required_anti,
        rather_near=rules.pod_affinity.preferred,
        rather_apart=rules.pod_affinity.preferred_anti,
        topology_spread_constraints=rules.spread,
    )


def node(store: StateStore, slot: int) -> NodeSummary:
    """Summarize a node, without its allocations. The state does not know its session, so it has none here."""
    entry, held = store.nodes.entries[slot], store.nodes.held_on(slot)
    return NodeSummary(
        id=entry.node,
        state=entry.display_state,
        waits_for=drain_blockers(store, slot) if slot in store.nodes.draining else None,
        failing_check=entry.failing_check or None,
        settled=entry.settled,
        owner=store.shards.owner(entry.node),
        labels=entry.all_labels(),
        taints=[format_taint(taint) for taint in entry.all_taints()],
        isolation=NodeIsolation(level=entry.isolation, why=entry.isolation_why),
        pool=entry.pool,
        **{name: value for feature in store.features for name, value in feature.describe_node(entry).items()},
        capacity=capacity_fields(entry.capacity),
        offered=capacity_fields(store.nodes.offered(entry)),
        allocated=capacity_fields(store.nodes.used(slot)),
        held=capacity_fields(held) if any(vector(held, store.nodes.capacities.resources)) else None,
        overallocated=store.nodes.overallocated(slot),
        gpus=gpus(store, slot),
        exclusive_cpus=exclusive_cpus(store, slot),
        allocations=len(store.nodes.rows[slot]),
        ready=sum(map(store.attempts.is_ready, store.nodes.rows[slot])),
        incarnation=entry.incarnation,
        boot_id=entry.boot_id,
        generation=entry.generation,
        address=entry.address,
        subnet=entry.subnet or None,
        free_addresses=store.nodes.free_addresses(slot),
        created_ms=entry.created_ms,
        session=None,
        connected=False,
        used=None,
    )


def namespace_names(store: StateStore) -> list[str]:
    """Return the namespaces that store something or have settings, in no particular order."""
    storing = {  # histories never expire, and must not keep a namespace listed
        name: None
        for name, used in store.usage.by_namespace.items()
        if name and any(LIMITS[limit].remedy for limit in used)
    }
    return list(storing | store.namespaces.named.number_of)


def cluster_capacity(store: StateStore) -> Amounts:
    """Return the capacity against which `namespace` measures shares."""
    nodes, view = store.nodes, cluster_view(store, ())
    return total_capacity(view.resources, view.capacity, nodes.gpus.total(len(nodes)))


def namespace(store: StateStore, name: str, total: Amounts) -> NamespaceSummary:
    """Describe a namespace's quotas, usage, shares of the limits and dominant share of the `total` capacity."""
    row, taken, held = store.namespaces.get(name), store.namespaces.usage.of(name), store.placeholders.held_quota(name)
    stored = {**store.usage.of(name), "host-ports": max(store.dynamic_ports.held_by(name).values(), default=0)}
    return NamespaceSummary(
        namespace=name,
        weight=row.weight,
        minimum_isolation=row.minimum_isolation,
        quota=format_amounts(row.quota),
        used=format_amounts(places.minus(taken, held)),
        held=format_amounts(held),
        share_percent=round(100 * dominant_share(taken, total, 1) / UNIT, 1),
        limits={
            limit: LimitShare(used=stored.get(limit, 0), share=store.namespaces.share(name, limit)) for limit in LIMITS
        },
    )


def pool_names(store: StateStore) -> list[str]:
    """Return the default pool and all pools that have nodes or settings."""
    with_nodes = [value for key, value in store.nodes.label_index.labels if key == POOL_LABEL]
    return sorted(dict.fromkeys((DEFAULT_POOL, *with_nodes, *(row.pool for row in store.pools.named))))


def pool(store: StateStore, name: str) -> PoolSummary:
    """Describe a pool's overcommit factors, capacity and usage."""
    nodes = store.nodes
    slots = np.array(sorted(nodes.slots_in_pool(name)), dtype=np.int64)
    offered, taken = (
        np.array([column.gather(slots) for column in columns]) for columns in (nodes.allocatable, nodes.allocated)
    )
    return PoolSummary(
        pool=name,
        overcommit=PoolOvercommit(**store.pools.overcommit(name).formatted()),
        **{key: value for feature in store.features for key, value in feature.describe_pool(name).items()},
        nodes=len(slots),
        offered=capacity_fields(amounts_of(offered.sum(axis=1).tolist(), nodes.capacities.resources)),
        allocated=capacity_fields(amounts_of(taken.sum(axis=1).tolist(), nodes.capacities.resources)),
        overallocated=[nodes.names[slot] for slot in slots[(taken > offered).any(axis=0)][:_POOL_NODES_LISTED]],
    )


def gpus(store: StateStore, slot: int) -> GpuAvailability | None:
    """Describe a node's GPU model and free shares, if it has GPUs."""
    held = store.nodes.entries[slot].gpus
    if not held.count:
        return None
    free = store.nodes.gpus.free_of(slot)[: held.count]
    return GpuAvailability(model=held.model, free_thousandths=[max(0, left) for left in free])


def exclusive_cpus(store: StateStore, slot: int) -> ExclusiveCpus | None:
    """Describe a node's topology policy and its CPUs by NUMA node, if it has the static CPU policy."""
    pool = store.nodes.cpus.pools.get(slot)
    if pool is None:
        return None
    memory = [
        NumaMemory(numa_nodes=list(numa_nodes), free_bytes=pool.memory.free(numa_nodes))
        for numa_nodes in pool.memory.sets()
    ]
    return ExclusiveCpus(topology_policy=pool.policy, total=list(pool.sizes), free=list(pool.free), memory=memory)


def node_head(store: StateStore, slot: int, now_ms: int) -> NodeResponse:
    """Describe a node without its attempts."""
    summary, rows = node(store, slot), _rows_on(store, slot)
    ordered = np.sort(rows[store.attempts.stop_index.gather(rows) != 0])[:NODE_STOPS_MAX]
    orders = [*(instruction_for(store, row) for row in ordered.tolist()), *recorded_stops(store, slot)]
    stops = [order for order in orders if isinstance(order, StopOrder)][:NODE_STOPS_MAX]
    ports = sorted(port for port, holders in store.nodes.port_holders.items() if holders.get(slot, NONE) != NONE)
    displaced_jobs, tied = displaced(store, slot, now_ms) if slot in store.nodes.draining else (None, None)
    return NodeResponse(
        **{name: getattr(summary, name) for name in NodeFields.__struct_fields__},
        allocations=[],
        ports=[format_port(port) for port in ports],
        stops=[PendingStop(id=stop.allocation, epoch=stop.epoch, index=stop.index) for stop in stops],
        displaced=displaced_jobs,
        tied=tied,
        live_drain=_live_drain(store, slot),
    )


def node_attempt_keys(store: StateStore, slot: int) -> Iterator[str]:
    """Return a key for each attempt that is live on a node now. The keys sort by job and ordinal."""
    attempts, rows = store.attempts, _rows_on(store, slot)
    columns = [column.gather(rows).tolist() for column in (attempts.job, attempts.ordinal, attempts.epoch)]
    return map("{:020} {:010} {:020} {}".format, *columns, rows.tolist())


def node_attempt(store: StateStore, slot: int, key: str) -> Attempt | None:
    """Describe the attempt with one of `node_attempt_keys`, or return None if it has ended."""
    _, _, epoch, row = map(int, key.split())
    return _attempt(store, row) if store.nodes.rows[slot].get(row) == epoch else None


def _rows_on(store: StateStore, slot: int) -> Int64s:
    return np.fromiter(store.nodes.rows[slot], dtype=np.int64)


def _live_drain(store: StateStore, slot: int) -> LiveDrain | None:
    batch = store.moves.get(LIVE_DRAIN, store.nodes.names[slot])
    if batch is None:
        return None
    return LiveDrain(batch.id, batch.state, len(batch.waiting), batch.outcomes, batch.code, batch.error)


def _attempt(store: StateStore, row: int) -> Attempt:
    job = store.job_of(row)
    (shown,) = describe_attempts(store.attempts, store.nodes, (job.namespace, job.name), np.array([row]))
    return shown


def desired(store: StateStore, slot: int) -> tuple[tuple[Assignment, ...], tuple[StopOrder, ...]]:
    """Return the node's assignments, and its stop orders whose exits are not reported yet."""
    instructions = [instruction_for(store, row) for row in sorted(store.nodes.rows[slot])]
    assignments = tuple(instruction for instruction in instructions if isinstance(instruction, Assignment))
    stops = tuple(instruction for instruction in instructions if isinstance(instruction, StopOrder))
    return assignments, (*stops, *recorded_stops(store, slot))


def instruction_for(store: StateStore, row: int) -> Assignment | StopOrder:
    """Return the assignment or stop order for a live attempt."""
    attempts, job = store.attempts, store.job_of(row)
    name, epoch = job.allocation(attempts.ordinal[row]), attempts.epoch[row]
    stop_index = attempts.stop_index[row]
    if stop_index and attempts.effective_state(row) is AllocationState.STOPPING and row not in attempts.deferred_ms:
        return StopOrder(name, epoch, stop_index)
    gpus, version = attempts.gpus.get(row), attempts.version[row]
    spec = store.jobs.spec_of(job, version)
    workload = spec.workload
    if workload.task.runtime_class_name == AUTO:
        task = msgspec.structs.replace(workload.task, runtime_class_name=attempts.drivers.get(row) or PROCESS)
        workload = msgspec.structs.replace(workload, task=task)
    devices, cpus = () if gpus is None else gpus.devices, attempts.cpus.get(row, ())
    return Assignment(
        name,
        epoch,
        attempts.attempt[row],
        workload,
        devices,
        job.need if version >= job.revision_start else attempts.need(row),
        ports=attempts.mappings[row] if workload.ports else (),
        labels=spec.rules.labels,
        migration=store.migrations.of(name, epoch) if store.migrations.active else None,
        cpus=cpus,
        mems=attempts.mems(row) if cpus else (),
        priority=spec.priority,
        min_ready_ms=min_ready_ms(spec),
        volumes=store.volumes.assigned(claims_of(workload, attempts.ordinal[row])) if workload.task.volumes else (),
        images=spec.pins.images,
        is_update=bool(spec.pins.images) and job.revision_start > 1,
        restart_policy=spec.restart_policy,
        retries=-1 if spec.backoff_limit < 0 else max(0, spec.backoff_limit - attempts.failures[row]),
        restarts_epoch=_restarted_epoch(store, row, spec) if attempts.restarts[row] else 0,
        streak=attempts.streak[row],
        traceparent=traceparent_of(store, row) if job.traceparent else "",
    )


def _restarted_epoch(store: StateStore, row: int, spec: ResolvedJob) -> int:
    """Return `Assignment.restarts_epoch` for an attempt that follows another of the same revision and run."""
    attempts, before = store.attempts, store.attempts.previous(row)
    if before == NONE or attempts.node[before] != attempts.node[row]:
        return 0
    return attempts.epoch[before] if passes_on_volumes(store, before, spec) else 0


def passes_on_volumes(store: StateStore, row: int, spec: ResolvedJob) -> bool:
    """Return whether an ended attempt leaves its ``emptyDir`` volumes to a successor on the same node."""
    attempts = store.attempts
    return attempts.handed_back_streak(row) > 0 or keeps_its_volumes(attempts.exits.get(row), spec.restart_policy)


def traceparent_of(store: StateStore, row: int) -> str:
    """Return the context of the trace that an attempt belongs to, or "".

    A submission's trace has the first attempt after it of at most `TRACED_ALLOCATIONS_MAX` allocations. It therefore
    stays small for a huge job, and for one that restarts forever.
    """
    attempts, job = store.attempts, store.job_of(row)
    previous = attempts.previous(row)
    previous_epoch = 0 if previous == NONE else attempts.epoch[previous]
    is_first = previous_epoch < job.submitted_index <= attempts.epoch[row] < PROVISIONAL_BASE
    return job.traceparent if is_first and attempts.ordinal[row] < TRACED_ALLOCATIONS_MAX else ""


def recorded_stops(store: StateStore, slot: int) -> tuple[StopOrder, ...]:
    """Return the stop orders for workloads that the state does not know."""
    return tuple(StopOrder(name, epoch, at) for (name, epoch), at in store.nodes.stops.of(slot).items())


def request_for(job: JobRecord, resources: Sequence[str], ordinal: int = 0) -> PlacementRequest:
    """Build the placement request for one allocation of a job. `resources` orders the amounts."""
    spec = job.spec
    return PlacementRequest(
        job.allocation(ordinal),
        vector(job.need, resources),
        job.ports,
        job.per_node,
        spec.node_selector,
        spec.tolerations,
        spec.rules,
        job.incoming,
        spec.gpu_thousandths,
        spec.extended,
        spec.pool,
        spec.profile,
        image=full_name(spec.workload.task.image),
        exclusive_cpus=job.exclusive_cpus,
        bound_bytes=job.bound_bytes,
        is_batch=spec.workload.kind == "batch",
    )
