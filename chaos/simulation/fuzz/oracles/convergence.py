"""Liveness oracles: conditions that a cluster must reach after its faults are healed.

Each `check_*` function returns "" if its condition holds, and otherwise describes the first problem. They restate the
user-facing rules instead of calling the scheduler, so that they can catch its mistakes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from math import inf
from typing import Any, Final, Protocol

from chaos.simulation.fuzz.oracles.placement import may_wait_for_places
from chaos.simulation.fuzz.workloads.generator import (
    EXCLUSIVE_LABELS,
    NEVER_READY,
    PASSWORD,
    Call,
    plan_name,
    qualified_name,
)
from chaos.simulation.fuzz.workloads.job_fields import LABELS
from chaos.simulation.fuzz.workloads.releases import NO_ZONE, RELEASE
from chaos.simulation.os.kernel import Workload
from chaos.simulation.profile import EVICTING_TAINT, SPECIAL_TAINT, NodeProfile
from scheduler.fsm import FSM
from scheduler.model.migration import LIVE_DRAIN, BatchState
from scheduler.model.provisional import is_provisional
from scheduler.model.resources import capacity_fields
from scheduler.model.types import NO_CRON, OUT_OF_SERVICE, AllocationState, NodeState, RestartPolicy, format_taint
from scheduler.state.snapshot import restore_store
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.volumes import claims_of

AttemptKey = tuple[str, int]
"""(allocation, epoch)."""

JobFiles = Mapping[str, Mapping[str, Any]]
"""The last acknowledged job file of each job, by job name."""
LATE_MS: Final = 2_000
"""Allowed lateness of a periodic run: the leader's clock may be 500 ms behind, and commits take time."""
_SPECIAL = SPECIAL_TAINT.partition("=")[0]
NODE_STATE_AFTER = {"cordon": "cordoned", "drain": "draining", "uncordon": "ready"}

_GROUPS = {
    "state": tuple(NODE_STATE_AFTER),
    "label": ("label",),
    "taint": ("taint", "untaint"),
    "evict": ("evict", "unevict"),
}


class ReplicaView(Protocol):
    """A read-only view of a running replica."""

    @property
    def name(self) -> str:
        """The replica's id."""
        ...

    @property
    def leader(self) -> str | None:
        """The leader according to this replica."""
        ...

    @property
    def term(self) -> int:
        """The replica's current term."""
        ...

    @property
    def applied_index(self) -> int:
        """The index of the last applied entry."""
        ...

    @property
    def digest(self) -> str:
        """The digest of the replica's state."""
        ...

    @property
    def state(self) -> FSM:
        """The replica's state machine."""
        ...

    @property
    def sessions(self) -> Collection[str]:
        """The nodes that have a session with this replica."""
        ...

    @property
    def fork(self) -> object | None:
        """The replica's unmerged fork, if it has one."""
        ...

    @property
    def undecided(self) -> Sequence[tuple[str, str]]:
        """The (node, allocation) of each provisional attempt that a connected agent reports as undecided."""
        ...


def check_forks_merged(views: Sequence[ReplicaView]) -> str:
    """Check that no replica has a fork."""
    return next((f"{view.name} has not merged its fork" for view in views if view.fork is not None), "")


def check_attempts_decided(views: Sequence[ReplicaView]) -> str:
    """Check that no agent waits for the decision about a provisional attempt."""
    return next((f"{name} on {node} is still undecided" for view in views for node, name in view.undecided), "")


def check_adopted_revisions(state: FSM, processes: Mapping[str, Mapping[AttemptKey, Workload]]) -> str:
    """Check that an adopted attempt that counts as up to date has the environment of its job's committed version."""
    store = state.store
    for node, running in sorted(processes.items()):
        for key, program in sorted(running.items()):
            row = store.find(*key)
            if is_provisional(key[1]) and store.is_live(row):
                record = store.job_of(row)
                wanted = dict(record.spec.workload.task.env)
                if store.attempts.version[row] >= record.revision_start and not wanted.items() <= program.env.items():
                    return f"{key[0]} was adopted on {node}, but does not run with {wanted}"
    return ""


