"""What a healed cluster must come to, said independently of the code that brings it there.

Owns: the predicates of phase two and of the end; each answers "" or says what is still wrong.
Must not know: time, faults, or how a cluster is run; it looks at states and at the nodes' processes.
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
    """One replica that runs, as the harness sees it from outside."""

    @property
    def name(self) -> str:
        """Of the replica."""
        ...

    @property
    def leader(self) -> str | None:
        """Whom it takes for the leader."""
        ...

    @property
    def term(self) -> int:
        """Its term."""
        ...

    @property
    def applied_index(self) -> int:
        """Of its state."""
        ...

    @property
    def digest(self) -> str:
        """Of its state."""
        ...

    @property
    def state(self) -> State:
        """Itself."""
        ...

    @property
    def sessions(self) -> Collection[str]:
        """Nodes whose sessions it holds."""
        ...


def leaderless(views: Sequence[ReplicaView], wanted: int, others: Collection[str] = ()) -> str:
    """All know the same leader of the same term, which is one of them, or of the `others` that may lead them."""
    if len(views) < wanted:
        return f"only {len(views)} of {wanted} replicas run"
    leaders = sorted({(view.term, view.leader or "nobody") for view in views})
    if len(leaders) > 1 or leaders[0][1] not in {*(view.name for view in views), *others}:
        return "leader: " + ", ".join(f"{view.name} knows {view.leader} of term {view.term}" for view in views)
    return ""


def unlike(views: Sequence[ReplicaView]) -> str:
    """All applied the same index and hold the same state."""
    if len({view.applied_index for view in views}) > 1:
        return "applied: " + ", ".join(f"{view.name} {view.applied_index}" for view in views)
    if len({view.digest for view in views}) > 1:
        return "digests differ at one index: " + ", ".join(f"{view.name} {view.digest[:12]}" for view in views)
    return ""


def sessionless(views: Sequence[ReplicaView], nodes: Iterable[str]) -> str:
    """Every one of these nodes has a session with one of the replicas, and is registered."""
    held = {node for view in views for node in view.sessions}
    known = views[0].state.books.nodes.slot_of if views else {}
    missing = [node for node in nodes if node not in held or node not in known]
    return f"no session of {', '.join(missing)}" if missing else ""


def forgotten(
    state: State, acknowledged: Mapping[str, tuple[str, str, int]], files: Mapping[str, Mapping[str, Any]]
) -> str:
    """Every acknowledged write is in the state: its job is known, and not of an older version.

    Args:
        state: of any replica.
        acknowledged: request → (job, what was asked, index).
        files: the job files that count; what ends by itself, or was stopped, may have been collected.
    """
    for request, (job, _, index) in acknowledged.items():
        record = state.books.jobs.get(job_of(job))
        if record is None:
            if (file := files.get(job)) is None or (file["kind"] == "batch" and "schedule" not in file):
                continue
            return f"{request} was acknowledged at {index}, and there is no job {job}"
        if record.submitted_index < index and request not in record.requests:
            return f"{request} was acknowledged at {index}, and {job} does not know it"
    return ""


def unplaced(state: State, reachable: Collection[str], now_ms: int, company: Company = NOBODY) -> str:
    """No allocation waits for which a reachable node has room, and no gang for all of which some have.

    Less important work is no reason to wait, other than by the rules between workloads.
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
            continue  # every one of them backs off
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
            return f"{record.id} waits, and {', '.join(roomy)} have room for it"
    return ""


def _entry(state: State, node: str) -> Registration | None:
    slot = state.books.nodes.slot_of.get(node)
    return None if slot is None else state.books.nodes.entries[slot]


