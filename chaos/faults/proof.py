"""Decide from counters whether a fault really happened.

A system that survives a partition which dropped no packet has shown nothing. A fault that also cuts control links is
judged more leniently unless the run has a system: it tests Skerry itself, and its nodes' workloads often send nothing
to each other.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from typing import Final

from msgspec import Struct

from agents.faults.protocol import DiskProof
from chaos.backends.link_matrix import is_allocation
from chaos.backends.protocols import Allocation, Evidence, Workloads, failed_starts
from chaos.faults.activity import Outcome
from chaos.faults.base import WatchingFault
from chaos.faults.network import PAIRED_TARGETS_MAX, Ring
from chaos.faults.node_proof import describe_evidence, why_unproven
from chaos.faults.resolution import ResolvedFault, list_names
from chaos.trace.events import Trace
from chaos.trace.faults import fault_intervals
from chaos.trace.members import job_of, member_name
from cluster.faults.effects import DNS, LinkEffect, NodeEvidence, Pair

LINES_MAX: Final = 12
NO_SYNC: Final = "no sync was called (plain and O_DSYNC writes and asynchronous I/O are not affected)"
NO_PACKET: Final = "no packet was counted there"
NO_WRITE: Final = "it had no recent write to lose, so the cut was a plain kill; cut the power while it writes"


class Cut(Struct, frozen=True):
    """The part of a `Proof` that concerns its control links, if it has any.

    Attributes:
        needs_traffic: Only traffic on these links can prove the fault.
        unproven_targets: The targets for which nothing was counted between workloads.
    """

    description: str
    phases: tuple[str, ...]
    control_links: tuple[Pair, ...]
    needs_traffic: bool
    unproven_targets: tuple[str, ...]


class Proof:
    """What one fault did to workloads, summed over the periods of a fault that repeats.

    Args:
        fault: The fault.
        has_system: The run tests a user's system, so a fault on nodes must affect their workloads, and must not lapse.

    Attributes:
        counts: The affected packets of each link, or processes of each allocation.
        unreachable: Why the backend cannot reach the workloads of a fault on nodes.
        failure: Why the agents did not apply a fault on nodes to their workloads.
        phases: The names under which the backend applied the fault. A `flap` has one for each cut.
        down: The result of `Workloads.wait_for_start` after the heal.
        undamaged: The nodes on which the fault's action did nothing.
        nodes: What each live replica or agent met of a fault on its clock or disk.
        outcomes: How the commands or the update of the step ended.
        healed: The fault has ended, so the counts are final.
        injecting_s: When the fault's injection began, on the event loop's clock.
        began_s: When it was first fully in effect.
        ended_s: When its heal began.
        healed_s: When its heal was complete.
    """

    def __init__(self, fault: ResolvedFault, has_system: bool) -> None:
        self.description = fault.description
        self.control_links = fault.links
        self.counts: Counter[str] = Counter()
        self.unreachable = ""
        self.failure = ""
        self.phases: set[str] = set()
        self.down: dict[str, str | None] = {}
        self.undamaged: list[str] = []
        self.nodes: dict[str, NodeEvidence] = {}
        self.is_admin = fault.is_admin
        self.fills_volumes = fault.workloads_only and fault.definition.on_disks and fault.definition.effect().disk_full
        self.outcomes: list[Outcome] = []
        self.healed = False
        self.injecting_s = self.began_s = self.ended_s = self.healed_s = 0.0
        self._fault = fault
        self._has_system = has_system
        self._disks: dict[str, DiskProof] = {}
        self._lapsed: set[str] = set()
        self._relayed: set[str] = set()
        self._proven: set[str] = set()
        self._on_host: set[str] = set()
        self._members_on_host: set[str] = set()
        self._ends = {end for pair in fault.workload_links for end in pair}
        """The nodes and allocations at either end of the fault's links between workloads."""
        self._missed: list[str] = []

    def add(self, evidence: Evidence) -> None:
        """Add the evidence of one heal."""
        self.counts.update(evidence.counts)
        for subject, count in evidence.touched.items():
            if count:
                self._proven.update([subject] if isinstance(subject, str) else subject)
        self._lapsed.update(evidence.lapsed)
        self._relayed.update(evidence.relayed)
        self._disks |= evidence.disks
        self._proven.update(evidence.disks)
        self._proven -= {allocation for allocation, proof in evidence.disks.items() if proof.is_idle}

    def has_touched(self, allocation: str) -> bool:
        """Return whether a packet or process was counted for an allocation that the fault's links or targets name."""
        return allocation in self._proven

    def describe_disks(self, allocation: str) -> str:
        """Say what the fault did to the disks of one allocation, or return ""."""
        proof = self._disks.get(allocation, DiskProof(NO_SYNC if self._fault.definition.on_syncs else ""))
        return "; ".join(filter(None, (proof.text, proof.problem and f"not proven: {proof.problem}")))

    @property
    def disk_lines(self) -> list[str]:
        """What the fault did to each allocation's disks, as lines for a terminal."""
        return [f"  {member_name(name)}: {self.describe_disks(name)}" for name in sorted(self._disks)[:LINES_MAX]]

    @property
    def damaged_files(self) -> dict[str, dict[str, str]]:
        """The `DiskProof.damaged` of each allocation."""
        return {allocation: proof.damaged for allocation, proof in sorted(self._disks.items())}

    def add_node(self, node: str, evidence: NodeEvidence) -> None:
        """Add the evidence of a live replica or agent."""
        self.nodes[node] = evidence
        if evidence.undamaged:
            self.undamaged.append(node)

    async def confirm_starts(self, workloads: Workloads | None) -> None:
        """Wait for the allocations to start after the heal. It is no part of the heal, so that no other step waits."""
        if workloads is not None and self._fault.workloads_only and self._fault.effect is None:
            self.down = await workloads.wait_for_start(list(self.counts))

    def observe(self, allocations: Iterable[Allocation], system_jobs: Collection[str]) -> None:
        """Record the allocations on the fault's nodes or in its ``rest`` that escape it by using the host's network."""
        selection = self._fault.selection
        for allocation in allocations:
            is_covered = allocation.node in self._ends or (selection is not None and selection.is_rest(allocation.id))
            if is_covered and allocation.state == "running" and not allocation.address:
                escaped = self._members_on_host if job_of(allocation.id) in system_jobs else self._on_host
                escaped.add(allocation.id)

    def miss(self, nodes: Iterable[str]) -> None:
        """Record the nodes that no fault reaches. Any of them may run allocations that a selector should match."""
        selects_allocations = any(map(is_allocation, (*self._fault.nodes, *self._ends)))
        self._missed = [node for node in nodes if selects_allocations or node in self._ends]

    @property
    def fault(self) -> ResolvedFault:
        """The fault, with its targets."""
        return self._fault

    @property
    def is_pause(self) -> bool:
        """Whether the fault pauses its targets."""
        return self._fault.definition.effect().paused

    @property
    def impaired(self) -> tuple[str, ...]:
        """The target, the senders or the first group of a network fault."""
        return () if self._fault.effect is None else self._fault.nodes

    @property
    def stopped(self) -> tuple[str, ...]:
        """The allocations or nodes that the fault killed, stopped or paused."""
        if self._fault.definition.on_disks and not self._fault.definition.effect().is_down:
            return ()
        return self._fault.disabled

    @property
    def touched(self) -> int:
        """The number of packets or processes affected."""
        return self.counts.total()

    @property
    def untouched(self) -> list[str]:
        """The targets for which the healed fault counted nothing between workloads. ``rest`` is not a target."""
        fault = self._fault
        if not self.healed or not (fault.workloads_only or self._has_system):
            return []
        affected = self._ends if fault.effect or not fault.workloads_only else set(fault.nodes)
        targets = {name for group in fault.groups for name in group if not is_allocation(name)}
        targets.update(*(fault.selection.targets.values() if fault.selection else ()))
        return sorted((targets & affected) - self._proven)

    @property
    def _unproven_parts(self) -> list[str]:
        """The allocations of each part of `target` that was not touched at all, although it was healthy.

        So ``a+b`` is judged like one fault on each. Other untouched targets are normal, and get a note: a job may have
        an idle allocation, and a follower need not send anything across a partition or a ring.
        """
        fault, selection = self._fault, self._fault.selection
        if selection is None or len(fault.groups) > 1 or isinstance(fault.definition, Ring):
            return []
        if fault.effect and (fault.effect.loss or fault.effect.bytes_per_s or len(fault.nodes) > PAIRED_TARGETS_MAX):
            return []  # not every packet of a target is counted for it
        idle = (part for part in selection.targets.values() if self._proven.isdisjoint(part))
        return sorted({name for part in idle for name in part} & selection.healthy)

    @property
    def cut(self) -> Cut:
        """What `idle_cuts` needs to know."""
        targets = self._fault.nodes if len(self._fault.groups) == 1 else ()
        return Cut(
            description=self.description,
            phases=tuple(sorted(self.phases)),
            control_links=self.control_links,
            needs_traffic=not self.touched and not self._fault.may_be_idle,
            unproven_targets=tuple(sorted(set(targets) - self._proven)),
        )

    def _not_proven_for(self, targets: list[str]) -> str:
        cause = NO_PACKET if self._fault.effect else "no process was running there"
        if self._fault.definition.on_syncs:
            cause = NO_SYNC
        if any(proof.is_idle for allocation, proof in self._disks.items() if allocation in targets):
            cause = NO_WRITE
        return f"{self.description} is not proven for {list_names(targets)}: {cause}" if targets else ""

    @property
    def ending(self) -> str:
        """The line that announces the fault's end. It says "healed" only if all that it took down has started."""
        if self.is_admin:
            return f"ended: {self.description}"
        if not self.down:
            measured = {node: describe_evidence(evidence) for node, evidence in sorted(self.nodes.items())}
            details = "; ".join(f"{node}: {text}" for node, text in measured.items() if text)
            return f"healed: {self.description}" + (f" ({details})" if details else "")
        why = failed_starts(self.down) or f"another fault holds {', '.join(self.down)}"
        return f"ended: {self.description}, but {why}"

    @property
    def _is_baseline(self) -> bool:
        """Whether the fault asks for nothing, like the delay of 0 ms with which a sweep may begin."""
        if self._fault.effect is not None:
            return self._fault.effect == LinkEffect()
        if self.is_admin:
            return False
        return not self._fault.definition.needs and not isinstance(self._fault.definition, WatchingFault)

    @property
    def problem(self) -> str:
        """Why the healed fault proves nothing, or "". A run cannot pass if one of its faults has a problem."""
        if not self.healed:
            return ""
        if self.is_admin:  # a command or an update has no counters, only outcomes
            has_failed = any(outcome.status != "ok" for outcome in self.outcomes) or not self.outcomes
            return f"{self.description} did not succeed" if has_failed else ""
        if failures := failed_starts(self.down):
            return f"after {self.description}, {failures}"
        return self._node_problem() or self._coverage_problem() or self._disk_problem() or self._count_problem()

    def _node_problem(self) -> str:
        """Check that a fault on the clocks or disks of replicas or agents took effect."""
        if self.undamaged:
            return f"{self.description} found too little data to damage on {list_names(self.undamaged)}"
        definition = self._fault.definition
        for node, evidence in sorted(self.nodes.items()):
            if why := why_unproven(definition.effect(), definition.action(), evidence):
                return f"{self.description} is not proven for {node}: {why}"
        # A power cut counts if at least one of its nodes had something to lose.
        if self.nodes and all(evidence.is_idle for evidence in self.nodes.values()):
            return f"{self.description} is not proven for {list_names(sorted(self.nodes))}: {NO_WRITE}"
        return ""

    def _coverage_problem(self) -> str:
        """Check that the fault covered all of its workloads, for its whole duration."""
        workloads_matter = self._fault.workloads_only or self._has_system or self.touched
        if self._lapse and workloads_matter:
            return self._lapse
        # A system is ready only if none of its allocations is on a node that faults cannot reach.
        if self._ends.intersection(self._missed) and self._fault.workloads_only and not self._has_system:
            return f"{self.description} is incomplete: {self._gap}"
        return ""

    def _disk_problem(self) -> str:
        """Check that a fault on the disks of allocations failed on none of them, and affected at least one."""
        for allocation, proof in sorted(self._disks.items()):
            if proof.problem:
                return f"{self.description} is not proven for {member_name(allocation)}: {proof.problem}"
        if self._disks and not self._proven:
            return self._not_proven_for(sorted(self._disks))
        return ""

    def _count_problem(self) -> str:
        """Check that the fault affected some packets, processes or syncs of workloads, if it had to."""
        if self._fault.may_be_idle:
            return ""
        if self.touched or self._disks:
            return self._not_proven_for(self._unproven_parts)
        if not self._fault.workloads_only:
            if self._has_system and self._ends:
                return f"{self.description} touched nothing of the system: it affected only control links"
            return ""  # it tests Skerry itself, and `idle_cuts` judges its control links
        cause = "no packet was sent on its links" if self._fault.effect else "no process was running"
        if DNS in self._ends:
            cause = "no name was looked up"
        if self._fault.definition.on_syncs:
            cause = NO_SYNC
        return f"{self.description} touched nothing" + ("" if self._is_baseline else f": {cause}")

    @property
    def notes(self) -> list[str]:
        """What the fault did not reach, apart from `problem`."""
        notes = [self._lapse] if self._lapse and not self.problem else []
        if self._is_baseline:
            notes.append(f"{self.description} has no effect: its values are zero, or round to zero")
        if self.touched and self.untouched and self._not_proven_for(self.untouched) != self.problem:
            notes.append(self._not_proven_for(self.untouched))
        if self._missed and self._gap not in self.problem:
            notes.append(self._gap)
        if self._has_system and self._fault.may_mean_members:
            hint = "if you meant the system's allocations, select them with `job:NAME` or `job:NAME/ROLE`"
            notes.append(f"{self.description} acts on Skerry's own replicas; {hint}")
        if any(reading.process != "replica" for evidence in self.nodes.values() for reading in evidence.clocks):
            notes.append(f"{self.description} did not change the clock that workloads read")
        if self.unreachable:
            notes.append(f"traffic between workloads was not affected: {self.unreachable}")
        if self._on_host:
            more = f" and {len(self._on_host) - 1} more" if len(self._on_host) > 1 else ""
            notes.append(f"workloads on the host's network were not affected: {min(self._on_host)}{more}")
        return notes

    def describe(self) -> list[str]:
        """Return the counts, notes and problem as lines for a terminal."""
        unit = "packets between workloads" if self._fault.effect else "processes"
        if self._fault.definition.on_syncs:
            unit = "syncs"
        counts = (+self.counts).most_common(LINES_MAX)
        lines = [f"touched: {self.touched} {unit}"] if counts else []
        lines += [f"  {name}: {count}" for name, count in counts]
        lines += self.disk_lines
        if self._fault.selection and self._fault.selection.added:
            lines.append(f"also covered: {list_names(self._fault.selection.added)}")
        return [*lines, *(f"note: {note}" for note in self.notes), *filter(None, [self.problem])]

    @property
    def _gap(self) -> str:
        nodes = ", ".join(self._missed)
        return f"workloads on {nodes} were not affected, because no chaos endpoint responded there" if nodes else ""

    @property
    def _lapse(self) -> str:
        """How workloads may have escaped the fault, or ""."""
        if self.failure:
            return f"{self.description} was not applied to workloads: {self.failure}"
        if self._members_on_host:
            return f"{self.description} did not cover {min(self._members_on_host)}, which uses the host's network"
        if self._relayed:
            callers = list_names(sorted(self._relayed))
            return (
                f"{self.description} may have been bypassed: calls from {callers} were relayed by a gateway or by "
                "another node's node port; call the service by its name instead"
            )
        nodes = ", ".join(sorted(self._lapsed))
        return f"{self.description} was not in place throughout for the workloads of {nodes}" if nodes else ""


