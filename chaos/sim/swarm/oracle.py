"""Liveness oracles: conditions that a cluster must reach after its faults are healed.

Each `check_*` function returns "" if its condition holds, and otherwise describes the first problem. They restate the
user-facing rules instead of calling the scheduler, so that they can catch its mistakes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Protocol

from msgspec import UNSET

from chaos.sim.swarm.company import NOBODY, Company
from chaos.sim.swarm.names import job_of
from scheduler.dimensions import shown
from scheduler.model import OUT_OF_SERVICE, AllocationState, NodeState
from scheduler.state import State
from scheduler.state.allocations import NONE
from scheduler.state.jobs import JobRecord
from scheduler.state.nodes import Registration
from scheduler.state.preempting import standing_on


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
    def state(self) -> State:
        """The replica's state machine."""
        ...

    @property
    def sessions(self) -> Collection[str]:
        """The nodes that have a session with this replica."""
        ...


def leaderless(views: Sequence[ReplicaView], wanted: int, others: Collection[str] = ()) -> str:
    """Check that all replicas run and agree on the term and the leader, which is one of them or one of `others`."""
    if len(views) < wanted:
        return f"only {len(views)} of {wanted} replicas run"
    leaders = sorted({(view.term, view.leader or "nobody") for view in views})
    if len(leaders) > 1 or leaders[0][1] not in {*(view.name for view in views), *others}:
        return "leader: " + ", ".join(f"{view.name} follows {view.leader} in term {view.term}" for view in views)
    return ""


def unlike(views: Sequence[ReplicaView]) -> str:
    """Check that all replicas have the same applied index and state digest."""
    if len({view.applied_index for view in views}) > 1:
        return "applied: " + ", ".join(f"{view.name} {view.applied_index}" for view in views)
    if len({view.digest for view in views}) > 1:
        return "digests differ at one index: " + ", ".join(f"{view.name} {view.digest[:12]}" for view in views)
    return ""


def sessionless(views: Sequence[ReplicaView], nodes: Iterable[str]) -> str:
    """Check that each node is registered and has a session with some replica."""
    held = {node for view in views for node in view.sessions}
    known = views[0].state.books.nodes.slot_of if views else {}
    missing = [node for node in nodes if node not in held or node not in known]
    return f"no session for {', '.join(missing)}" if missing else ""


def forgotten(
    state: State, acknowledged: Mapping[str, tuple[str, str, int]], files: Mapping[str, Mapping[str, Any]]
) -> str:
    """Check that no acknowledged write was lost.

    Args:
        state: The state of any replica.
        acknowledged: (job, call kind, log index) by request id.
        files: The acknowledged job files. Stopped jobs and one-off batch jobs may have been garbage collected.
    """
    for request, (job, _, index) in acknowledged.items():
        record = state.books.jobs.get(job_of(job))
        if record is None:
            if (file := files.get(job)) is None or (file["kind"] == "batch" and "schedule" not in file):
                continue
            return f"{request} was acknowledged at {index}, but there is no job {job}"
        if record.submitted_index < index and request not in record.requests:
            return f"{request} was acknowledged at {index}, but {job} does not reflect it"
    return ""


def unplaced(state: State, reachable: Collection[str], now_ms: int, company: Company = NOBODY) -> str:
    """Check that no allocation or gang is pending although reachable nodes could run it.

    Capacity that could be freed by preemption counts as available.
    """
    books = state.books
    there = [
        (books.job_of(row).id, node) for node, slot in books.nodes.slot_of.items() for row in books.nodes.rows[slot]
    ]
    for record in state.books.jobs:
        if record.stopped or not len(record.waiting):
            continue
        due = record.waiting.next_due_ms()
        if not record.waiting.ready_count() and (due is None or due > now_ms):
            continue  # all its pending allocations are in backoff
        together = len(record.waiting) if record.spec.gang else 1
        if state.books.namespaces.lacks(record.namespace, record.takes, together):
            continue
        entries = {node: _entry(state, node) for node in sorted(reachable)}
        roomy = [
            node
            for node, entry in entries.items()
            if entry is not None and _fits(state, record, entry, node) and not company.barred(record.id, node, there)
        ]
        if len(roomy) >= together:
            return f"{record.id} is pending, but fits on {', '.join(roomy)}"
    return ""