def _fits(state: State, record: JobRecord, entry: Registration, node: str) -> bool:
    """Whether a node could take one more allocation of a job, by the rules as written for users."""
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
    """The attempts on a node that need not leave it for a job: less important ones do, but for what budgets keep."""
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
    """Every process on a node is of an attempt that lives there; every running attempt has its process.

    Args:
        state: of a replica that has applied everything.
        processes: node → what runs there, by the simulated kernel itself.
    """
    for node, running in sorted(processes.items()):
        booked = attempts_on(state, node)
        for key in sorted(running):
            if key not in booked:
                return f"{key[0]} of epoch {key[1]} runs on {node}, and the state knows of no such attempt there"
        for key, standing in sorted(booked.items()):
            if standing is AllocationState.RUNNING and key not in running:
                return f"{key[0]} of epoch {key[1]} is said to run on {node}, and no process of it is there"
    return ""


def unfinished(state: State, nodes: Iterable[str]) -> str:
    """No attempt on these nodes is still on its way: placed but not started, stopping, or unknown."""
    passing = (AllocationState.PLACED, AllocationState.STOPPING, AllocationState.UNKNOWN)
    for node in nodes:
        for key, standing in sorted(attempts_on(state, node).items()):
            if standing in passing:
                return f"{key[0]} of epoch {key[1]} on {node} is still {standing.value}"
    return ""


def undrained(state: State) -> str:
    """No service is left on a drained node that could spare one of its allocations for a while.

    One that is being replaced anyway, or that misses some already, as on a node that never comes back, may wait.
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
    """Nothing waits for a node that is out of service but what tolerates that: it runs elsewhere, or has its turn."""
    books = state.books
    for node, slot in sorted(books.nodes.slot_of.items()):
        if all(taint.key != OUT_OF_SERVICE for taint in books.nodes.entries[slot].given_taints):
            continue
        for row in sorted(books.nodes.rows[slot]):
            record, ordinal = books.job_of(row), books.attempts.ordinal[row]
            wanted = not record.stopped and ordinal < record.replicas and record.newest_row(ordinal) == row
            bears = any(each.key in ("", OUT_OF_SERVICE) for each in record.spec.tolerations)
            if wanted and not bears and ordinal not in record.waiting:
                return f"{record.allocation(ordinal)} waits for {node}, which never comes back"
    return ""


def locked(state: State) -> str:
    """No lock is held by a session that is over, or kept for one."""
    for _, row in state.books.locks.named.rows.items():
        over = [session for session in (row.session, *row.waiting) if session not in state.books.clients]
        if over:
            return f"{row.lock} is held by, or kept for, the session {over[0]}, which is over"
    return ""


def leaked(state: State) -> str:
    """What nodes and namespaces have is the sum of their live attempts, and every attempt is held by its job."""
    books = state.books
    for node, slot in sorted(books.nodes.slot_of.items()):
        used, held = Counter(shown(books.nodes.used(slot))), Counter[str]()
        for row in books.nodes.rows[slot]:
            held.update(shown(books.attempts.need(row)))
        for name in sorted(used | held):
            if used[name] != held[name]:
                return f"{node} has {used[name]} {name} booked, its attempts {held[name]}"
    live: dict[str, int] = {}
    for record in books.jobs:
        live[record.namespace] = live.get(record.namespace, 0) + record.live
    for namespace, count in sorted(live.items()):
        if (counted := books.namespaces.usage.of(namespace).get("allocations", 0)) != count:
            return f"{count} attempts live in namespace {namespace}, and {counted} count for its quota"
    for record in books.jobs:
        wrong = [
            ordinal
            for ordinal in record.waiting.ready()
            if (row := record.newest_row(ordinal)) != NONE
            and books.is_live(row)
            and not books.nodes.entries[books.attempts.node[row]].lost_index
        ]
        if wrong:
            return f"{record.allocation(wrong[0])} waits for a place while its attempt lives"
    return ""


def attempts_on(state: State, node: str) -> dict[Key, AllocationState]:
    """Live attempts of a node, by (allocation, epoch)."""
    books = state.books
    slot = books.nodes.slot_of.get(node)
    if slot is None:
        return {}
    found = {}
    for row in books.nodes.rows[slot]:
        name = books.job_of(row).allocation(books.attempts.ordinal[row])
        found[name, books.attempts.epoch[row]] = books.attempts.standing(row)
    return found