def check_leader(views: Sequence[ReplicaView], wanted: int, others: Collection[str] = ()) -> str:
    """Check that all replicas run and agree on the term and the leader, which is one of them or one of `others`."""
    if len(views) < wanted:
        return f"only {len(views)} of {wanted} replicas run"
    leaders = sorted({(view.term, view.leader or "nobody") for view in views})
    if len(leaders) > 1 or leaders[0][1] not in {*(view.name for view in views), *others}:
        return "leader: " + ", ".join(f"{view.name} follows {view.leader} in term {view.term}" for view in views)
    return ""


def check_replicas_equal(views: Sequence[ReplicaView]) -> str:
    """Check that all replicas have the same applied index and state digest."""
    if len({view.applied_index for view in views}) > 1:
        return "applied: " + ", ".join(f"{view.name} {view.applied_index}" for view in views)
    if len({view.digest for view in views}) > 1:
        return "digests differ at one index: " + ", ".join(f"{view.name} {view.digest[:12]}" for view in views)
    return ""


def check_sessions(views: Sequence[ReplicaView], nodes: Iterable[str]) -> str:
    """Check that each node is registered and has a session with some replica."""
    held = {node for view in views for node in view.sessions}
    known = views[0].state.store.nodes.slot_of if views else {}
    missing = [node for node in nodes if node not in held or node not in known]
    return f"no session for {', '.join(missing)}" if missing else ""


def check_acknowledged_writes(
    state: FSM, acknowledged: Mapping[str, tuple[str, str, int]], files: Mapping[str, Mapping[str, Any]]
) -> str:
    """Check that no acknowledged write was lost.

    Args:
        state: The state of any replica.
        acknowledged: (job, call kind, log index) by request id.
        files: The acknowledged job files. Stopped jobs and jobs that can finish may have been garbage collected.
    """
    for request, (job, _, index) in acknowledged.items():
        record = state.store.jobs.get(qualified_name(job))
        if record is None:
            if (file := files.get(job)) is None or _can_finish(file):
                continue
            return f"{request} was acknowledged at {index}, but there is no job {job}"
        if record.submitted_index < index and request not in record.requests:
            return f"{request} was acknowledged at {index}, but {job} does not reflect it"
    return ""


def _can_finish(file: Mapping[str, Any]) -> bool:
    """Return whether a job is not periodic, and does not restart every attempt that ends."""
    always_restarts = file["kind"] != "batch" and file.get("restartPolicy", "Always") == "Always"
    return "schedule" not in file and not always_restarts


def check_processes(state: FSM, processes: Mapping[str, Collection[AttemptKey]]) -> str:
    """Check that every process belongs to a live attempt on its node, and every running attempt has a process.

    Args:
        state: The state of a fully caught-up replica.
        processes: The processes on each node, according to its kernel.
    """
    for node, running in sorted(processes.items()):
        allocated = attempts_on(state, node)
        for key in sorted(running):
            if key not in allocated:
                return f"{key[0]} of epoch {key[1]} runs on {node}, but the state has no such attempt there"
    for allocation, epoch, node in missing_processes(state, processes):
        return f"{allocation} of epoch {epoch} is marked running on {node}, but has no process there"
    return ""


def missing_processes(state: FSM, processes: Mapping[str, Collection[AttemptKey]]) -> list[tuple[str, int, str]]:
    """Return (allocation, epoch, node) of the attempts that are shown as running, but have no process."""
    missing = []
    for node, running in sorted(processes.items()):
        for key, shown in sorted(attempts_on(state, node).items()):
            containers = state.store.attempts.containers.get(state.store.find(*key), ())
            is_in_backoff = [container.state for container in containers] == ["waiting"]  # see `restarted-by-node`
            if shown is AllocationState.RUNNING and key not in running and not is_in_backoff:
                missing.append((*key, node))
    return missing


