"""Predict whether every fault of a schedule will have an effect of its own.

A delay on a link that is cut does nothing, and neither does a partition of a member that is dead. Such a trial tests
less than it says, and on a system it ends as `unknown`. The prediction is a dry run of the selectors, with each member
of the system in turn as the one that has the roles.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import permutations, product
from random import Random
from typing import Final, NamedTuple

from msgspec.structs import replace

from chaos.backends.link_matrix import LinkMatrix
from chaos.errors import SelectorUnresolved
from chaos.faults.parameters import DURATION_S_MAX
from chaos.faults.resolution import resolve_together
from chaos.faults.selectors import Member, Roles, job_selectors
from chaos.faults.steps import ScheduledFault, Step
from chaos.scenario.schema import Scenario

EXPOSURE_MS: Final = 700
"""How long a fault on a system needs to itself, so that some packet and some client operation meet it."""
RESTART_MS: Final = 1_000
"""How long after a fault a member of a system may still be starting or reconnecting."""
LEADERS_MAX: Final = 5


class _Footprint(NamedTuple):
    """What a step acts on. A target is a link's two ends, or one member."""

    step: Step
    targets: frozenset[frozenset[str]]
    blocks: bool
    """Whether nothing else can happen to its targets meanwhile."""


class Masking:
    """The members of a scenario, as far as they are known before it runs."""

    def __init__(self, scenario: Scenario) -> None:
        names, count, system = scenario.cluster.names, scenario.cluster.replicas, scenario.system
        replicas, agents = tuple(names[:count]), tuple(names[count:])
        self._matrix = LinkMatrix([*permutations(replicas, 2), *product(agents, replicas)])
        jobs = system.bundle(scenario.params).jobs if system else []
        ids = [f"default/{job['name']}.{index}" for job in jobs for index in range(job.get("replicas", 1))]
        # Each member gets a node of its own, so that a link to a node stands for a link to one member.
        members = [Member(id, f"node{number}", 1, "address", "running") for number, id in enumerate(ids)]
        self._member_of = {name: member.id for member in members for name in (member.id, member.node)}
        cluster, roles = Roles(replicas[0], replicas, agents), tuple(system.roles) if system else ()
        self._layouts = [
            replace(cluster, members=tuple(replace(member, roles=roles * (member is leader)) for member in members))
            for leader in members[: LEADERS_MAX if roles else 1]
        ] or [cluster]

    def is_useful(self, steps: Sequence[Step]) -> bool:
        """Return whether each step has a target that the others leave alone for long enough."""
        for layout in self._layouts:
            footprints = [self._footprint(step, layout) for step in steps]
            for footprint in footprints:
                blockers = [other for other in footprints if other.blocks and other is not footprint]
                blockers += [other for other in footprints if other is not footprint and _stalls(other, footprint)]
                if footprint.targets and not _is_exposed(footprint, blockers):
                    return False
        return True

    def _footprint(self, step: Step, layout: Roles) -> _Footprint:
        try:
            (fault,) = resolve_together([ScheduledFault("f", step, 0, 1)], layout, self._matrix, Random(0))  # noqa: S311
        except SelectorUnresolved:  # it depends on a placement or a leader that only the run will show
            return _Footprint(step, frozenset(), blocks=False)
        if fault.is_admin:
            members = frozenset(frozenset([node]) for node in fault.disabled or fault.nodes)
            lasting = replace(step, for_=f"{DURATION_S_MAX:g}s") if fault.removes else step
            return _Footprint(lasting, members, blocks=bool(fault.disabled))
        if fault.effect is None:
            effect = fault.definition.effect()
            members = frozenset(frozenset([node]) for node in fault.nodes)
            return _Footprint(step, members, effect.is_down or effect.paused)
        between_members = (map(self._member_of.get, link) for link in fault.workload_links)
        links = (frozenset(filter(None, link)) for link in (*fault.links, *between_members))
        # A cut in one direction stalls TCP in both.
        return _Footprint(
            step, frozenset(link for link in links if len(link) == 2), fault.effect.cut or fault.effect.reset
        )


def _stalls(disk: _Footprint, other: _Footprint) -> bool:
    """Return whether a bad disk may silence a member, or make it exit, so that the other step finds nothing to do.

    A power cut needs no running process, and is what exposes an ignored error. It does need to find its target.
    """
    fault = disk.step.definition
    if not disk.step.workloads_only or not (fault.stops_syncs or fault.effect().disk_full):
        return False
    needs_role = any(selector.role for selector in job_selectors(other.step.selectors))
    return needs_role or not other.step.definition.effect().powered_off


def _is_exposed(footprint: _Footprint, blockers: Sequence[_Footprint]) -> bool:
    step = footprint.step
    selectors = job_selectors(step.selectors)
    needed_ms, after_ms = (EXPOSURE_MS, RESTART_MS) if selectors else (1, 0)
    if step.is_admin:  # it only has to start, and a later kill may well interrupt it
        needed_ms = 0

    def is_free(at_ms: int, for_ms: int, others: Sequence[Step]) -> bool:
        return all(at_ms + for_ms <= other.at_ms or other.at_ms + other.for_ms + after_ms <= at_ms for other in others)

    # During another fault, it may be that no member has the role.
    if any(selector.role for selector in selectors) and not is_free(step.at_ms, 1, [other.step for other in blockers]):
        return False
    for target in footprint.targets:
        others = [other.step for other in blockers if any(blocked <= target for blocked in other.targets)]
        starts_ms = [step.at_ms]
        if len(target) == 2 or not selectors:  # a process fault on a system needs a running process at its start
            starts_ms += [other.at_ms + other.for_ms + after_ms for other in others]
        latest_ms = step.at_ms + step.for_ms - needed_ms
        if any(step.at_ms <= at_ms <= latest_ms and is_free(at_ms, needed_ms, others) for at_ms in starts_ms):
            return True
    return False
