"""Decide whether faults leave a majority connected, for scenarios with ``keep_majority``.

The rule is applied when a fault starts, and not when a schedule is written or generated. Only then is it known which
members selectors such as ``leader`` match, and which faults overlap with one that waited for a trigger.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from chaos.faults.resolution import ResolvedFault
from chaos.faults.selectors import Member, job_of
from skerry.base.effects import Pair

MEMBERS_MIN = 3
"""A smaller job has no member that it could do without, so the rule would forbid every fault on it."""


def keeps_majority(faults: Sequence[ResolvedFault], replicas: Sequence[str], members: Sequence[Member]) -> bool:
    """Return whether some replica, and some allocation of each job, has healthy direct links to a majority.

    Every impairment counts, even a small delay, and so does every fault of a member's process, machine or disk.
    """
    faulty = {node for fault in faults if fault.effect is None for node in fault.nodes}
    control_links = {pair for fault in faults for pair in fault.links}
    if not _has_connected_member({name: (name,) for name in replicas}, faulty, control_links):
        return False
    jobs: dict[str, dict[str, tuple[str, ...]]] = {}
    for member in members:
        jobs.setdefault(job_of(member.id), {})[member.id] = (member.id, member.node)
    workload_links = {pair for fault in faults for pair in fault.workload_links}
    return all(_has_connected_member(job, faulty, workload_links) for job in jobs.values() if len(job) >= MEMBERS_MIN)


def _has_connected_member(ends: Mapping[str, Sequence[str]], faulty: Collection[str], links: Collection[Pair]) -> bool:
    """`ends` has the names under which each member can be the end of an impaired link."""

    def connected(one: str, other: str) -> bool:
        return one == other or not any((a, b) in links or (b, a) in links for a in ends[one] for b in ends[other])

    healthy = [name for name in ends if name not in faulty]
    return any(2 * sum(connected(one, other) for other in healthy) > len(ends) for one in healthy)