def check_addresses(state: FSM, processes: Mapping[str, Mapping[AttemptKey, Workload]]) -> str:
    """Check that the state has the address with which each running attempt on the bridge network was started."""
    for node, running in sorted(processes.items()):
        for key, attempt_state in sorted(attempts_on(state, node).items()):
            if attempt_state is AllocationState.RUNNING and key in running:
                row = state.store.find(*key)
                spec = state.store.jobs.spec_of(state.store.job_of(row), state.store.attempts.version[row])
                actual, known = running[key].env.get("SKERRY_IP"), state.store.address_of(row)
                if actual != known and (actual or spec.workload.network not in ("host", "none")):
                    return f"{key[0]} of epoch {key[1]} has the address {actual} on {node}, but the state has {known!r}"
    return ""


def check_no_transient_attempts(state: FSM, nodes: Iterable[str]) -> str:
    """Check that no attempt on these nodes is in a transient state: placed, stopping or unknown.

    An attempt that has not started may wait for a secret that does not exist. If its node was lost meanwhile, it stays
    unknown, because a node first reports an attempt when it runs. The same holds for a volume that a wipe destroyed.
    """
    transient = (AllocationState.PLACED, AllocationState.STOPPING, AllocationState.UNKNOWN)
    for node in nodes:
        for key, attempt_state in sorted(attempts_on(state, node).items()):
            row = state.store.find(*key)
            waiting = not state.store.attempts.started_ms[row] and not state.store.attempts.stop_index[row]
            spec = state.store.jobs.spec_of(state.store.job_of(row), state.store.attempts.version[row])
            if waiting and state.store.objects.missing(spec):
                continue
            claims = claims_of(spec.workload, state.store.attempts.ordinal[row])
            if not state.store.attempts.stop_index[row] and any(
                claim in state.store.volumes.missing for claim in claims
            ):
                continue
            if attempt_state in transient:
                return f"{key[0]} of epoch {key[1]} on {node} is still {attempt_state.value}"
    return ""


def check_migrations(state: FSM, processes: Mapping[str, Mapping[AttemptKey, Workload]]) -> str:
    """Check that every migration has ended, and has left no workload paused."""
    for migration in state.store.migrations.active:
        return f"the migration of {migration.allocation} is still in phase {migration.phase}"
    paused = [(key, node) for node, running in sorted(processes.items()) for key in running if running[key].paused]
    return next((f"{key[0]} of epoch {key[1]} is still paused on {node}" for key, node in paused), "")


def check_drains(state: FSM) -> str:
    """Check that live drains have ended, and that no service remains on a draining node when its budget allows a move.

    Services that are in a rollout, have pending allocations or have spent their ``maxUnavailable`` are exempt.
    """
    store = state.store
    for batch in store.moves.running():
        if batch.requester == LIVE_DRAIN:
            return f"the live drain of {batch.scope} has not ended"
    for node, slot in sorted(store.nodes.slot_of.items()):
        entry = store.nodes.entries[slot]
        for row in sorted(store.nodes.rows[slot]) if entry.state is NodeState.DRAINING and not entry.lost_index else ():
            record = store.job_of(row)
            busy = record.rollout.is_active or len(record.pending) > 0 or record.admitted < record.replicas
            unready, update = sum(not store.is_ready(one) for one in record.replica_rows.tolist()), record.spec.update
            busy = busy or (update.is_rolling and store.is_ready(row) and unready >= max(1, update.unavailable_max))
            states = [store.attempts.state(newest) for newest in record.replica_rows.tolist() if newest >= 0]
            active = states.count(AllocationState.RUNNING) + states.count(AllocationState.PLACED)
            if record.spec.workload.kind == "service" and not busy and record.spec.available_min < active:
                return f"{store.allocation_of(row)} is still on {node}, which is drained"
    return ""


