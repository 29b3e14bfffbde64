"""Apply Migrate, ReportMigration and AbortMigration: migrate an allocation to another node.

The two agents do the work and report each step, and the log decides. `scheduler.model.migration` shows the phases.
One entry, the *commit*, makes the destination the allocation's owner. A live destination runs only after that entry,
and a paused source runs again only after an abort. The log holds only one of the two. If the agents agreed on the
switch between themselves, a broken connection would leave each unsure whether the other copy runs.

The destination is an ordinary attempt, so it holds its capacity, ports and quota from the start, and is stopped and
released like any other. Until the commit, it sits behind the source in the allocation's chain of attempts. Rollouts,
budgets and restarts therefore see only the source, and need no rules for migrations. Instead, after every command,
`follow` aborts the migrations that the command has made pointless.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import numpy as np
from msgspec.structs import replace

from scheduler.model.choices import Choice
from scheduler.model.commands import AbortMigration, Migrate, Placement, Plan, ReportMigration
from scheduler.model.containers.drivers import AVAILABLE, CRIU, DRIVERS, OCI, PROCESS, driver_label
from scheduler.model.containers.task import is_pod
from scheduler.model.migration import RESTART, STOP_START, WHY_CHARS_MAX, Migration, MigrationReport, Phase, Step
from scheduler.model.shares import is_within_share, namespace_of
from scheduler.model.types import AllocationState, RestartPolicy
from scheduler.state.apply.placement.checks import check_rules, ignoring_attempts
from scheduler.state.apply.placement.plan_apply import bind_event
from scheduler.state.apply.placement.preemption import Rejection
from scheduler.state.blame import WorkingOn
from scheduler.state.evaluations import next_attempt
from scheduler.state.results import Change, MigrationResult, Result
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord

ACTIVE_MAX: Final = 128
PER_NODE_MAX: Final = 8
"""Migrations in progress from or to one node. A job has at most one."""
HINTS: Final = {
    "no-such-allocation": "see `skerry job show`",
    "cannot-migrate": "`skerry node drain` replaces allocations that cannot be migrated",
    "migration-busy": "retry later",
    "destination-refused": "choose another node",
}


def migrate(store: StateStore, index: int, command: Migrate, requester: str = "") -> MigrationResult:
    """Reserve the destination and begin a migration, or change nothing. A repeated command finds the first."""
    same = store.migrations.of(command.allocation, command.epoch)
    if same is not None and (same.source_epoch, same.destination) == (command.epoch, command.node):
        return MigrationResult(index=index, migration=same.id)
    if (found := check_migrate(store, command)) is not None:
        return MigrationResult(index=index, code=found[0], message=found[1], hint=HINTS[found[0]])
    job, ordinal = store.locate(command.allocation)
    assert job is not None, "a checked migration names a job"
    placement, slot = _placement(store, job, ordinal, command.node), store.nodes.slot_of[command.node]
    row = store.place(job, ordinal, slot, index=index, time_ms=command.time_ms, behind=True)
    store.attempts.note_choice(row, Choice("migrated"))
    plan = Plan((), "migration", command.reason, command.time_ms, store.shards.epoch)
    kind, fields = bind_event(store, plan, placement, job, row, index)
    migration = Migration(
        index,
        command.allocation,
        command.epoch,
        store.nodes.names[store.attempts.node[job.newest_row(ordinal)]],
        command.node,
        store.nodes.entries[slot].address,
        command.reason,
        command.live_only,
        command.time_ms,
        command.time_ms + command.timeout_ms,
    )
    reserved = _save(store, migration, index, requester=requester)
    changes = ((kind, {**fields, "migrates": command.epoch}), reserved)
    return MigrationResult(index=index, migration=index, changes=changes)


def check_migrate(store: StateStore, command: Migrate) -> Rejection | None:
    """Return why the migration cannot begin now, or None. Changes nothing."""
    return check_source(store, command.allocation, command.epoch) or _check_destination(store, command)


def check_source(store: StateStore, allocation: str, epoch: int) -> Rejection | None:
    """Return why this attempt cannot be migrated to any node now, or None."""
    job, ordinal = store.locate(allocation)
    if job is None or not job.wants(ordinal):
        return "no-such-allocation", f"there is no allocation {allocation}"
    if why := _immovable(job):
        return "cannot-migrate", f"{allocation} cannot be migrated: {why}"
    attempts, row = store.attempts, job.newest_row(ordinal)
    if row == NONE or attempts.epoch[row] != epoch or not attempts.is_ready(row):
        return "cannot-migrate", f"{allocation} cannot be migrated: it is not running and ready"
    if attempts.version[row] < job.revision_start and job.spec.update.on_delete and not job.rollout.is_active:
        return "cannot-migrate", f"{allocation} cannot be migrated: it runs an earlier revision (OnDelete)"
    if job.rollout.is_active or ordinal >= job.replicas or not job.is_current(attempts.version[row], epoch):
        return "migration-busy", f"{job.id} is being updated"
    if any(migration.allocation.rpartition(".")[0] == job.id for migration in store.migrations.active):
        return "migration-busy", f"an allocation of {job.id} is being migrated"
    if not _has_room(store, job, store.migrations.active, ACTIVE_MAX):
        return "migration-busy", f"{len(store.migrations.active)} migrations are in progress"
    return _check_node_limit(store, job, store.nodes.names[attempts.node[row]])


def _immovable(job: JobRecord) -> str:
    reasons = (
        (job.stopped or bool(job.quarantine), "its job is stopped or quarantined"),
        (job.is_system, "a system job has one allocation on each node"),
        (job.is_pinned, "its local volume is on this node"),
        (job.spec.gang, "the members of a gang are placed together"),
        (job.spec.is_available, "its job has consistency: available"),
    )
    return next((why for applies, why in reasons if applies), "")


def _check_node_limit(store: StateStore, job: JobRecord, node: str) -> Rejection | None:
    active = [migration for migration in store.migrations.active if node in (migration.source, migration.destination)]
    if not _has_room(store, job, active, PER_NODE_MAX):
        return "migration-busy", f"{node} takes part in {len(active)} migrations"
    return None


def _has_room(store: StateStore, job: JobRecord, active: Iterable[Migration], total: int) -> bool:
    holders = [namespace_of(migration.allocation) for migration in active]
    return is_within_share(job.namespace, holders, total)


def _check_destination(store: StateStore, command: Migrate) -> Rejection | None:
    job, ordinal = store.locate(command.allocation)
    assert job is not None, "the source was checked"
    source, slot = job.newest_row(ordinal), store.nodes.slot_of.get(command.node)
    if slot is None:
        return "destination-refused", f"{command.node} is not registered"
    if any(store.attempts.node[row] == slot and store.is_live(row) for row in store.attempts.chain(source)):
        code = "destination-refused" if store.attempts.node[source] == slot else "migration-busy"
        return code, f"{command.allocation} has an attempt on {command.node} already"
    with ignoring_attempts(store, [source]):
        found = check_rules(store, job, ordinal, _placement(store, job, ordinal, command.node))
    if found is not None:
        return "destination-refused", f"{command.allocation} cannot go to {command.node}: {found[1]}"
    return _check_node_limit(store, job, command.node)


def _placement(store: StateStore, job: JobRecord, ordinal: int, node: str) -> Placement:
    generation = store.nodes.entries[store.nodes.slot_of[node]].generation
    return Placement(job.allocation(ordinal), next_attempt(job, store.attempts, ordinal), job.version, node, generation)


def report(store: StateStore, index: int, command: ReportMigration) -> Result:
    """Advance migrations by a node's reports."""
    changes = []
    for reported in command.reports:
        before = store.migrations.get(reported.id)
        if before is None:
            continue
        with WorkingOn(allocation=before.allocation):
            if after := _reported(store, before, command.node, reported, index, command.time_ms):
                source_lost = reported.step is Step.NOT_RESUMED and command.node == before.source
                changes.append(_save(store, after, index, command.time_ms, source_lost=source_lost))
    return Result(index=index, changes=tuple(changes))


