from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, Protocol

from chaos.sim.swarm.load import Call
from chaos.sim.swarm.names import qualified_name, plan_name
from chaos.sim.swarm.oracle import AttemptKey
from chaos.sim.swarm.profile import EVICTING_TAINT, SPECIAL_TAINT, NodeProfile
from chaos.sim.swarm.rivals import EXCLUSIVE_LABELS
from scheduler.model import AllocationState
from scheduler.state import FSM
from scheduler.state.jobs import JobRecord
from scheduler.taints import format_taint

JobFiles = Mapping[str, Mapping[str, Any]]
"""The last acknowledged job file of each job, by job name."""
LATE_MS: Final = 2_000
"""Allowed lateness of a periodic run: the leader's clock may be 500 ms behind, and commits take time."""
_SPECIAL = SPECIAL_TAINT.partition("=")[0]
NODE_STATE_AFTER = {"cordon": "cordoned", "drain": "draining", "uncordon": "ready"}


class RunningProcess(Protocol):
    """A running process, as it was started."""

    @property
    def command(self) -> tuple[str, ...]:
        """The command and its arguments."""
        ...

    @property
    def env(self) -> Mapping[str, str]:
        """The environment, including the variables added by the node."""
        ...


def check_job_specs(state: FSM, processes: Mapping[str, Mapping[AttemptKey, RunningProcess]], files: JobFiles) -> str:
    """Check that every job has the replica count, command and environment of its last acknowledged job file.

    Jobs with a custom rollout strategy, pending allocations or failed attempts may still run an older revision.

    Args:
        state: The state of a fully caught-up replica.
        processes: The processes on each node, according to its kernel.
        files: The acknowledged job files.
    """
    for name, wanted in files.items():
        record = state.store.jobs.get(qualified_name(name))
        if record is not None and record.replicas != wanted["replicas"]:
            return f"{record.id} has {record.replicas} allocations, but its job file specifies {wanted['replicas']}"
    for node, running in sorted(processes.items()):
        for key, program in sorted(running.items()):
            record, file = state.store.jobs.get(_job_of(key)), _file_of(key, files)
            if file is not None and int(key[0].rpartition(".")[2]) >= file["replicas"]:
                return f"{key[0]} of epoch {key[1]} runs on {node}, but its job file specifies {file['replicas']}"
            if (
                record is None
                or file is None
                or "strategy" in file
                or len(record.pending)
                or _has_failed_attempt(state, record)
            ):
                continue
            env = {name: program.env.get(name) for name in file.get("env", {})}
            if (list(program.command), env) != (list(file["command"]), file.get("env", {})):
                return f"{key[0]} of epoch {key[1]} runs on {node} as {program.command} with {env}, unlike its job file"
    return ""


def check_periodic_runs(state: FSM, files: JobFiles, now_ms: int) -> str:
    """Check that no periodic job missed its most recent scheduled time.

    Args:
        state: The state of a fully caught-up replica.
        files: The acknowledged job files. Schedules must have the form "every N seconds".
        now_ms: True wall time.
    """
    for name, file in sorted(files.items()):
        record = state.store.jobs.get(qualified_name(name))
        if record is None or "schedule" not in file:
            continue
        every_ms = 1_000 * int(file["schedule"].removeprefix("*/").partition(" ")[0])
        standing = record.status
        silent_ms = now_ms - max(standing.run_ms, standing.time_ms)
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
    """Check that every process runs on a node that matches its pool, node selector and tolerations."""
    for node, running in sorted(processes.items()):
        node_spec, labels = nodes[node], {**nodes[node].labels, "skerry/node": node}
        for key in sorted(running):
            if (file := _file_of(key, files)) is None:
                continue
            if file.get("pool", "default") not in (node_spec.pool, "all"):
                return f"{key[0]} runs on {node}, which is in pool {node_spec.pool}"
            if any(labels.get(name) != value for name, value in file.get("nodeSelector", {}).items()):
                return f"{key[0]} runs on {node}, whose labels are {labels}"
            tolerated = [each for each in file.get("tolerations", ()) if each.get("key", _SPECIAL) == _SPECIAL]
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
        if "state" in last and entry.state.value != NODE_STATE_AFTER[last["state"]]:
            return f"{node} is {entry.state.value}, but the last operation was {last['state']}"
        if "label" in last and entry.all_labels().get("touched") != "yes":
            return f"{node} lost the label that it was given"
        for group, taint in (("taint", SPECIAL_TAINT), ("evict", EVICTING_TAINT)):
            given = any(format_taint(each) == taint for each in entry.given_taints)
            if group in last and (last[group] == group) != given:
                return f"{node} has the taints {entry.given_taints}, but the last operation was {last[group]}"
    return ""


_GROUPS = {
    "state": tuple(NODE_STATE_AFTER),
    "label": ("label",),
    "taint": ("taint", "untaint"),
    "evict": ("evict", "unevict"),
}


def _job_of(key: AttemptKey) -> str:
    return key[0].rpartition(".")[0]


def _file_of(key: AttemptKey, files: JobFiles) -> Mapping[str, Any] | None:
    return files.get(plan_name(_job_of(key)))


def _has_failed_attempt(state: FSM, record: JobRecord) -> bool:
    attempts = state.store.attempts
    rows = [row for ordinal in range(record.replicas) for row in attempts.chain(record.newest_row(ordinal))]
    return any(attempts.state(row) is AllocationState.FAILED for row in rows)