def check_rollouts_end(state: FSM) -> str:
    """Check that a job with combined features is in a rollout only if it waits for something.

    That is a promotion, capacity, another job or a lost node, or an allocation that fails or is not restarted. A job
    that was scaled to zero waits for replicas, because its revision has not shown that it works.
    """
    store = state.store
    for record in store.jobs:
        if not record.rollout.is_active or not record.desired or dict(record.spec.rules.labels) != LABELS:
            continue
        rows = [row for row in record.wanted_rows.tolist() if row != NONE]
        is_down = record.admitted < record.replicas or any(
            store.attempts.effective_state(row) is not AllocationState.RUNNING or _has_lost_container(state, row)
            for row in rows
        )
        waits = record.spec.update.canary or len(record.pending) or record.status.awaited or is_down
        if not (waits or _has_failed_attempt(state, record) or may_wait_for_places(store, record)):
            return f"the rollout of {record.id} has not ended"
    return ""


def settled_processes(state: FSM, processes: Mapping[str, Mapping[AttemptKey, Workload]]) -> tuple[Workload, ...]:
    """Return the processes of the running attempts whose job is not in a rollout.

    Periodic jobs are left out, because they change only with their next run.
    """
    found = []
    for node, running in sorted(processes.items()):
        states = attempts_on(state, node)
        for key, process in sorted(running.items()):
            if states.get(key) is not AllocationState.RUNNING:
                continue
            record = state.store.jobs.by_id[_job_of(key)]
            if not record.rollout.is_active and record.spec.cron == NO_CRON:
                found.append(process)
    return tuple(found)


def check_out_of_service(state: FSM) -> str:
    """Check that allocations on out-of-service nodes were replaced or requeued, unless they tolerate the taint."""
    store = state.store
    for node, slot in sorted(store.nodes.slot_of.items()):
        if all(taint.key != OUT_OF_SERVICE for taint in store.nodes.entries[slot].given_taints):
            continue
        for row in sorted(store.nodes.rows[slot]):
            record, ordinal = store.job_of(row), store.attempts.ordinal[row]
            tolerates = any(toleration.key in ("", OUT_OF_SERVICE) for toleration in record.spec.tolerations)
            if _is_wanted(state, row) and not tolerates and ordinal not in record.pending:
                return f"{record.allocation(ordinal)} was not moved off {node}, which is out of service"
    return ""


def check_lost_nodes(state: FSM) -> str:
    """Check that the `stop` and `replace` allocations on lost nodes were replaced or requeued.

    `oracles.placement` relies on the scheduler's own queue, so it cannot see an allocation that never entered it.
    """
    store = state.store
    for node, slot in sorted(store.nodes.slot_of.items()):
        for row in sorted(store.nodes.rows[slot]) if store.nodes.entries[slot].lost_index else ():
            record, ordinal = store.job_of(row), store.attempts.ordinal[row]
            policy = store.jobs.spec_of(record, store.attempts.version[row]).workload.on_disconnect
            is_idle = record.quarantine or record.awaits_first_run or record.status.awaited
            is_replaced = policy != "keep" and record.policy is not RestartPolicy.NEVER
            if is_replaced and _is_wanted(state, row) and not is_idle and ordinal not in record.pending:
                return f"{record.allocation(ordinal)} is not being replaced, although {node} is lost"
    return ""


def _is_wanted(state: FSM, row: int) -> bool:
    """Return whether an attempt is the newest of an allocation that should run, and that may run on another node."""
    record, ordinal = state.store.job_of(row), state.store.attempts.ordinal[row]
    is_movable = not (record.stopped or record.is_system or record.gang_failed)
    return is_movable and record.is_replica(ordinal) and ordinal < record.admitted and record.newest_row(ordinal) == row


def check_locks(state: FSM) -> str:
    """Check that no closed session holds or waits for a lock."""
    for _, row in state.store.locks.named.rows.items():
        closed = [session for session in (row.session, *row.waiting) if session not in state.store.clients]
        if closed:
            return f"{row.lock} is held or awaited by the closed session {closed[0]}"
    return ""


