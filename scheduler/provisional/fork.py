"""A replica's private copy of the state while it has no quorum, and the merge that is derived from it. No I/O.

A fork is an ordinary state machine, so the ordinary planner, API handlers and agent sessions work on it. A separate
scheduler for partitions would have to repeat every placement rule. The `Ledger` adds the facts that a merge needs and
the state lacks: where the fork began, which jobs it changed, and each edit with its resulting specification. Attempts
are not in the ledger: `merge_commands` reads them from the state. `scheduler.state.apply.merge` has the merge rules.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final
from zlib import crc32

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from raft import messages
from scheduler.engine.rules.resources import port_number
from scheduler.errors import LogReverted
from scheduler.model import commands
from scheduler.model.agent_protocol import Desired
from scheduler.model.commands import COMMAND_BYTES_MAX, Command, MergeProvisional, RollOut, ScaleJob, StopJob, SubmitJob
from scheduler.model.limits import LIMITS
from scheduler.model.networking.catalog import DYNAMIC_PORTS
from scheduler.model.provisional import PROVISIONAL_BASE, Action, Edit, JobMerge, ProvisionalAttempt
from scheduler.model.shares import namespace_of
from scheduler.model.types import Exit, job_id
from scheduler.replication.upgrade.replay import replay
from scheduler.state import ClusterState
from scheduler.state.apply.jobs.job_lifecycle import quarantine
from scheduler.state.apply.merge import runtime_digest
from scheduler.state.results import Change, JobResult, LossResult, Result
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.services import ADDRESSES
from scheduler.state.tables.usage import LimitUsage, encoded_bytes

AGENT_SEARCH_MS: Final = 10_000
"""How long agents may take to find a new fork and report to it."""
MERGE_BYTES_MAX: Final = COMMAND_BYTES_MAX - (16 << 10)
MERGE_ATTEMPTS_MAX: Final = 2_000
"""Bounds the time that applying one merge command takes."""
INDEX_STEP: Final = 1 << 10
"""A provisional index holds a time in milliseconds, followed by ten bits that depend on the origin."""
TIME_MS_MAX: Final = (1 << 42) - (1 << 36)
ADDRESS_SLICES: Final = 64
"""The upper half of the virtual IPs is divided among this many replicas."""
EXIT_TEXT_BYTES_MAX: Final = 64
"""Agents choose the text of an exit, and all attempts of a job must fit in one merge command."""
OUTDATED: Final = "this replica restarted without a quorum, and cannot confirm the job's latest state"
_PLACEMENT_FIELDS: Final = ("job", "allocation", "epoch", "node", "requests", "why")


class Entry(Struct, frozen=True, array_like=True):
    """One command of a fork, as the journal stores it. `token` is the ID of the caller's token, or ""."""

    index: int
    hlc: int
    token: str
    command: Command


class Ledger(Struct, array_like=True):
    """What a fork knows in addition to its state."""

    origin: str
    cluster_id: str
    base: int
    """The log index at which the state was copied."""
    first: int
    """The fork's first index. It has placed the attempts whose epoch is at least this."""
    changed: dict[str, bool] = {}
    """The jobs that it edited or placed, and whether each existed at `base`."""
    edits: dict[str, list[Edit]] = {}
    """By job ID, oldest first."""


