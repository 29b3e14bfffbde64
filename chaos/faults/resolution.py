"""Resolve the steps of a scenario to the nodes, allocations and links that they affect now, without I/O."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from chaos.backends.link_matrix import LinkMatrix
from chaos.errors import SelectorUnresolved
from chaos.faults.admin import AdminFault
from chaos.faults.base import Fault
from chaos.faults.network import NetworkFault
from chaos.faults.parameters import PARAMETERS
from chaos.faults.selection import Selection
from chaos.faults.selectors import (
    Member,
    Roles,
    job_selectors,
    needs_leader,
    resolve,
    resolve_groups,
    singled_out,
    terms_of,
)
from chaos.faults.steps import ScheduledFault, Step
from cluster.faults.effects import LinkEffect, Pair

NAMES_MAX: Final = 6
"""The most node names that a description lists in one place."""


class ResolvedFault(Struct, frozen=True):
    """A fault with its selectors replaced by nodes and allocations.

    Attributes:
        description: The fault in words, such as ``delay n1 -> n2, n3 (latency 100ms)``.
        groups: The sides of a partition, or the senders and the receivers, or the target alone.
        links: The control links.
        workload_links: The links between workloads.
        workloads_only: The fault affects neither a control link nor a replica or agent.
        selection: Follows the allocations that the fault selects, if it selects any.
        exits: The members that a command shuts down on purpose.
        removes: Those that it takes out of the system for good.
        may_mean_members: It selects only Skerry's replicas, in words that also fit a user's system, such as ``leader``.
        port, may_be_idle: Those of its `Step`.
    """

    id: str
    definition: Fault
    description: str
    groups: Sequence[tuple[str, ...]]
    links: tuple[Pair, ...] = ()
    workload_links: tuple[Pair, ...] = ()
    workloads_only: bool = False
    selection: Selection | None = None
    exits: tuple[str, ...] = ()
    removes: tuple[str, ...] = ()
    may_mean_members: bool = False
    port: int = 0
    may_be_idle: bool = False

    @property
    def is_admin(self) -> bool:
        """Whether it runs a command or applies a file."""
        return isinstance(self.definition, AdminFault)

    @property
    def disabled(self) -> tuple[str, ...]:
        """The nodes and allocations whose process, machine or disk the fault impairs."""
        if self.is_admin:
            return (*self.exits, *self.removes)
        return self.nodes if self.effect is None else ()

    @property
    def nodes(self) -> tuple[str, ...]:
        """The target, the senders or the first group."""
        return self.groups[0]

    @property
    def effect(self) -> LinkEffect | None:
        """The effect on each link. None unless it is a network fault."""
        if not isinstance(self.definition, NetworkFault):
            return None
        return replace(self.definition.link_effect(), port=self.port)


def uses_leader(step: Step) -> bool:
    """Return whether resolving the step needs to know the leader."""
    return any(map(needs_leader, (*step.selectors, step.definition.implied_target or "replicas")))


def resolve_together(
    faults: Sequence[ScheduledFault], roles: Roles, matrix: LinkMatrix, rng: Random
) -> list[ResolvedFault]:
    """Resolve faults that start at the same time. Their ``follower`` selectors pick distinct replicas.

    Raises:
        SelectorUnresolved: A fault matches no node or link, or a node of the wrong kind.
    """
    picked: list[str] = []
    resolved = []
    for fault in faults:
        excluded = [*picked, *singled_out(fault.step.selectors, roles)]
        before = len(excluded)
        resolved.append(_resolve(fault, roles, matrix, rng, excluded))
        picked += excluded[before:]
    return resolved


def check_resolvable(faults: Sequence[ScheduledFault], roles: Roles, matrix: LinkMatrix) -> list[ResolvedFault]:
    """Dry-run `resolve_together`. Raise SelectorUnresolved if it would fail whichever replica leads."""
    errors = []
    for leader in sorted(roles.replicas, key=lambda replica: replica != roles.leader):
        try:
            return resolve_together(faults, replace(roles, leader=leader), matrix, Random(0))  # noqa: S311  a dry run
        except SelectorUnresolved as error:
            errors.append(error)
    raise errors[0]


def _resolve(fault: ScheduledFault, roles: Roles, matrix: LinkMatrix, rng: Random, picked: list[str]) -> ResolvedFault:
    step, spec = fault.step, fault.step.definition
    if isinstance(spec, AdminFault):
        return _resolve_admin(fault, spec, roles, rng, picked)
    with_members = roles
    if not job_selectors(step.selectors):
        roles = replace(roles, members=())  # so that `rest` means replicas
    bridge = resolve(step.bridge, roles, rng, picked=picked) if step.bridge else ()
    groups, subject = _groups(step, bridge, roles, rng, picked)
    selection = _selection(step, groups, bridge, roles) if roles.members else None
    nodes = groups[0]
    if not isinstance(spec, NetworkFault):
        _refuse_test(spec, nodes, roles)
    values = ", ".join(f"{name} {value}" for name, value in step.parameters.items() if PARAMETERS[name].parse)
    description = " ".join(filter(None, (spec.name, subject, values and f"({values})")))
    if spec.acts_on != "node" and not step.workloads_only:
        allowed = roles.replicas if spec.acts_on == "replica" else roles.agents
        if wrong := [node for node in nodes if node not in allowed]:
            raise SelectorUnresolved(f"{spec.name} acts on {spec.acts_on}s, but {step.target!r} matches {wrong[0]}")
    # A step that names an agent or the control traffic evidently means Skerry.
    selects_replicas = bool(step.selectors) and all(node in roles.replicas for group in groups for node in group)
    may_mean_members = selects_replicas and step.traffic != "control"
    resolved = ResolvedFault(
        fault.id, spec, description, groups, selection=selection, may_mean_members=may_mean_members
    )
    if not isinstance(spec, NetworkFault):
        return replace(resolved, workloads_only=step.workloads_only)
    links, between_workloads = _links(spec, step, groups, with_members, matrix)
    if not links and not between_workloads:
        hint = "the cluster has nothing on the other side"
        if spec.name == "ring":
            hint = "a ring needs at least four replicas, agents or allocations"
        raise SelectorUnresolved(f"{description} affects no link", hint=hint)
    resolved = replace(resolved, port=int(step.port or 0), may_be_idle=step.may_be_idle)
    return replace(resolved, links=links, workload_links=between_workloads, workloads_only=not links)


def _resolve_admin(
    fault: ScheduledFault, spec: AdminFault, roles: Roles, rng: Random, picked: list[str]
) -> ResolvedFault:
    step = fault.step
    # A selector that is written twice means the same members, even if it is a sample.
    chosen = {selector: resolve(selector, roles, rng, picked=picked) for selector in dict.fromkeys(step.selectors)}
    targets, exits, removes = (chosen.get(selector or "", ()) for selector in (step.target, step.exits, step.removes))
    _refuse_test(spec, targets, roles)
    subject = f"{list_names(targets)} ({spec.label})" if targets else spec.label
    return ResolvedFault(
        fault.id, spec, f"{spec.name} {subject}", [targets], workloads_only=True, exits=exits, removes=removes
    )


def _refuse_test(fault: Fault, targets: Sequence[str], roles: Roles) -> None:
    if any(member.is_test and member.id in targets for member in roles.members):
        raise SelectorUnresolved(
            f"{fault.name} cannot reach the test, which is a member only of the network",
            hint="use a network fault, or run the client as a job of the system",
        )


def _selection(step: Step, groups: Sequence[Sequence[str]], bridge: Sequence[str], roles: Roles) -> Selection:
    fault = step.definition

    def links(current: Sequence[Sequence[str]]) -> tuple[Pair, ...]:
        return _workload_links(fault, current[1:], roles) if isinstance(fault, NetworkFault) else ()

    # The bridge comes first, because its members belong to no side even if they match one.
    selectors = (step.bridge or "", *(step.groups or step.selectors))
    return Selection(selectors, (bridge, *groups), roles, links, is_disjoint=bool(step.groups))


def _agents(roles: Roles) -> list[str]:
    # The agents that `roles` lists may be out of date while the replicas have no quorum.
    return sorted({*roles.agents, *(member.node for member in roles.members)})


def _links(
    fault: NetworkFault, step: Step, groups: Sequence[Sequence[str]], roles: Roles, matrix: LinkMatrix
) -> tuple[tuple[Pair, ...], tuple[Pair, ...]]:
    """Return the control links and the links between workloads that a network fault affects."""
    selected = {name for group in groups for name in group}
    for member in roles.members:
        if member.id in selected and member.on_host_network:
            raise _host_network_error(member)
    replicas = sorted({*roles.replicas, *(listener for _, listener in matrix.dialled)})
    control = () if step.workloads_only else matrix.existing(fault.links(groups, (*replicas, *roles.agents)))
    return tuple(control), () if step.traffic == "control" else _workload_links(fault, groups, roles)


def _workload_links(fault: NetworkFault, groups: Sequence[Sequence[str]], roles: Roles) -> tuple[Pair, ...]:
    """Return the links between workloads. Those of a test come first, so that its packets are counted apart."""
    links = fault.workload_links(groups, _agents(roles))
    test = next((member for member in roles.members if member.is_test), None)
    if test is None:
        return links
    of_test = [(test.id, target) for source, target in links if source == test.node and target != test.id]
    of_test += [(source, test.id) for source, target in links if target == test.node and source != test.id]
    named = [link for link in links if test.id in link]
    return tuple(dict.fromkeys((*of_test, *named, *links)))


def _host_network_error(member: Member) -> SelectorUnresolved:
    problem = f"{member.id} uses the host's network, so a network fault cannot single out its packets"
    if not member.bridge_error:
        return SelectorUnresolved(problem, hint="remove `network: host` or hostNetwork from the job")
    cause = f"{member.node} has no bridge network ({member.bridge_error})"
    return SelectorUnresolved(f"{problem}: {cause}", hint="see `skerry doctor`")


def _groups(
    step: Step, bridge: Sequence[str], roles: Roles, rng: Random, picked: list[str]
) -> tuple[list[tuple[str, ...]], str]:
    """Resolve a step's selectors. Return the groups of nodes and their description."""
    if step.groups:
        groups = resolve_groups(step.groups, roles, rng, bridge=bridge, picked=picked)
        subject = (" -> " if step.fault == "one-way-partition" else " | ").join(map(list_names, groups))
        subject += f", bridged by {list_names(bridge)}" if bridge else ""
        return groups, subject
    if step.from_ and step.to:
        if "rest" in terms_of(step.from_):
            receivers = resolve(step.to, roles, rng, picked=picked)
            senders = resolve(step.from_, roles, rng, taken=receivers, picked=picked)
        else:
            senders = resolve(step.from_, roles, rng, picked=picked)
            receivers = resolve(step.to, roles, rng, taken=senders, picked=picked)
        return [senders, receivers], f"{list_names(senders)} -> {list_names(receivers)}"
    target = step.target or step.definition.implied_target
    nodes = resolve(target, roles, rng, picked=picked) if target else ()
    return [nodes], list_names(nodes)


def list_names(nodes: Sequence[str]) -> str:
    """Return the first few names, and the number of the others."""
    more = f" and {len(nodes) - NAMES_MAX} more" if len(nodes) > NAMES_MAX else ""
    return ", ".join(nodes[:NAMES_MAX]) + more