def _entry(state: State, node: str) -> Registration | None:
    slot = state.books.nodes.slot_of.get(node)
    return None if slot is None else state.books.nodes.entries[slot]


def _fits(state: State, record: JobRecord, entry: Registration, node: str) -> bool:
    """Return whether a node could run one more allocation of a job, according to the documented rules."""
    if not entry.takes_work:
        return False
    if record.spec.pool not in (entry.pool, "all"):
        return False
    labels = entry.all_labels()
    if any(labels.get(key) != value for key, value in record.spec.node_selector):
        return False
    for taint in entry.all_taints():
        if taint.effect != "PreferNoSchedule" and not any(
            (not each.key or each.key == taint.key)
            and (each.operator == "Exists" or each.value == taint.value)
            and each.effect in ("", taint.effect)
            and each.seconds is UNSET
            for each in record.spec.tolerations
        ):
            return False
    slot, attempts = state.books.nodes.slot_of[node], state.books.attempts
    if state.books.reservations.kept_from(record, slot) is not None or slot in state.excluded_nodes(record):
        return False
    if any(each.held and job is not record for job, each in standing_on(state.books, slot)):
        return False
    used, devices = Counter[str](), Counter[int]()
    for row in _staying(state, record, slot):
        if not set(record.ports).isdisjoint(attempts.ports.get(row, ())):
            return False
        used.update(shown(attempts.need(row)))
        if (held := attempts.gpus.get(row)) is not None:
            devices.update(dict.fromkeys(held.devices, held.thousandths))
    have, gpu = shown(entry.capacity), record.spec.gpu_thousandths
    free = sum(devices[device] + min(gpu, 1000) <= 1000 for device in range(entry.gpus.count))
    offered = have | shown(state.books.nodes.offered(entry))
    return 1000 * free >= gpu and all(
        need <= have.get(name, 0) and used[name] + need <= offered.get(name, 0)
        for name, need in shown(record.need).items()
    )


def _staying(state: State, record: JobRecord, slot: int) -> list[int]:
    """Return the attempts on a node that this job cannot preempt."""
    books, staying = state.books, list[int]()
    for row in sorted(books.nodes.rows[slot]):
        other = books.job_of(row)
        important = other.spec.priority >= record.spec.priority or record.spec.preemption == "Never"
        if important or record.spec.gang or other.spec.available_min:
            staying.append(row)
    return staying


Key = tuple[str, int]
"""(allocation, epoch)."""


def strays(state: State, processes: Mapping[str, Collection[Key]]) -> str:
    """Check that every process belongs to a live attempt on its node, and every running attempt has a process.

    Args:
        state: The state of a fully caught-up replica.
        processes: The processes on each node, according to its kernel.
    """
    for node, running in sorted(processes.items()):
        booked = attempts_on(state, node)
        for key in sorted(running):
            if key not in booked:
                return f"{key[0]} of epoch {key[1]} runs on {node}, but the state has no such attempt there"
        for key, standing in sorted(booked.items()):
            if standing is AllocationState.RUNNING and key not in running:
                return f"{key[0]} of epoch {key[1]} is marked running on {node}, but has no process there"
    return ""


def unfinished(state: State, nodes: Iterable[str]) -> str:
    """Check that no attempt on these nodes is in a transient state: placed, stopping or unknown."""
    passing = (AllocationState.PLACED, AllocationState.STOPPING, AllocationState.UNKNOWN)
    for node in nodes:
        for key, standing in sorted(attempts_on(state, node).items()):
            if standing in passing:
                return f"{key[0]} of epoch {key[1]} on {node} is still {standing.value}"
    return ""