def next_index(origin: str, previous: int, now_ms: int) -> int:
    """Return a provisional index above `previous`. Indexes of different origins are unlikely to be equal."""
    step = max(PROVISIONAL_BASE // INDEX_STEP + min(now_ms, TIME_MS_MAX), previous // INDEX_STEP + 1)
    return step * INDEX_STEP + crc32(origin.encode()) % INDEX_STEP


def index_time_ms(index: int) -> int:
    """Return the Unix time that a provisional index holds."""
    return (index - PROVISIONAL_BASE) // INDEX_STEP


def drop_outdated(state: ClusterState, unapplied: Sequence[messages.Entry]) -> None:
    """Keep a private copy of the state from acting on what the rest of the log has superseded.

    A replica that restarts without a quorum has applied only its snapshot, which may be days old. Nearly all later
    entries are committed, but it cannot tell which. They therefore decide only about credentials and secrets, and
    quarantine the jobs that they affect. Blocks while it replays them.

    Raises:
        EntryFailed: An entry cannot be applied.
        LogReverted: An entry halts writes.
    """
    if not unapplied:
        return
    ahead, store = state.empty(), state.store
    ahead.thaw(state.freeze())
    replay(ahead, unapplied)
    if ahead.store.revert_witness:
        raise LogReverted.seen_by(ahead.store.revert_witness)
    store.identities, store.objects = ahead.store.identities, ahead.store.objects
    for job in [store.jobs.by_number[number] for number in store.jobs.available]:
        later = ahead.store.jobs.get(job.id)
        if later is None or later.stopped or later.spec != job.spec or job.spec.workload.kind == "batch":
            quarantine(store, state.index, commands.QuarantineJob(job.id, job.version, OUTDATED, 0))


def start_fork(state: ClusterState, origin: str, cluster_id: str, *, previous: int, position: int, now_ms: int) -> Fork:
    """Turn a private copy of the committed state into a fork.

    Args:
        state: The copy, which is changed.
        origin: ``replica/store ID``.
        cluster_id: The cluster that the fork may be merged into.
        previous: The last index of this origin's previous fork, or 0.
        position: The replica's position among the members. It selects the ranges of virtual IPs and dynamic ports.
        now_ms: Unix time in milliseconds.
    """
    store = state.store
    newest_epoch = int(store.attempts.epoch.dense(store.attempts.table.rows).max(initial=0))
    first = next_index(origin, max(previous, newest_epoch, store.merges.merged_upto(origin)), now_ms)
    ledger = Ledger(origin, cluster_id, state.index, first)
    state.advance(first, state.term)
    store.services.continue_at(ADDRESSES // 2 + position % ADDRESS_SLICES * (ADDRESSES // 2 // ADDRESS_SLICES))
    for address, port in list(store.dynamic_ports.cursors):
        store.dynamic_ports.cursors.put((address, port + (position % 7 + 1) * len(DYNAMIC_PORTS) // 8))
    return Fork(state, ledger)


class Fork:
    """Applies commands to a private state, and keeps track of the changes to merge."""

    def __init__(self, state: ClusterState, ledger: Ledger) -> None:
        self.state = state
        state.store.is_fork = True
        self.ledger = ledger
        self.usage = LimitUsage(state.store.namespaces)
        """What the edits count against the limits."""
        for name, edits in ledger.edits.items():
            for edit in edits:
                self._charge(name, edit)

    @property
    def edit_count(self) -> int:
        """The number of edits that wait to be merged."""
        return self.usage.total["provisional-edits"]

    def _charge(self, job: str, edit: Edit) -> None:
        self.usage.add(namespace_of(job), {"provisional-edits": 1, "provisional-bytes": encoded_bytes(edit)})

    def is_available(self, name: str) -> bool:
        """Return whether a job exists in the fork and is available."""
        job = self.state.store.jobs.get(name)
        return job is not None and job.spec.is_available

    def apply(self, entry: Entry) -> tuple[Result, list[Change]]:
        """Apply a journaled command, and return its result and its trace events. This is deterministic."""
        command, jobs = entry.command, self.state.store.jobs
        if isinstance(command, SubmitJob | ScaleJob | StopJob):
            return self._apply_edit(entry, command)
        # A rollout step that changes a job's version is an automatic rollback, which must be merged like an edit.
        # A step for another version than the current one is stale, and must not be taken for a rollback.
        steps = {step.job: step.version for step in command.jobs} if isinstance(command, RollOut) else {}
        versions_before = {name: version for name, version in steps.items() if self.state.job_version(name) == version}
        result = self._apply(entry)
        events = [
            self._add_edit(entry, jobs.by_id[name], "submit", request_id=f"auto-rollback-{entry.index}", digest=b"")
            for name, version in versions_before.items()
            if jobs.by_id[name].version != version
        ]
        return result, events + self._record_changes(result)

    def _record_changes(self, result: Result) -> list[Change]:
        """Mark the jobs that were placed for the merge, and turn the state's changes into the fork's trace events."""
        events = []
        for kind, fields in result.changes:
            if kind == "place" and fields["do"] == "bind":
                # A job that the fork created is in the ledger already, so any other existed at the base.
                self.ledger.changed.setdefault(fields["job"], True)
                kept = {key: fields[key] for key in (*_PLACEMENT_FIELDS, "chosen") if key in fields}
                events.append(self.event("place", **kept))
            elif kind == "place" and fields["do"] == "release" and self.is_available(fields["job"]):
                events.append(self.event("release", **{key: fields[key] for key in _PLACEMENT_FIELDS}))
            elif kind == "keep":
                events.append(self.event("keep", **{key: fields[key] for key in ("job", "allocation", "node")}))
            elif kind == "roll" and (fields.get("replaced") or fields["phase"] == "run-failed"):
                events.append(self.event("roll", job=fields["job"], replaced=fields.get("replaced", [])))
        if isinstance(result, LossResult):
            events += [self.event("lost", node=node) for node in result.lost]
        return events

    def _apply(self, entry: Entry) -> Result:
        command = entry.command
        if isinstance(command, commands.RegisterNode):
            # Only the quorum assigns subnets. It may have given the next one to another node since the base.
            command = replace(command, network=None)
        # No report could be applied between the last committed entry and the agents' arrival at the fork.
        blind_until_ms = min(index_time_ms(entry.index), index_time_ms(self.ledger.first) + AGENT_SEARCH_MS)
        data = commands.encode(command, blind=(0, blind_until_ms))
        return self.state.apply(entry.index, self.state.term, data)

    def _apply_edit(self, entry: Entry, command: SubmitJob | ScaleJob | StopJob) -> tuple[Result, list[Change]]:
        action: Action
        if isinstance(command, SubmitJob):
            action = "submit"
            name = job_id(command.job.workload.namespace, command.job.workload.job)
        else:
            action = "scale" if isinstance(command, ScaleJob) else "stop"
            name = job_id(command.namespace, command.name)
        before = self.state.store.jobs.get(name)
        # A full journal still takes a retry, which adds no edit, and the request that stops a job.
        is_exempt = before is not None and (
            command.request_id in before.requests or (action == "stop" and not before.stopped)
        )
        excess = self.usage.excess(namespace_of(name), {"provisional-edits": 1, "provisional-bytes": 1})
        if excess and not is_exempt:
            self.state.advance(entry.index, self.state.term)
            return JobResult(
                index=entry.index,
                job=name,
                code="journal-full",
                message=f"this replica has no quorum, and {excess.message}",
                hint=f"{LIMITS[excess.limit].remedy}; stopping a job still works",
            ), []
        result = self._apply(entry)
        assert isinstance(result, JobResult), "job commands return a JobResult"
        if result.code or result.repeated:
            return result, []
        job = self.state.store.jobs.by_id[name]
        self.ledger.changed.setdefault(name, before is not None)
        return result, [self._add_edit(entry, job, action, command.request_id, job.requests[command.request_id].digest)]

    def _add_edit(self, entry: Entry, job: JobRecord, action: Action, request_id: str, digest: bytes) -> Change:
        self.ledger.changed.setdefault(job.id, True)
        edits = self.ledger.edits.setdefault(job.id, [])
        vector = self.state.store.merges.vectors.get(job.id)
        # An edit is later than the edits that the replica knows of, even if its clock is behind.
        hlc = max(entry.hlc, edits[-1].hlc + 1 if edits else 0, vector.winner.hlc + 1 if vector else 0)
        tokens = [entry.token]
        if not digest:  # an automatic rollback follows from all the edits before it
            tokens += [token for earlier in edits for token in earlier.tokens]
        elif action == "scale":  # it carries a specification that someone else submitted
            submissions = [
                edit for edit in edits if edit.action == "submit" and edit.spec.workload == job.spec.workload
            ]
            tokens += submissions[-1].tokens if submissions else ()
        time_ms = getattr(entry.command, "time_ms", 0)
        distinct = tuple(dict.fromkeys(filter(None, tokens)))
        edit = Edit(
            entry.index, hlc, time_ms, action, job.spec, request_id, digest, distinct, self._ready_replicas(job)
        )
        edits.append(edit)
        self._charge(job.id, edit)
        return self.event(
            "edit",
            job=job.id,
            action=action,
            request_id=request_id,
            edit=entry.index,
            edit_hlc=hlc,
            replicas=job.desired,
            version=job.version,
            available=job.spec.is_available,
            tokens=edit.tokens,
        )

    def _ready_replicas(self, job: JobRecord) -> tuple[int, ...]:
        if not (job.spec.is_available and job.spec.is_interchangeable):
            return ()
        attempts, rows = self.state.store.attempts, job.replica_rows.tolist()
        return tuple(attempts.ordinal[row] for row in rows if row != NONE and attempts.is_ready(row))

    def event(self, do: str, **fields: Any) -> Change:
        """Build a `provisional` trace event."""
        return "provisional", {"do": do, "origin": self.ledger.origin, "base": self.ledger.base, **fields}

    def for_agent(self, desired: Desired) -> Desired:
        """Mark the fork's own assignments, and remove the orders that only a quorum may give."""
        origin, first = self.ledger.origin, self.ledger.first
        return replace(
            desired,
            assignments=tuple(
                replace(assignment, origin=origin) if assignment.epoch >= first else assignment
                for assignment in desired.assignments
            ),
            stops=tuple(stop for stop in desired.stops if self.is_available(stop.allocation.rpartition(".")[0])),
            removed_volumes=(),
        )

    # --- the merge ------------------------------------------------------------------------------

    def awaited_nodes(self, committed: StateStore) -> list[str]:
        """Return the nodes with provisional work whose registration or exits have not been committed yet.

        Merging before that would find them lost, or full of attempts that have already exited.
        """
        store, first = self.state.store, self.ledger.first
        slots = {slot: None for name in self.ledger.changed for slot in store.jobs.by_id[name].per_node}
        awaited = []
        for slot in sorted(slots):
            node = store.nodes.names[slot]
            if store.nodes.entries[slot].lost_index or max(store.nodes.rows[slot].values(), default=0) < first:
                continue
            entry = committed.nodes.entry(node)
            if entry is None or entry.lost_index or self._has_unreported_exit(committed, node):
                awaited.append(node)
        return awaited

    def _has_unreported_exit(self, committed: StateStore, node: str) -> bool:
        store, ledger = self.state.store, self.ledger
        return any(
            (epoch <= ledger.base or epoch >= PROVISIONAL_BASE)
            and not store.is_live(store.find(committed.allocation_of(row), epoch))
            for row, epoch in committed.nodes.rows[committed.nodes.slot_of[node]].items()
        )

    def merge_commands(self, now_ms: int, *, is_member: bool = True) -> list[MergeProvisional]:
        """Return the commands that merge the fork, in order. There are none if it has changed nothing.

        If the fork's origin is no longer a member, the cluster stops its live attempts. They are then left out.
        """
        batches: list[list[JobMerge]] = []
        size = attempts = 0
        for part in (part for name in self.ledger.changed for part in self._parts(name, is_member)):
            length = len(msgspec.msgpack.encode(part))
            size, attempts = size + length, attempts + len(part.attempts)
            if not batches or size > MERGE_BYTES_MAX or attempts > MERGE_ATTEMPTS_MAX:
                batches.append([])
                size, attempts = length, len(part.attempts)
            batches[-1].append(part)
        ledger = self.ledger
        return [
            MergeProvisional(ledger.origin, ledger.base, self.state.index, tuple(batch), batch is batches[-1], now_ms)
            for batch in batches
        ]

    def _parts(self, name: str, is_member: bool) -> Iterator[JobMerge]:
        """Yield a job's merge in parts that each fit in a command. The attempts go with the last edits."""
        store, job = self.state.store, self.state.store.jobs.by_id[name]
        service = store.services.named.get(name)
        virtual_ip = service.address if service and service.has_job else 0
        empty = JobMerge(name, self.ledger.changed[name], virtual_ip=virtual_ip)
        rows = [row for row in job.newest.tolist() if row != NONE and store.attempts.epoch[row] >= self.ledger.first]
        attempts = tuple(self._attempt(job, row) for row in rows if is_member or not store.is_live(row))
        last = replace(empty, attempts=attempts, runtime_digest=runtime_digest(job.spec), pins=job.spec.pins)
        groups, size = [list[Edit]()], len(msgspec.msgpack.encode(last))
        for edit in reversed(self.ledger.edits.get(name, [])):
            length = len(msgspec.msgpack.encode(edit))
            size += length
            if size > MERGE_BYTES_MAX:
                groups.insert(0, [])
                size = len(msgspec.msgpack.encode(empty)) + length
            groups[0].insert(0, edit)
        for group in groups:
            yield replace(last if group is groups[-1] else empty, edits=tuple(group))

    def _attempt(self, job: JobRecord, row: int) -> ProvisionalAttempt:
        store, attempts = self.state.store, self.state.store.attempts
        end = attempts.exits.get(row)
        record = store.revisions.record(job, attempts.ordinal[row])
        wanted = not attempts.stop_index[row] and attempts.version[row] >= record.revision_start
        held = map(port_number, attempts.ports.get(row, ()))
        return ProvisionalAttempt(
            ordinal=attempts.ordinal[row],
            epoch=attempts.epoch[row],
            node=store.nodes.names[attempts.node[row]],
            placed_ms=attempts.placed_ms[row],
            started_ms=attempts.started_ms[row],
            ready_ms=attempts.ready_ms[row],
            host_ports=tuple(port for port in held if port in DYNAMIC_PORTS),
            wanted=wanted,
            exit=end and _shortened(end),
            ended_ms=attempts.ended_ms[row],
            failures=attempts.failures[row],
            address=store.address_of(row),
            runtime_digest=runtime_digest(record.spec) if record.revision_start < job.revision_start else b"",
        )


def _shortened(end: Exit) -> Exit:
    reason, detail = (text.encode()[:EXIT_TEXT_BYTES_MAX].decode(errors="ignore") for text in (end.reason, end.detail))
    return replace(end, reason=reason, detail=detail)
