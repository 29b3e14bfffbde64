"""Keep an allocation's capacity between the end of one attempt and the placement of the next.

An allocation that a local volume *ties* to its node gets a restart hold whenever an attempt ends, because it can run
nowhere else. Any other allocation gets one for its backoff, and may still be placed on another node.

A restart hold differs from a nomination in two ways. It outlasts changes of the job's version and of the node's
generation, because updates and reboots are what it is for. And while the allocation cannot run on the node, the hold
only lies dormant: a database that was preempted or drained is first in line when its node is available again.

Holds on one node may claim more than it has, as after an update to a larger size. Other allocations respect all of
them. If the holders did too, they would wait for each other forever, so a holder respects only the earlier holds that
fit.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine import constraints
from scheduler.engine.rules.pod_affinity import term_matches
from scheduler.engine.rules.resources import Amounts
from scheduler.engine.rules.selectors import required_node_affinity
from scheduler.engine.rules.taints import untolerated
from scheduler.engine.usage import Usage, allocation_usage
from scheduler.model.containers.task import has_local_volumes
from scheduler.model.types import ALL_POOLS, NodeState
from scheduler.state.blame import WorkingOn
from scheduler.state.claims import FreeCapacity
from scheduler.state.evaluations import expects_attempt
from scheduler.state.holds import HoldKind, Holds, RestartHold
from scheduler.state.tables.allocations import NONE, AttemptTable
from scheduler.state.tables.jobs import JobRecord, JobTable
from scheduler.state.tables.namespaces import NamespaceTable
from scheduler.state.tables.nodes import NodeTable
from scheduler.state.tables.services import DynamicPorts
from scheduler.state.tables.volumes import VolumeTable, claims_of

UNTIED_MAX: Final = 256
"""A namespace with this many restart holds gets more only for tied allocations. Every plan reads all holds."""


class RestartHolds(Struct, frozen=True):
    """The rules for restart holds. `Holds` stores them."""

    holds: Holds
    jobs: JobTable
    nodes: NodeTable
    attempts: AttemptTable
    namespaces: NamespaceTable
    volumes: VolumeTable
    dynamic_ports: DynamicPorts

    def keep(self, job: JobRecord, row: int) -> bool:
        """Hold the node of an attempt that has just ended, if it is entitled. Return whether the next one fits."""
        ordinal, slot = self.attempts.ordinal[row], self.attempts.node[row]
        if job.newest_row(ordinal) != row or not self.is_awaited(job, ordinal, slot):
            return False
        if not has_local_volumes(job.spec.workload.task):
            was_stopped = self.attempts.stop_index[row] > 0
            if was_stopped or sum(count for _, count in self.holds.restarting(job.namespace)) >= UNTIED_MAX:
                return False
        self.holds.keep_for_restart(job, ordinal, slot)
        hold = self._active(job, ordinal, slot)
        return hold is not None and hold.sized_as is job and self._fits(job, slot)

    def is_awaited(self, job: JobRecord, ordinal: int, slot: int) -> bool:
        """Return whether the allocation's last attempt has ended on this node, and another will follow."""
        row, nodes = job.newest_row(ordinal), self.nodes
        if row == NONE or job.spec.gang or self.attempts.is_live(row) or self.attempts.node[row] != slot:
            return False
        if job.is_system and job.ordinal_on.get(slot) != ordinal:  # the ordinal has passed to another node
            return False
        return nodes.slot_of.get(nodes.names[slot]) == slot and expects_attempt(job, self.attempts, ordinal)

    def active(self) -> dict[int, list[RestartHold]]:
        """Return `on` by slot, for the nodes that have any."""
        return {slot: holds for slot in self.holds.slots((HoldKind.RESTART,)) if (holds := self.on(slot))}

    def on(self, slot: int) -> list[RestartHold]:
        """Return the holds on a node that are not dormant, in order of precedence."""
        stored = self.holds.on_node(slot, (HoldKind.RESTART,))
        active = [hold for job, row in stored if (hold := self._active(job, row.ordinal, slot))]
        # An allocation may not grow at the expense of a neighbour that only wants its own capacity back.
        active.sort(key=lambda hold: (-hold.job.spec.priority, hold.grows, not hold.is_tied))
        free = FreeCapacity(self.nodes, self.attempts, slot)
        for position, hold in enumerate(active):
            with WorkingOn(hold.job.id):
                if free.check(hold.sized_as) is None:
                    free.take([self.holds.claim_of(hold.sized_as)])
                    active[position] = replace(hold, fits=True)
        return active

    def _active(self, job: JobRecord, ordinal: int, slot: int) -> RestartHold | None:
        """Evaluate a stored hold, or return None if it is dormant."""
        with WorkingOn(job.id):
            node, attempts = self.nodes.entries[slot], self.attempts
            if node.state is not NodeState.READY or not self.is_awaited(job, ordinal, slot):
                return None
            rule, row = self.volumes.rule(claims_of(job.spec.workload, ordinal)), job.newest_row(ordinal)
            is_tied, is_updated = bool(rule.node), attempts.version[row] < job.revision_start
            if rule.objection(node.node) or (node.lost_index and not is_tied):
                return None
            previous = self.jobs.spec_of(job, attempts.version[row])
            sized_as, grows = job, False
            if not self._could_run(job, slot, waits=is_tied):
                may_roll_back = is_updated and job.rollout.is_active and job.spec.update.auto_rollback
                if not (is_tied and may_roll_back):
                    return None
                sized_as = JobRecord(job.number, previous)
            elif is_updated:
                before = allocation_usage(attempts.need(row), previous.gpu_thousandths)
                grows = any(amount > before.get(name, 0) for name, amount in job.usage.items())
                grows = grows or any(port not in attempts.ports.get(row, ()) for port in job.ports)
            if not (grows and is_tied) and self.namespaces.quota_left(job.namespace, sized_as.usage) == 0:
                return None
            return RestartHold(job, job.version, ordinal, slot, sized_as, is_tied, grows)

    def _could_run(self, job: JobRecord, slot: int, *, waits: bool) -> bool:
        """Return whether a node suits the job. One that `waits` needs only what higher priorities leave."""
        spec, nodes, node = job.spec, self.nodes, self.nodes.entries[slot]
        if spec.pool not in (node.pool, ALL_POOLS) or untolerated(spec.tolerations, node.all_taints()):
            return False
        if not all(slot in nodes.label_index.labels.get(label, ()) for label in spec.node_selector):
            return False
        terms = spec.rules.node_terms
        if terms is not None and not required_node_affinity(terms, nodes.names, nodes.topology())[slot]:
            return False
        if self._fits(job, slot):
            return True
        peers = [row for row in sorted(nodes.rows[slot]) if self.attempts.priority[row] <= spec.priority]
        return waits and self._fits(job, slot, peers)

    def _fits(self, job: JobRecord, slot: int, leaving: Sequence[int] = ()) -> bool:
        return FreeCapacity(self.nodes, self.attempts, slot, leaving).check(job) is None

    def quota_held_against(self, job: JobRecord, ordinal: int = NONE) -> Amounts:
        """Return the part of its namespace's quota that an allocation must leave to holds."""
        stored = (row for row in self.holds.of(job.number, HoldKind.RESTART) if row.ordinal == ordinal)
        own = next((self._active(job, ordinal, row.slot) for row in stored), None)
        holds = (
            hold
            for holder, _ in self.holds.restarting(job.namespace)
            for row in self.holds.of(holder.number, HoldKind.RESTART)
            if (hold := self._active(holder, row.ordinal, row.slot))
        )
        return quota_of(holds, job, own)

    def is_quota_ample(self, job: JobRecord, allocations: int = 1) -> bool:
        """Return True if the quota covers these allocations and all holds. That is much faster than evaluating them."""
        if not self.namespaces.has_quota(job.namespace):
            return True
        held = Usage()
        for holder, count in self.holds.restarting(job.namespace):
            held.add(job.namespace, holder.usage, count)
            # During a rollout, a hold may have the size of the attempt that ended. Counting both sizes errs safely.
            may_roll_back = holder.rollout.is_active and holder.spec.update.auto_rollback
            for hold in self.holds.of(holder.number, HoldKind.RESTART) if may_roll_back else ():
                if (row := holder.newest_row(hold.ordinal)) != NONE:
                    previous = self.jobs.spec_of(holder, self.attempts.version[row])
                    held.add(job.namespace, allocation_usage(self.attempts.need(row), previous.gpu_thousandths), 1)
        return not self.namespaces.shortfalls(job.namespace, job.usage, allocations, held=held.of(job.namespace))

    def leaves_network(self, job: JobRecord, slot: int, holds: Sequence[RestartHold], count: int) -> bool:
        """Return whether `count` allocations leave a node enough addresses and dynamic host ports for its holds."""
        addresses = sum(hold.job.needs_address for hold in holds)
        if addresses and not self.nodes.has_addresses(slot, count + addresses):
            return False
        ports = sum(hold.job.dynamic_ports for hold in holds if hold.job.namespace == job.namespace)
        if not (ports and job.dynamic_ports):
            return True
        return self.dynamic_ports.has_room(slot, job.namespace, job.free_ports_needed + ports)

    def repelled(self, job: JobRecord, holds: Collection[RestartHold]) -> list[int]:
        """Return the nodes on which the job would shut out a tied holder, by anti-affinity or as a writer."""
        slots: list[int] = []
        for volume, writes in claims_of(job.spec.workload, 0).items():
            others = (hold for hold in holds if writes and hold.job is not job)
            slots += [hold.slot for hold in others if claims_of(hold.job.spec.workload, hold.ordinal).get(volume)]
        for hold in holds:
            for owner, other in ((job, hold.job), (hold.job, job)) if hold.is_tied else ():
                for term in owner.spec.rules.pod_affinity.required_anti:
                    labels = other.group.labels
                    if term_matches(term, owner.namespace, other.namespace, labels, constraints.namespace_labels):
                        domain_of = self.nodes.topology().domains(term.topology_key)
                        slots += ((domain_of == domain_of[hold.slot]) & (domain_of >= 0)).nonzero()[0].tolist()
        return slots


def quota_of(holds: Iterable[RestartHold], job: JobRecord, own: RestartHold | None) -> Amounts:
    """Add up the quota of the holds that an allocation of the job must respect. `own` is its hold, if it has one."""
    held = Usage()
    for hold in holds if own is None or own.grows else ():
        if hold.job.spec.priority >= job.spec.priority and (own is None or not hold.grows):
            held.add(hold.job.namespace, hold.sized_as.usage, 1)
    return held.of(job.namespace)