def _reported(
    store: StateStore, migration: Migration, node: str, report: MigrationReport, index: int, time_ms: int
) -> Migration | None:
    """Act on a report and return the new record, or return None if the report does not fit the phase."""
    role = {migration.source: "source", migration.destination: "destination"}.get(node)
    match role, report.step, migration.phase:
        case "source", Step.OFFERED, Phase.RESERVED:
            return _choose_method(store, migration, report, index)
        case "destination", Step.PREPARED, Phase.PREPARING if migration.is_live:
            pinned = replace(migration, destination_certificate=report.certificate, port=report.port)
            return replace(pinned, phase=Phase.TRANSFERRING)
        case "destination", Step.PREPARED, Phase.PREPARING if migration.method == STOP_START:
            if violation := store.budgets.violation([store.find(migration.allocation, migration.source_epoch)]):
                return _abort(store, migration, f"a restart would violate {violation}", index)
            _stop(store, migration, migration.source_epoch, f"it was migrated: {migration.reason}", index)
            return replace(migration, phase=Phase.STOPPING, stopped_ms=time_ms)
        case "destination", Step.RECEIVED, Phase.TRANSFERRING:
            if store.attempts.lost_index[store.find(migration.allocation, migration.id)]:  # the report was delayed
                return _abort(store, migration, f"{node} was lost", index)
            return _commit(store, replace(migration, size_bytes=report.size_bytes), index)
        case "destination", Step.RESUMED, Phase.COMMITTED:
            return replace(migration, phase=Phase.SUCCEEDED, downtime_ms=report.downtime_ms)
        case "source", Step.RESUMED, Phase.ABORTING:
            return replace(migration, phase=Phase.FAILED)
        case ("destination", Step.NOT_RESUMED, Phase.COMMITTED) | ("source", Step.NOT_RESUMED, Phase.ABORTING):
            why = f"it could not be resumed on {node}, and lost its memory state: {report.why}"
            _stop(store, migration, migration.id if role == "destination" else migration.source_epoch, why, index)
            return replace(migration, phase=Phase.FAILED, error="; ".join(filter(None, (migration.error, why))))
        case "source", Step.FAILED, Phase.ABORTING:  # the destination has only seen its connection close
            return replace(migration, error=f"{migration.error}; {node}: {report.why}"[-2 * WHY_CHARS_MAX :])
        case str(), Step.FAILED, Phase.RESERVED | Phase.PREPARING | Phase.TRANSFERRING:
            return _abort(store, migration, f"{node}: {report.why}", index)
    return None


