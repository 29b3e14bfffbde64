"""Keep the placements of an old log as they were decided then, although today's rules might decide otherwise.

A plan is a request, and the log does not say whether it was accepted. But an attempt's epoch is the index of its plan,
and nodes report attempts by their epoch. So a later report *confirms* a placement, and names its node:

- A confirmed placement is kept on that node even if a rule now objects, provided that it fits. Otherwise a running
  workload would be stopped, and its local volume would be unknown or bound to another node.
- An earlier placement of the same attempt must have been rejected, and is rejected again. Otherwise it would take the
  confirmed one's place, with a lower epoch than the one in use.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from cluster import compatibility
from cluster.serialization.decoding import DECODE_ERRORS
from raft.messages import COMMAND, Entry
from scheduler.model import commands
from scheduler.model.commands import LEASE_EXPIRED, Command, Envelope, Placement, Plan, SubmitJob
from scheduler.model.types import Exit, ExitReason
from scheduler.state import ClusterState
from scheduler.state.apply.placement import checks
from scheduler.state.apply.placement.plan_apply import bind_event
from scheduler.state.apply.services import check_placement_network
from scheduler.state.capacity.free import FreeCapacity
from scheduler.state.results import Change, Result
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord

_REPLACED: Final = Exit(
    code=None, signal=None, reason=ExitReason.STOPPED, status_known=False, detail="replaced before an upgrade"
)


class ConfirmedPlacements:
    """What the reports in a log prove about its plans. Entries with the current rules need no proof."""

    def __init__(self, entries: Sequence[Entry]) -> None:
        self._plans: dict[int, Envelope] = {}
        """The old entries that hold a plan, by index."""
        self._reported: set[tuple[str, int, str]] = set()
        """(allocation, epoch, node)"""
        for index, envelope in _old_envelopes(entries):
            command = envelope.command
            if _plan_of(command) is not None:
                self._plans[index] = envelope
            elif isinstance(command, commands.ReportStatus | commands.ReportStatuses):
                for part in command.parts if isinstance(command, commands.ReportStatuses) else (command,):
                    self._reported.update((status.allocation, status.epoch, part.node) for status in part.reports)
        self._epochs = {
            _attempt_of(placement): index
            for index, envelope in self._plans.items()
            for placement in _placements_of(envelope.command)
            if self._confirmed(placement, index)
        }

    def apply(self, state: ClusterState, entry: Entry) -> Result:
        """Apply a command like `ClusterState.apply`, but let the reports overrule the decisions about its plan."""
        envelope = self._plans.get(entry.index)
        if envelope is None or (plan := _plan_of(envelope.command)) is None:
            return state.apply(entry.index, entry.term, entry.data)
        plan = replace(plan, placements=tuple(self._corrected(one, entry.index) for one in plan.placements))
        command = replace(envelope.command, plan=plan) if isinstance(envelope.command, SubmitJob) else plan
        data = commands.encode(command, stamp_us=envelope.stamp_us, blind=envelope.blind)
        result = state.apply(entry.index, entry.term, data)
        plan = replace(plan, time_ms=state.command_time_ms)
        kept: list[Change] = []
        for placement in plan.placements:
            is_missing = state.store.find(placement.allocation, entry.index) == NONE
            if is_missing and self._confirmed(placement, entry.index):
                kept += _keep(state.store, plan, placement, entry.index)
        return replace(result, changes=(*result.changes, *kept)) if kept else result

    def _confirmed(self, placement: Placement, index: int) -> tuple[str, int] | None:
        """Return the (node, generation), among those that a placement names, that has reported the attempt."""
        if placement.victims is not None:  # only a nomination
            return None
        candidates = ((placement.node, placement.node_generation), *placement.spares)
        return next((one for one in candidates if (placement.allocation, index, one[0]) in self._reported), None)

    def _corrected(self, placement: Placement, index: int) -> Placement:
        if confirmed := self._confirmed(placement, index):
            node, generation = confirmed
            choice = placement.choice
            if choice is not None and node != placement.node:
                choice = replace(choice, rule="fallback")
            return replace(placement, node=node, node_generation=generation, spares=(), choice=choice)
        if placement.victims is None and self._epochs.get(_attempt_of(placement), 0) > index:
            # Dropping it would skip the side effects of a rejection. No node has this generation.
            return replace(placement, node_generation=LEASE_EXPIRED, spares=())
        return placement


def _keep(store: StateStore, plan: Plan, placement: Placement, index: int) -> list[Change]:
    """Add an attempt that today's rules have rejected, unless the tables cannot hold it. Return the events."""
    job, ordinal = store.locate_revision(placement.allocation)
    slot = store.nodes.slot_of.get(placement.node)
    if job is None or job.stopped or not job.wants(ordinal) or slot is None or store.nodes.entries[slot].lost_index:
        return []
    changes = []
    if store.is_holding(before := job.newest_row(ordinal)):
        # It had ended by the old rules. If it does still run, its node reports it and gets a stop order.
        changes.append(store.end(before, _REPLACED, index=index, time_ms=plan.time_ms))
        job = store.revisions.record(job, ordinal)
    if _physical_objection(store, job, ordinal, placement.node):
        # Capacity that today's rules hold for later attempts yields to an attempt that is running.
        store.retention.release(job.stored, ordinal)
        for placeholder in list(store.placeholders.on.get(slot, {}).values()):
            store.placeholders.remove(placeholder)
        if _physical_objection(store, job, ordinal, placement.node):
            return changes
    row = store.place(job, ordinal, slot, index=index, time_ms=plan.time_ms)
    return [*changes, bind_event(store, plan, replace(placement, attempt=store.attempts.attempt[row]), job, row, index)]


def _physical_objection(store: StateStore, job: JobRecord, ordinal: int, node: str) -> tuple[str, str] | None:
    """Check only what no rule can relax: capacity, devices, ports, volumes and addresses."""
    return (
        FreeCapacity(store.nodes, store.attempts, store.nodes.slot_of[node]).check(job)
        or checks.check_volumes(store, job, ordinal, node)
        or check_placement_network(store, job, node)
    )


def _old_envelopes(entries: Sequence[Entry]) -> Iterator[tuple[int, Envelope]]:
    for entry in entries:
        if entry.kind == COMMAND and commands.rules_in(entry.data) < compatibility.RULES:
            with suppress(*DECODE_ERRORS):  # applying the entry reports this
                yield entry.index, commands.decode_envelope(entry.data)


def _plan_of(command: Command) -> Plan | None:
    if isinstance(command, SubmitJob):
        return command.plan
    return command if isinstance(command, Plan) else None


def _placements_of(command: Command) -> tuple[Placement, ...]:
    plan = _plan_of(command)
    return () if plan is None else plan.placements


def _attempt_of(placement: Placement) -> tuple[str, int, int]:
    return placement.allocation, placement.job_version, placement.attempt
