"""Resolve the steps of a scenario to the nodes, allocations and links that they affect now, without I/O."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from chaos.errors import SelectorUnresolved
from chaos.faults.base import Fault
from chaos.faults.links import LinkMatrix
from chaos.faults.network import NetworkFault
from chaos.faults.parameters import PARAMETERS
from chaos.faults.selectors import Roles, job_selectors, needs_leader, resolve, resolve_groups, singled_out
from chaos.faults.steps import ScheduledFault, Step
from skerry.base.effects import LinkEffect, Pair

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
    """

    id: str
    definition: Fault
    description: str
    groups: Sequence[tuple[str, ...]]
    links: tuple[Pair, ...] = ()
    workload_links: tuple[Pair, ...] = ()
    workloads_only: bool = False

    @property
    def nodes(self) -> tuple[str, ...]:
        """The target, the senders or the first group."""
        return self.groups[0]

    @property
    def effect(self) -> LinkEffect | None:
        """The effect on each link. None unless it is a network fault."""
        return self.definition.link_effect() if isinstance(self.definition, NetworkFault) else None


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
    if not job_selectors(step.selectors):
        roles = replace(roles, members=())  # so that `rest` means replicas
    groups, subject = _groups(step, roles, rng, picked)
    nodes = groups[0]
    values = ", ".join(f"{name} {value}" for name, value in step.parameters.items() if PARAMETERS[name].parse)
    description = " ".join(filter(None, (spec.name, subject, values and f"({values})")))
    if spec.acts_on != "node":
        allowed = roles.replicas if spec.acts_on == "replica" else roles.agents
        if wrong := [node for node in nodes if node not in allowed]:
            raise SelectorUnresolved(f"{spec.name} acts on {spec.acts_on}s, but {step.target!r} matches {wrong[0]}")
    if not isinstance(spec, NetworkFault):
        return ResolvedFault(fault.id, spec, description, groups, workloads_only=step.workloads_only)
    links, between_workloads = _links(spec, step, groups, roles, matrix)
    if not links and not between_workloads:
        hint = "the cluster has nothing on the other side"
        if spec.name == "ring":
            hint = "a ring needs at least four replicas, agents or allocations"
        raise SelectorUnresolved(f"{description} affects no link", hint=hint)
    return ResolvedFault(fault.id, spec, description, groups, links, between_workloads, workloads_only=not links)


def _links(
    fault: NetworkFault, step: Step, groups: Sequence[Sequence[str]], roles: Roles, matrix: LinkMatrix
) -> tuple[tuple[Pair, ...], tuple[Pair, ...]]:
    """Return the control links and the links between workloads that a network fault affects."""
    selected = {name for group in groups for name in group}
    on_host = [member.id for member in roles.members if member.id in selected and member.on_host_network]
    if on_host:
        raise SelectorUnresolved(
            f"{on_host[0]} uses the host's network, so a network fault cannot single out its packets",
            hint="remove hostNetwork from the job, and run the agents as root",
        )
    replicas = sorted({*roles.replicas, *(listener for _, listener in matrix.dialled)})
    control = () if step.workloads_only else matrix.existing(fault.links(groups, (*replicas, *roles.agents)))
    # The agents that `roles` lists may be out of date while the replicas have no quorum.
    agents = sorted({*roles.agents, *(member.node for member in roles.members)})
    return tuple(control), () if step.traffic == "control" else fault.workload_links(groups, agents)


def _groups(step: Step, roles: Roles, rng: Random, picked: list[str]) -> tuple[list[tuple[str, ...]], str]:
    """Resolve a step's selectors. Return the groups of nodes and their description."""
    if step.groups:
        bridge = resolve(step.bridge, roles, rng, picked=picked) if step.bridge else ()
        groups = resolve_groups(step.groups, roles, rng, bridge=bridge, picked=picked)
        subject = (" -> " if step.fault == "one-way-partition" else " | ").join(map(_names, groups))
        subject += f", bridged by {_names(bridge)}" if bridge else ""
        return groups, subject
    if step.from_ and step.to:
        if "rest" in step.from_.split("+"):
            receivers = resolve(step.to, roles, rng, picked=picked)
            senders = resolve(step.from_, roles, rng, taken=receivers, picked=picked)
        else:
            senders = resolve(step.from_, roles, rng, picked=picked)
            receivers = resolve(step.to, roles, rng, taken=senders, picked=picked)
        return [senders, receivers], f"{_names(senders)} -> {_names(receivers)}"
    target = step.target or step.definition.implied_target
    nodes = resolve(target, roles, rng, picked=picked) if target else ()
    return [nodes], _names(nodes)


def _names(nodes: Sequence[str]) -> str:
    more = f" and {len(nodes) - NAMES_MAX} more" if len(nodes) > NAMES_MAX else ""
    return ", ".join(nodes[:NAMES_MAX]) + more