def _has_criu(store: StateStore, node: str) -> bool:
    entry = store.nodes.entry(node)
    return entry is not None and entry.all_labels().get(driver_label(CRIU)) == AVAILABLE


def _unsavable(job: JobRecord) -> str:
    """Return why no driver could migrate the job's allocations live, or ""."""
    if is_pod(job.spec.workload.task):
        return "a job with several containers, sidecars or pod_resources cannot be saved"
    if job.spec.gpu_thousandths > 0:
        return "the state of a GPU cannot be saved"
    if any(volume.empty_dir or volume.host_path for volume in job.spec.workload.task.volumes):
        return "its volumes stay on the node"
    return ""


def may_keep_memory(store: StateStore, row: int) -> bool:
    """Return whether a live attempt's job and driver allow a live migration. Only the node's offer is certain."""
    job, driver = store.job_of(row), store.attempts.drivers.get(row, PROCESS)
    if _immovable(job) or _unsavable(job):
        return False
    if driver == OCI:
        return _has_criu(store, store.nodes.names[store.attempts.node[row]])
    return DRIVERS[driver].live_migration != "no"


def nodes_unable_to_restore(store: StateStore, row: int) -> list[str]:
    """Return the nodes that may run a live attempt's driver, but could not restore the memory that its node can save.

    Only CRIU is optional. Every other live method is part of its driver, which placement already requires.
    """
    if store.attempts.drivers.get(row) != OCI or not may_keep_memory(store, row):
        return []
    return [node for node in store.nodes.slot_of if not _has_criu(store, node)]


