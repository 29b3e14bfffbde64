"""Mutations of available mode: the fork, its journal, the merge and the agent's admission."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from agents.connection import provisional as agent
from agents.network.addresses import AddressPool
from chaos.simulation.mutations.registry import mutation
from scheduler.model.agent_protocol import Assignment, Key
from scheduler.model.provisional import Edit, ProvisionalAttempt, is_provisional
from scheduler.provisional.fork import Entry, Fork
from scheduler.provisional.journal import Journal
from scheduler.provisional.service import Membership
from scheduler.server.parts.fork_policy import ForkPolicy
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.merges import JobVector, Progress, Winner

_adopt = StateStore.adopt
_membership = ForkPolicy.membership
_retain = AddressPool.retain
_shortages = agent.Ledger.shortages


@mutation(
    "provisional-not-journaled",
    replaces="scheduler.provisional.journal:Journal.append",
    checker="edit-decided-once",
    lesson="an edit that only one replica knows is lost when that replica restarts",
)
def skip_journal(self: Journal, entries: Sequence[Entry]) -> None:
    """Answer without writing the command to the journal."""


@mutation(
    "removed-replica-accepts-edits",
    replaces="scheduler.server.parts.fork_policy:ForkPolicy.membership",
    checker="edit-decided-once",
    lesson="a replica that has been removed can never merge the edits that it acknowledges",
)
def ignore_removal(self: ForkPolicy) -> Membership:
    """Act as a member, whatever the log says."""
    return replace(_membership(self), is_being_removed=False)


@mutation(
    "merge-not-idempotent",
    replaces="scheduler.state.apply.merge:is_decided",
    checker="edit-decided-once",
    lesson="a replica that loses the quorum during its merge proposes the same edits again",
)
def never_decided(progress: Progress, item: Edit | ProvisionalAttempt) -> bool:
    """Decide everything again when a merge is repeated."""
    return False


@mutation(
    "merge-overrides-committed",
    replaces="scheduler.state.apply.merge:check_committed",
    checker="committed-edit-wins",
    lesson="a replica that missed a committed stop would revive the job",
)
def ignore_committed(job: JobRecord | None, vector: JobVector, base: int) -> None:
    """Apply an edit whatever was committed meanwhile."""


@mutation(
    "last-merge-wins",
    replaces="scheduler.state.apply.merge:check_provisional",
    checker="later-edit-wins",
    lesson="the outcome of concurrent edits must not depend on the order in which partitions heal",
)
def ignore_clocks(winner: Winner, edit: Edit, origin: str, base: int) -> None:
    """Let the fork that merges last win."""


@mutation(
    "merge-ignores-revocation",
    replaces="scheduler.state.apply.merge:check_tokens",
    checker="revoked-edit-rejected",
    lesson="a replica without a quorum cannot know that a token was revoked",
)
def ignore_tokens(store: StateStore, edit: Edit) -> None:
    """Trust the replica's check of the token."""


@mutation(
    "merge-ignores-capacity",
    replaces="scheduler.state.apply.merge:check_capacity",
    checker="capacity",
    lesson="both sides of a partition may have given away the same capacity",
)
def ignore_capacity(store: StateStore, job: JobRecord, attempt: ProvisionalAttempt) -> None:
    """Adopt an attempt although its node is full."""


@mutation(
    "agent-admits-everything",
    replaces="agents.connection.provisional:Ledger.shortages",
    role="agent",
    checker="capacity-on-nodes",
    lesson="only the agent knows all the committed and provisional work on its node",
)
def only_exclusive_shortages(self: agent.Ledger, item: agent.Entry | Assignment) -> dict[str, str]:
    """Check ports and allocations, but not the node's capacity."""
    return {name: why for name, why in _shortages(self, item).items() if " " in name}


@mutation(
    "provisional-address-freed",
    replaces="agents.network.addresses:AddressPool.retain",
    role="agent",
    checker="unique-addresses",
    lesson="committed and provisional work share the node's subnet, and the quorum knows only the first",
)
def retain_only_committed(self: AddressPool, live: Collection[Key]) -> None:
    """Free the addresses of all attempts that the quorum has not placed."""
    _retain(self, [key for key in live if not is_provisional(key[1])])


@mutation(
    "stop-before-merge",
    replaces="scheduler.sessions.session:is_past_merge",
    checker="no-unrequested-stop",
    lesson="an agent may reach the quorum long before the replica that placed its provisional work",
)
def always_past_merge(store: StateStore, origin: str, epoch: int) -> bool:
    """Stop provisional attempts as soon as their node reaches the quorum."""
    return True


@mutation(
    "adoption-restarts",
    replaces="scheduler.state.store:StateStore.adopt",
    checker="no-unrequested-stop",
    lesson="work that was started during a partition must keep running when it heals",
)
def adopt_with_new_epoch(
    self: StateStore, job: JobRecord, slot: int, attempt: ProvisionalAttempt, *, index: int, time_ms: int
) -> int:
    """Give an adopted attempt a committed epoch, which restarts it."""
    return _adopt(self, job, slot, replace(attempt, epoch=index), index=index, time_ms=time_ms)


@mutation(
    "fork-schedules-strong-jobs",
    replaces="scheduler.provisional.fork:Fork.is_available",
    checker="fork-only-available",
    lesson="a strong job could run on both sides of a partition",
)
def any_job(self: Fork, name: str) -> bool:
    """Treat every job as available."""
    return self.state.store.jobs.get(name) is not None