def check_accounting(state: FSM) -> str:
    """Check that node and namespace usage equals the sum over live attempts, and no live allocation is also pending."""
    store = state.store
    for node, slot in sorted(store.nodes.slot_of.items()):
        used, held = Counter(capacity_fields(store.nodes.used(slot))), Counter[str]()
        for row in store.nodes.rows[slot]:
            held.update(capacity_fields(store.attempts.need(row)))
        for name in sorted(used | held):
            if used[name] != held[name]:
                return f"{node} has {used[name]} {name} allocated, but its attempts use {held[name]}"
    live: dict[str, int] = {}
    for record in store.jobs:
        live[record.namespace] = live.get(record.namespace, 0) + record.live
    for row, _ in store.attempts.uncharged.items():
        if not store.is_live(row) or not store.attempts.stop_index[row]:
            return f"an attempt of {store.allocation_of(row)} is exempt from the quota, but is no surplus copy"
        live[store.job_of(row).namespace] -= 1
    for namespace, count in sorted(live.items()):
        held_count = store.placeholders.held_quota(namespace).get("allocations", 0)
        if (counted := store.namespaces.usage.of(namespace).get("allocations", 0) - held_count) != count:
            return f"{count} attempts are live in namespace {namespace}, but {counted} count towards its quota"
    for record in store.jobs:
        duplicates = [
            ordinal
            for ordinal in record.pending.ready()
            if (row := record.newest_row(ordinal)) != NONE
            and store.is_live(row)
            and not store.nodes.entries[store.attempts.node[row]].lost_index
        ]
        if duplicates:
            return f"{record.allocation(duplicates[0])} is pending although it has a live attempt"
    return ""


def check_limit_usage(state: FSM) -> str:
    """Check that the usage of limits, which is kept incrementally, equals the recount after loading a snapshot."""
    store, loaded = state.store, state.empty_store()
    restore_store(loaded, state.index, state.term, state.freeze().chunks())
    for namespace in sorted(store.usage.by_namespace | loaded.usage.by_namespace):
        kept, counted = (
            (source.usage.of(namespace), source.dynamic_ports.held_by(namespace)) for source in (store, loaded)
        )
        if kept != counted:
            return f"namespace {namespace} is charged {kept}, but a recount gives {counted}"
    return ""


def attempts_on(state: FSM, node: str) -> dict[AttemptKey, AllocationState]:
    """Return the states of a node's live attempts, by (allocation, epoch)."""
    store = state.store
    slot = store.nodes.slot_of.get(node)
    if slot is None:
        return {}
    found = {}
    for row in store.nodes.rows[slot]:
        name = store.job_of(row).allocation(store.attempts.ordinal[row])
        found[name, store.attempts.epoch[row]] = store.attempts.effective_state(row)
    return found


def check_job_specs(state: FSM, processes: Mapping[str, Mapping[AttemptKey, Workload]], files: JobFiles) -> str:
    """Check that every job has the replica count, command and environment of its last acknowledged job file.

    Jobs with a custom rollout strategy, failed attempts or a lack of room may still run an older revision. An
    autoscaled job has its own replica count. `oracles.revisions` checks the processes of jobs with combined features.

    Args:
        state: The state of a fully caught-up replica.
        processes: The processes on each node, according to its kernel.
        files: The acknowledged job files.
    """
    files = {name: file for name, file in files.items() if "autoscaling" not in file}
    for name, wanted in files.items():
        record = state.store.jobs.get(qualified_name(name))
        if record is not None and record.spec.replicas != wanted.get("replicas", 0):
            return f"{record.id} has {record.desired} allocations, but its job file specifies {wanted['replicas']}"
    for node, running in sorted(processes.items()):
        for key, program in sorted(running.items()):
            record, file = state.store.jobs.get(_job_of(key)), _file_of(key, files)
            if file is None:
                continue
            allocation, epoch = key
            subject = f"{allocation} of epoch {epoch} runs on {node}"
            if _is_surplus(state, allocation, record, file):
                return f"{subject}, but its job file specifies {file['replicas']}"
            if record is None or _may_run_older_revision(state, record, file):
                continue
            # A value that is not a string refers to a secret, and the fuzzer's secrets all hold the same password.
            wanted = {name: text if isinstance(text, str) else PASSWORD for name, text in file.get("env", {}).items()}
            env = {name: program.env.get(name) for name in wanted}
            if list(program.command) != list(file["command"]) or env != wanted:
                return f"{subject} as {program.command} with {env}, unlike its job file"
    return ""