def _choose_method(store: StateStore, migration: Migration, offer: MigrationReport, index: int) -> Migration:
    job = store.job_of(store.find(migration.allocation, migration.source_epoch))
    workload = job.spec.workload
    obstacles = (
        (not offer.method, "its driver cannot save memory state"),
        (offer.method == CRIU and not _has_criu(store, migration.destination), "CRIU does not work on the destination"),
    )
    note = _unsavable(job) or next((why for applies, why in obstacles if applies), "")
    if not note:
        return replace(migration, phase=Phase.PREPARING, method=offer.method, source_certificate=offer.certificate)
    migration = replace(migration, note=note)
    if migration.live_only:
        return _abort(store, migration, f"a live migration is not possible: {note}", index)
    if workload.kind != "service" or job.policy is RestartPolicy.NEVER:
        return _abort(store, migration, f"a restart would lose its progress, and {note}", index)
    method = RESTART if workload.on_disconnect == "replace" else STOP_START
    return replace(migration, phase=Phase.PREPARING, method=method)


def abort(store: StateStore, index: int, command: AbortMigration) -> Result:
    """Abort a migration, unless it is past the point where that is possible."""
    migration = store.migrations.get(command.id)
    if migration is None or not can_abort(migration):
        return Result(index=index)
    with WorkingOn(allocation=migration.allocation):
        aborted = _abort(store, migration, command.why, index)
        return Result(index=index, changes=(_save(store, aborted, index, command.time_ms),))


def can_abort(migration: Migration) -> bool:
    """Return whether an abort would end the migration. A paused workload needs its record until it is resumed."""
    return not (migration.is_live and migration.phase in (Phase.COMMITTED, Phase.ABORTING))


def follow(store: StateStore, index: int, time_ms: int, *, is_blind: bool) -> list[Change]:
    """Advance or abort the migrations whose job, attempts or nodes the command at `index` has changed.

    While the leader `is_blind`, the loss of a node says little. It counts if the node is still lost afterwards.
    """
    changes = []
    for before in store.migrations.active:
        with WorkingOn(allocation=before.allocation):
            after = _followed(store, before, index, time_ms, is_blind=is_blind)
            if after is not before:
                changes.append(_save(store, after, index, time_ms))
    return changes


def _followed(store: StateStore, migration: Migration, index: int, time_ms: int, *, is_blind: bool) -> Migration:
    source, destination = (store.find(migration.allocation, epoch) for epoch in (migration.source_epoch, migration.id))
    if migration.phase is Phase.ABORTING:
        return replace(migration, phase=Phase.FAILED) if _ended(store, source) else migration
    if migration.phase is Phase.COMMITTED:
        if destination != NONE and store.attempts.state(destination) is AllocationState.COMPLETE:
            return replace(migration, phase=Phase.SUCCEEDED)
        if ended := _ended(store, destination):
            return replace(
                migration, phase=Phase.FAILED, error=f"after the migration was committed, the new attempt {ended}"
            )
        if not migration.is_live and store.attempts.is_ready(destination):
            return replace(migration, phase=Phase.SUCCEEDED, downtime_ms=max(0, time_ms - migration.stopped_ms))
        return migration
    if why := _obstacle(store, migration, source, destination, is_blind=is_blind):
        return _abort(store, migration, why, index)
    if migration.method == RESTART and store.attempts.is_ready(destination):
        return replace(_commit(store, migration, index), phase=Phase.SUCCEEDED)
    if migration.phase is Phase.STOPPING and not store.is_live(source):
        return _commit(store, migration, index)
    return migration