def undrained(state: State) -> str:
    """Check that no service remains on a draining node when its disruption budget allows a move.

    Services that are in a rollout or have pending allocations are exempt.
    """
    books = state.books
    for node, slot in sorted(books.nodes.slot_of.items()):
        entry = books.nodes.entries[slot]
        for row in sorted(books.nodes.rows[slot]) if entry.state is NodeState.DRAINING and not entry.lost_index else ():
            record = books.job_of(row)
            busy = record.standing.rolls or len(record.waiting) > 0
            states = [books.attempts.state(each) for each in record.newest[: record.replicas].tolist() if each >= 0]
            there = states.count(AllocationState.RUNNING) + states.count(AllocationState.PLACED)
            if record.spec.workload.kind == "service" and not busy and record.spec.available_min < there:
                return f"{books.allocation_of(row)} is still on {node}, which is drained"
    return ""


def stranded(state: State) -> str:
    """Check that allocations on out-of-service nodes were replaced or requeued, unless they tolerate the taint."""
    books = state.books
    for node, slot in sorted(books.nodes.slot_of.items()):
        if all(taint.key != OUT_OF_SERVICE for taint in books.nodes.entries[slot].given_taints):
            continue
        for row in sorted(books.nodes.rows[slot]):
            record, ordinal = books.job_of(row), books.attempts.ordinal[row]
            wanted = not record.stopped and ordinal < record.replicas and record.newest_row(ordinal) == row
            bears = any(each.key in ("", OUT_OF_SERVICE) for each in record.spec.tolerations)
            if wanted and not bears and ordinal not in record.waiting:
                return f"{record.allocation(ordinal)} was not moved off {node}, which is out of service"
    return ""


def locked(state: State) -> str:
    """Check that no closed session holds or waits for a lock."""
    for _, row in state.books.locks.named.rows.items():
        over = [session for session in (row.session, *row.waiting) if session not in state.books.clients]
        if over:
            return f"{row.lock} is held or awaited by the closed session {over[0]}"
    return ""


def leaked(state: State) -> str:
    """Check that node and namespace usage equals the sum over live attempts, and no live allocation is also pending."""
    books = state.books
    for node, slot in sorted(books.nodes.slot_of.items()):
        used, held = Counter(shown(books.nodes.used(slot))), Counter[str]()
        for row in books.nodes.rows[slot]:
            held.update(shown(books.attempts.need(row)))
        for name in sorted(used | held):
            if used[name] != held[name]:
                return f"{node} has {used[name]} {name} allocated, but its attempts use {held[name]}"
    live: dict[str, int] = {}
    for record in books.jobs:
        live[record.namespace] = live.get(record.namespace, 0) + record.live
    for namespace, count in sorted(live.items()):
        if (counted := books.namespaces.usage.of(namespace).get("allocations", 0)) != count:
            return f"{count} attempts are live in namespace {namespace}, but {counted} count towards its quota"
    for record in books.jobs:
        wrong = [
            ordinal
            for ordinal in record.waiting.ready()
            if (row := record.newest_row(ordinal)) != NONE
            and books.is_live(row)
            and not books.nodes.entries[books.attempts.node[row]].lost_index
        ]
        if wrong:
            return f"{record.allocation(wrong[0])} is pending although it has a live attempt"
    return ""


def attempts_on(state: State, node: str) -> dict[Key, AllocationState]:
    """Return the states of a node's live attempts, by (allocation, epoch)."""
    books = state.books
    slot = books.nodes.slot_of.get(node)
    if slot is None:
        return {}
    found = {}
    for row in books.nodes.rows[slot]:
        name = books.job_of(row).allocation(books.attempts.ordinal[row])
        found[name, books.attempts.epoch[row]] = books.attempts.standing(row)
    return found
