"""Convert a state, including derived data, to plain values, to compare a restored state with the original."""

from __future__ import annotations

from typing import Any

from scheduler.fsm import FSM
from scheduler.state.tables.jobs import JobRecord
from tests.support.api_calls import as_json
from tests.support.scheduler.state_queries import job_detail, node_summaries


def whole(state: FSM) -> dict[str, Any]:
    """Return all observable parts of a state. Queues are compared by membership, because snapshots omit their order."""
    store = state.store
    jobs, nodes, attempts = store.jobs, store.nodes, store.attempts
    return {
        "at": (state.index, state.term),
        "digest": state.digest(),
        "jobs": [_job(record) for record in jobs],
        "counters": (jobs.next_number, list(jobs.finished.items()), sorted(jobs.pending)),
        "usage": (store.usage.by_namespace, +store.usage.total, nodes.dynamic_held_by),
        "nodes": [(slot, entry, nodes.used(slot), sorted(nodes.rows[slot])) for slot, entry in nodes.entries.items()],
        "names": (list(nodes.names), dict(nodes.slot_of)),
        "lost": sorted(nodes.lost),
        "stops": [nodes.stops.of(slot) for slot in range(len(nodes))],
        "ports": {port: dict(sorted(holders.items())) for port, holders in sorted(nodes.port_holders.items())},
        "labels": {label: sorted(holders) for label, holders in sorted(nodes.label_index.labels.items())},
        "taints": {str(taint): sorted(holders) for taint, holders in nodes.label_index.taints.items()},
        "attempts": [
            [column[row] for column in attempts.table.columns.values()] for row in attempts.used_rows().tolist()
        ],
        "free": (attempts.table.rows, list(attempts.table._free)),
        "sessions": store.clients.opened_after(0),
        "locks": list(store.locks.named),
        "holds": store.holds.on,
        "namespaces": (
            list(store.namespaces.named),
            {name: store.namespaces.usage.of(name) for name in store.namespaces.usage.names()},
        ),
        "shown": [_shown(state, record.id) for record in jobs],
        "desired": [state.desired_for(name) for name in nodes.names],
        "listed": node_summaries(state),
    }


def _shown(state: FSM, job: str) -> Any:
    shown = as_json(job_detail(state, job))
    assert shown is not None
    del shown["counts"]["backing_off"]  # depends on the replica's own clock
    return shown


def _job(record: JobRecord) -> dict[str, Any]:
    newest = record.newest.tolist()
    while newest and newest[-1] == -1 and len(newest) > record.replicas:
        newest.pop()
    plain = (
        "number", "id", "version", "revision_start", "submitted_index", "stopped", "spec", "requests",
        "live",
    )  # fmt: skip
    return {
        **{name: getattr(record, name) for name in plain},
        "replicas": (record.replicas, record.need, record.ports, record.policy),
        "status": record.status,
        "newest": newest,
        "per_node": dict(sorted(record.per_node.items())),
        "waiting": sorted([*record.pending.ready(), *record.pending.in_backoff()]),
    }
