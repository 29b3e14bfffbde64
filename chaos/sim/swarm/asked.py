from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, Protocol

from chaos.sim.swarm.load import Call
from chaos.sim.swarm.names import job_of, target_of
from chaos.sim.swarm.oracle import Key
from chaos.sim.swarm.profile import EVICTING_TAINT, SPECIAL_TAINT, NodeShape
from chaos.sim.swarm.rivals import LOUD
from scheduler.model import AllocationState
from scheduler.state import State
from scheduler.state.jobs import JobRecord
from scheduler.taints import spelled

Files = Mapping[str, Mapping[str, Any]]
"""The last acknowledged job file of each job, by job name."""
LATE_MS: Final = 2_000
"""Allowed lateness of a periodic run: the leader's clock may be 500 ms behind, and commits take time."""
_SPECIAL = SPECIAL_TAINT.partition("=")[0]
STATES = {"cordon": "cordoned", "drain": "draining", "uncordon": "ready"}


class Program(Protocol):
    """A running process, as it was started."""

    @property
    def command(self) -> tuple[str, ...]:
        """The command and its arguments."""
        ...

    @property
    def env(self) -> Mapping[str, str]:
        """The environment, including the variables added by the node."""
        ...


def outdated(state: State, processes: Mapping[str, Mapping[Key, Program]], files: Files) -> str:
    """Check that every job has the replica count, command and environment of its last acknowledged job file.

    Jobs with a custom rollout strategy, pending allocations or failed attempts may still run an older revision.

    Args:
        state: The state of a fully caught-up replica.
        processes: The processes on each node, according to its kernel.
        files: The acknowledged job files.
    """
    for name, wanted in files.items():
        record = state.books.jobs.get(job_of(name))
        if record is not None and record.replicas != wanted["replicas"]:
            return f"{record.id} has {record.replicas} allocations, but its job file specifies {wanted['replicas']}"
    for node, running in sorted(processes.items()):
        for key, program in sorted(running.items()):
            record, file = state.books.jobs.get(_job_of(key)), _file_of(key, files)
            if file is not None and int(key[0].rpartition(".")[2]) >= file["replicas"]:
                return f"{key[0]} of epoch {key[1]} runs on {node}, but its job file specifies {file['replicas']}"
            if record is None or file is None or "strategy" in file or len(record.waiting) or _fails(state, record):
                continue
            env = {name: program.env.get(name) for name in file.get("env", {})}
            if (list(program.command), env) != (list(file["command"]), file.get("env", {})):
                return f"{key[0]} of epoch {key[1]} runs on {node} as {program.command} with {env}, unlike its job file"
    return ""


def overslept(state: State, files: Files, now_ms: int) -> str:
    """Check that no periodic job missed its most recent scheduled time.

    Args:
        state: The state of a fully caught-up replica.
        files: The acknowledged job files. Schedules must have the form "every N seconds".
        now_ms: True wall time.
    """
    for name, file in sorted(files.items()):
        record = state.books.jobs.get(job_of(name))
        if record is None or "schedule" not in file:
            continue
        every_ms = 1_000 * int(file["schedule"].removeprefix("*/").partition(" ")[0])
        standing = record.standing
        silent_ms = now_ms - max(standing.run_ms, standing.time_ms)
        if silent_ms > every_ms + LATE_MS:
            return f"{record.id} should run every {every_ms} ms, but has not run for {silent_ms} ms"
    return ""


def crowded(processes: Mapping[str, Iterable[Key]], files: Files) -> str:
    """Check that no two mutually anti-affine allocations run on the same node."""
    for node, running in sorted(processes.items()):
        loud = [key[0] for key in sorted(running) if (_file_of(key, files) or {}).get("labels") == LOUD]
        if len(loud) > 1:
            return f"{' and '.join(loud)} run on {node} despite their anti-affinity"
    return ""


def misplaced(processes: Mapping[str, Iterable[Key]], files: Files, nodes: Mapping[str, NodeShape]) -> str:
    """Check that every process runs on a node that matches its pool, node selector and tolerations."""
    for node, running in sorted(processes.items()):
        shape, labels = nodes[node], {**nodes[node].labels, "skerry/node": node}
        for key in sorted(running):
            if (file := _file_of(key, files)) is None:
                continue
            if file.get("pool", "default") not in (shape.pool, "all"):
                return f"{key[0]} runs on {node}, which is in pool {shape.pool}"
            if any(labels.get(name) != value for name, value in file.get("nodeSelector", {}).items()):
                return f"{key[0]} runs on {node}, whose labels are {labels}"
            bears = [each for each in file.get("tolerations", ()) if each.get("key", _SPECIAL) == _SPECIAL]
            if shape.taints and not bears:
                return f"{key[0]} runs on {node}, which has the taints {shape.taints}"
    return ""


def misknown(state: State, millicores: Mapping[str, int], orders: Mapping[str, Iterable[Call]]) -> str:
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
            group: call.kind for call in orders.get(node, ()) for group, kinds in _GROUPS.items() if call.kind in kinds
        }
        if "state" in last and entry.state.value != STATES[last["state"]]:
            return f"{node} is {entry.state.value}, but the last operation was {last['state']}"
        if "label" in last and entry.all_labels().get("touched") != "yes":
            return f"{node} lost the label that it was given"
        for group, taint in (("taint", SPECIAL_TAINT), ("evict", EVICTING_TAINT)):
            given = any(spelled(each) == taint for each in entry.given_taints)
            if group in last and (last[group] == group) != given:
                return f"{node} has the taints {entry.given_taints}, but the last operation was {last[group]}"
    return ""


_GROUPS = {"state": tuple(STATES), "label": ("label",), "taint": ("taint", "untaint"), "evict": ("evict", "unevict")}


def _job_of(key: Key) -> str:
    return key[0].rpartition(".")[0]


def _file_of(key: Key, files: Files) -> Mapping[str, Any] | None:
    return files.get(target_of(_job_of(key)))


def _fails(state: State, record: JobRecord) -> bool:
    attempts = state.books.attempts
    rows = [row for ordinal in range(record.replicas) for row in attempts.chain(record.newest_row(ordinal))]
    return any(attempts.state(row) is AllocationState.FAILED for row in rows)