def _obstacle(store: StateStore, migration: Migration, source: int, destination: int, *, is_blind: bool) -> str:
    """Return why a migration that is not committed yet must be aborted, or ""."""
    (job, ordinal), attempts = store.locate(migration.allocation), store.attempts
    if job is None or job.stopped or not job.wants(ordinal):
        return "the job was stopped or scaled down"
    if ended := _ended(store, destination):
        return f"the new attempt {ended}"
    is_current = job.is_current(attempts.version[destination], migration.source_epoch)
    if not is_current or attempts.priority[destination] != job.spec.priority or _immovable(job):
        return "the job was changed"
    if migration.phase is not Phase.STOPPING and (ended := _ended(store, source)):
        return f"the old attempt {ended}"
    if is_blind and store.is_live(source) and not attempts.fence[source]:  # a fenced source ends with its lease
        return ""
    lost = [attempts.node[row] for row in (source, destination) if attempts.lost_index[row]]
    return f"{store.nodes.names[lost[0]]} was lost" if lost else ""


def _ended(store: StateStore, row: int) -> str:
    """Describe how an attempt ended or that it must stop. Return "" if it is still wanted."""
    if row == NONE or store.attempts.stop_index[row]:
        return "was stopped"
    end = store.attempts.exits.get(row)
    return "" if end is None else f"ended: {': '.join(filter(None, (end.reason, end.detail)))}"[:WHY_CHARS_MAX]


def _commit(store: StateStore, migration: Migration, index: int) -> Migration:
    """Make the destination the allocation's newest attempt, and stop the source."""
    _stop(store, migration, migration.source_epoch, f"it was migrated: {migration.reason}", index)
    store.promote(store.find(migration.allocation, migration.id))
    return replace(migration, phase=Phase.COMMITTED)


def _abort(store: StateStore, migration: Migration, why: str, index: int) -> Migration:
    if migration.phase is not Phase.COMMITTED:
        _stop(store, migration, migration.id, "its migration was aborted", index)
    source = store.find(migration.allocation, migration.source_epoch)
    may_be_paused = migration.phase is Phase.TRANSFERRING and not _ended(store, source)
    return replace(migration, phase=Phase.ABORTING if may_be_paused else Phase.FAILED, error=why)


def _stop(store: StateStore, migration: Migration, epoch: int, cause: str, index: int) -> None:
    row = store.find(migration.allocation, epoch)
    if store.is_live(row):
        store.attempts.note_cause([row], cause)
        store.order_stop_rows(np.array([row], dtype=np.int64), index)
        store.update_pending(store.job_of(row), store.attempts.ordinal[row])


def _save(
    store: StateStore,
    migration: Migration,
    index: int,
    time_ms: int = 0,
    *,
    requester: str = "",
    source_lost: bool = False,
) -> Change:
    """Store the record, have it sent to both agents, and return its trace event."""
    if migration.phase in (Phase.SUCCEEDED, Phase.FAILED):
        migration = replace(migration, ended_ms=time_ms, source_certificate=b"", destination_certificate=b"")
    store.migrations.put(migration)
    for node in (migration.source, migration.destination):
        if (slot := store.nodes.slot_of.get(node)) is not None:
            store.nodes.touch_stops(slot, index)
    return "migrate", {
        "do": migration.phase.value,
        "index": index,
        "id": migration.id,
        "allocation": migration.allocation,
        "job": migration.allocation.rpartition(".")[0],
        "source_epoch": migration.source_epoch,
        "source": migration.source,
        "destination": migration.destination,
        "method": migration.method,
        "why": migration.error or migration.reason,
        "requester": requester,
        "source_lost": source_lost,
    }