def idle_cuts(trace: Trace, cuts: Iterable[Cut]) -> tuple[list[str], list[str]]:
    """Describe the cuts and losses that met no traffic, neither on their control links nor between workloads.

    Only Skerry's proxy and the netns backend count what arrives at such a link. A fault without counters is not judged.

    Returns:
        The reasons why the run cannot pass, and notes. An agent uses one replica at a time, so a fault that only cuts
        agents from some of the replicas can meet no traffic by design. It gets a note.
    """
    arrived = _arrived_bytes(trace)
    problems: list[str] = []
    notes: list[str] = []
    replicas = set(trace.voters)
    for cut in cuts:
        counted = [(link, size) for phase in cut.phases for link, size in arrived[phase].items()]
        busy_nodes = {node for link, size in counted if size for node in link}
        idle_nodes = {node for link, _ in counted for node in link} - busy_nodes
        if counted and not busy_nodes and cut.needs_traffic:
            cuts_only_agents = not any(replicas.issuperset(link) for link in cut.control_links)
            spared_replicas = replicas.difference(*cut.control_links)
            text = f"{cut.description} touched nothing: no traffic was sent on its links"
            if cuts_only_agents and spared_replicas:
                notes.append(text)
            else:
                problems.append(text)
        elif idle_targets := sorted(idle_nodes.intersection(cut.unproven_targets)):
            notes.append(f"{cut.description} is not proven for {list_names(idle_targets)}: {NO_PACKET}")
    return problems, notes


def _arrived_bytes(trace: Trace) -> defaultdict[str, Counter[Pair]]:
    """Return the bytes that arrived at each cut or lossy link, dropped or not, by the names in `Proof.phases`."""
    arrived: defaultdict[str, Counter[Pair]] = defaultdict(Counter)
    for interval in trace.derive(fault_intervals):
        if interval.link_effect.cut or interval.link_effect.loss:
            for traffic in interval.traffic:
                if traffic.dropped_bytes is not None:
                    phase = interval.fault.text("id").partition(":")[0]  # the ID is PHASE:TARGET
                    arrived[phase][traffic.link] += traffic.dropped_bytes + (traffic.crossed or 0)
    return arrived