def _is_surplus(state: FSM, allocation: str, record: JobRecord | None, file: Mapping[str, Any]) -> bool:
    """Return whether an allocation is beyond the job file's replica count, and should have stopped by now."""
    if file.get("podManagementPolicy") == "OrderedReady":  # its scale-down may have to wait; see `oracles.progress`
        return False
    # A rollout that waits for capacity, or for a revision that is never ready, keeps its surge allocations.
    # So does a canary among broken old copies. For such jobs, `oracles.releases` checks that a rollout finishes.
    may_wait = NEVER_READY in file["command"] or RELEASE in file.get("env", ())
    surge = record.rollout.surge if record is not None and (may_wait or _waits_for_capacity(state, record)) else 0
    ordinal = int(allocation.rpartition(".")[2])
    replicas: float = file.get("replicas", inf)
    gaps = () if record is None else record.gaps
    return ordinal in gaps or ordinal >= replicas + len(gaps) + surge


def _waits_for_capacity(state: FSM, record: JobRecord) -> bool:
    return len(record.pending) > 0 or may_wait_for_places(state.store, record)


def _may_run_older_revision(state: FSM, record: JobRecord, file: Mapping[str, Any]) -> bool:
    has_combined_features = file.get("labels") == LABELS
    is_waiting = _waits_for_capacity(state, record)
    return "strategy" in file or has_combined_features or is_waiting or _has_failed_attempt(state, record)


def check_periodic_runs(state: FSM, files: JobFiles, now_ms: int) -> str:
    """Check that no periodic job missed its most recent scheduled time, and that a stopped one has no active run.

    Args:
        state: The state of a fully caught-up replica.
        files: The acknowledged job files. Schedules must have the form "every N seconds".
        now_ms: True wall time.
    """
    for run in state.store.jobs:
        owner = state.store.jobs.get(f"{run.namespace}/{run.spec.owner}")
        if (owner is None or owner.stopped) and not run.stopped and (run.live or len(run.pending)):
            return f"{run.id} is active, although its periodic job was stopped"
    for name, file in sorted(files.items()):
        record = state.store.jobs.get(qualified_name(name))
        if record is None or "schedule" not in file or file.get("suspend"):
            continue
        every_ms = 1_000 * int(file["schedule"].removeprefix("*/").partition(" ")[0])
        silent_ms = now_ms - max(record.runs.due_ms, record.status.time_ms)
        if silent_ms > every_ms + LATE_MS:
            return f"{record.id} should run every {every_ms} ms, but has not run for {silent_ms} ms"
    return ""


def check_anti_affinity(processes: Mapping[str, Iterable[AttemptKey]], files: JobFiles) -> str:
    """Check that no two mutually anti-affine allocations run on the same node."""
    for node, running in sorted(processes.items()):
        exclusive = [
            key[0] for key in sorted(running) if (_file_of(key, files) or {}).get("labels") == EXCLUSIVE_LABELS
        ]
        if len(exclusive) > 1:
            return f"{' and '.join(exclusive)} run on {node} despite their anti-affinity"
    return ""


