"""Mutations of available mode: the fork, its journal, the merge and the agent's admission."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from agents import provisional as agent
from agents.network.addresses import AddressPool
from scheduler.model.agent_protocol import Assignment, Key
from scheduler.model.provisional import Edit, ProvisionalAttempt, is_provisional
from scheduler.provisional.fork import Entry, Fork
from scheduler.provisional.journal import Journal
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.merges import JobVector, Progress, Winner

_adopt = StateStore.adopt
_retain = AddressPool.retain
_shortages = agent.Ledger.shortages


def skip_journal(self: Journal, entries: Sequence[Entry]) -> None:
    """`provisional-not-journaled`: answer without writing the command to the journal."""


def never_decided(progress: Progress, item: Edit | ProvisionalAttempt) -> bool:
    """`merge-not-idempotent`: decide everything again when a merge is repeated."""
    return False


def ignore_committed(job: JobRecord | None, vector: JobVector, base: int) -> None:
    """`merge-overrides-committed`: apply an edit whatever was committed meanwhile."""


def ignore_clocks(winner: Winner, edit: Edit, origin: str, base: int) -> None:
    """`last-merge-wins`: let the fork that merges last win."""


def ignore_tokens(store: StateStore, edit: Edit) -> None:
    """`merge-ignores-revocation`: trust the replica's check of the token."""


def ignore_capacity(store: StateStore, job: JobRecord, attempt: ProvisionalAttempt) -> None:
    """`merge-ignores-capacity`: adopt an attempt although its node is full."""


def only_exclusive_shortages(self: agent.Ledger, item: agent.Entry | Assignment) -> dict[str, str]:
    """`agent-admits-everything`: check ports and allocations, but not the node's capacity."""
    return {name: why for name, why in _shortages(self, item).items() if " " in name}


def retain_only_committed(self: AddressPool, live: Collection[Key]) -> None:
    """`provisional-address-freed`: free the addresses of all attempts that the quorum has not placed."""
    _retain(self, [key for key in live if not is_provisional(key[1])])


def always_past_merge(store: StateStore, origin: str, epoch: int) -> bool:
    """`stop-before-merge`: stop provisional attempts as soon as their node reaches the quorum."""
    return True


def adopt_with_new_epoch(
    self: StateStore, job: JobRecord, slot: int, attempt: ProvisionalAttempt, *, index: int, time_ms: int
) -> int:
    """`adoption-restarts`: give an adopted attempt a committed epoch, which restarts it."""
    return _adopt(self, job, slot, replace(attempt, epoch=index), index=index, time_ms=time_ms)


def any_job(self: Fork, name: str) -> bool:
    """`fork-schedules-strong-jobs`: treat every job as available."""
    return self.state.store.jobs.get(name) is not None