def check_node_constraints(
    processes: Mapping[str, Iterable[AttemptKey]], files: JobFiles, nodes: Mapping[str, NodeProfile]
) -> str:
    """Check that every process runs on a node that matches its pool, node selector and tolerations.

    The releases of one job may select different nodes, so `oracles.releases` checks those.
    """
    for node, running in sorted(processes.items()):
        node_spec, labels = nodes[node], {**nodes[node].labels, "skerry/node": node}
        if node_spec.topology_policy:
            labels["skerry/cpu-policy"] = "static"
        for key in sorted(running):
            file = _file_of(key, files)
            if file is None or RELEASE in file.get("env", ()):
                continue
            if file.get("kind") == "system" and file.get("nodeSelector", {}).get("zone") == NO_ZONE:
                continue  # its rollout stalls, and the earlier revision keeps its nodes
            if file.get("pool", "default") not in (node_spec.pool, "all"):
                return f"{key[0]} runs on {node}, which is in pool {node_spec.pool}"
            if any(labels.get(name) != value for name, value in file.get("nodeSelector", {}).items()):
                return f"{key[0]} runs on {node}, whose labels are {labels}"
            tolerated = [
                toleration for toleration in file.get("tolerations", ()) if toleration.get("key", _SPECIAL) == _SPECIAL
            ]
            if node_spec.taints and not tolerated:
                return f"{key[0]} runs on {node}, which has the taints {node_spec.taints}"
    return ""


def check_node_records(state: FSM, millicores: Mapping[str, int], operations: Mapping[str, Iterable[Call]]) -> str:
    """Check that each node's record matches its agent's configuration and the operators' last requests.

    Args:
        state: The state of a fully caught-up replica.
        millicores: Each agent's configured CPU capacity.
        operations: Operator requests per node, in log order. Omits nodes with a request of unknown outcome.
    """
    for node, cpu in sorted(millicores.items()):
        entry = state.registration(node)
        if entry is None or entry.lost_index:
            return f"{node} is not registered"
        if entry.capacity.cpu_millicores != cpu:
            return f"{node} is registered with {entry.capacity.cpu_millicores} millicores, but its agent has {cpu}"
        last = {
            group: call.kind
            for call in operations.get(node, ())
            for group, kinds in _GROUPS.items()
            if call.kind in kinds
        }
        if "state" in last and entry.state.value != _expected_state(state, node, last["state"]):
            return f"{node} is {entry.state.value}, but the last operation was {last['state']}"
        if "label" in last and entry.all_labels().get("touched") != "yes":
            return f"{node} lost the label that it was given"
        for group, taint in (("taint", SPECIAL_TAINT), ("evict", EVICTING_TAINT)):
            given = any(format_taint(given_taint) == taint for given_taint in entry.given_taints)
            if group in last and (last[group] == group) != given:
                return f"{node} has the taints {entry.given_taints}, but the last operation was {last[group]}"
    return ""


def _expected_state(state: FSM, node: str, operation: str) -> str:
    """Return the state of a node after its last operation. A live drain that failed leaves it cordoned."""
    live_drain = state.store.moves.get(LIVE_DRAIN, node)
    has_failed = operation == "drain" and live_drain is not None and live_drain.state is BatchState.FAILED
    return NODE_STATE_AFTER["cordon" if has_failed else operation]


def _job_of(key: AttemptKey) -> str:
    return key[0].rpartition(".")[0]


def _file_of(key: AttemptKey, files: JobFiles) -> Mapping[str, Any] | None:
    return files.get(plan_name(_job_of(key)))


def _has_lost_container(state: FSM, row: int) -> bool:
    """Return whether a container has failed under `restartPolicy: Never`, which keeps its pod unready for good."""
    store = state.store
    exits = [container.last_exit for container in store.attempts.containers.get(row, ()) if container.state == "exited"]
    return store.job_of(row).spec.restart_policy == "Never" and any(
        last_exit is not None and last_exit.code != 0 for last_exit in exits
    )


def _has_failed_attempt(state: FSM, record: JobRecord) -> bool:
    attempts = state.store.attempts
    rows = [row for ordinal in range(record.replicas) for row in attempts.chain(record.newest_row(ordinal))]
    return any(attempts.state(row) is AllocationState.FAILED for row in rows)
