"""Decide whether faults leave a majority connected, for scenarios with ``keep_majority``.

The rule is applied when a fault starts, and not when a schedule is written or generated. Only then is it known which
members selectors such as ``leader`` match, and which faults overlap with one that waited for a trigger.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import combinations

from chaos.faults.admin import Apply
from chaos.faults.resolution import ResolvedFault
from chaos.faults.selectors import Member
from chaos.trace.members import job_of
from cluster.faults.effects import Pair

MEMBERS_MIN = 3
"""A smaller group has no member that it could do without, so the rule would forbid every fault on it."""

_PEER_DIFFERENCES = ("", r"(-?[0-9]+|(?<=[0-9])[a-z]|-[a-z])$", r"[0-9]+")
"""How the job names of peers may differ: not at all, at the end (``etcd1``, ``shard1-a``), or inside (``dc1-db``)."""


def keeps_majority(faults: Sequence[ResolvedFault], replicas: Sequence[str], members: Sequence[Member]) -> bool:
    """Return whether some replica, and some member of each group of peers, has healthy direct links to a majority.

    Every impairment counts, even a small delay, and so does every fault of a member's process, machine or disk.
    """
    if any(isinstance(fault.definition, Apply) for fault in faults) and any(
        fault.exits or not fault.is_admin for fault in faults
    ):
        return False  # a rollout may take any member away next
    faulty = {node for fault in faults for node in fault.disabled}
    control_links = {pair for fault in faults for pair in fault.links}
    if not _has_connected_member({name: (name,) for name in replicas}, faulty, control_links):
        return False
    workload_links = {pair for fault in faults for pair in fault.workload_links}
    return all(
        _has_connected_member({peer.id: (peer.id, peer.node) for peer in peers}, faulty, workload_links)
        for peers in _peer_groups(members)
    )


def _peer_groups(members: Sequence[Member]) -> Iterator[Sequence[Member]]:
    """Yield the groups of allocations that may need a quorum.

    A Compose cluster has one job for each member, so small jobs are grouped by their names. Of those that remain, any
    three may be the voters. A needless group only skips a fault, but a missing one accuses the system.
    """
    for difference in _PEER_DIFFERENCES:
        candidates: defaultdict[str, list[Member]] = defaultdict(list)
        for member in members:
            candidates[re.sub(difference, "", job_of(member.id))].append(member)
        yield from (peers for peers in candidates.values() if len(peers) >= MEMBERS_MIN)
        members = [member for peers in candidates.values() if len(peers) < MEMBERS_MIN for member in peers]
    if len(members) > MEMBERS_MIN:
        yield members
    yield from combinations(members, MEMBERS_MIN)


def _has_connected_member(ends: Mapping[str, Sequence[str]], faulty: Collection[str], links: Collection[Pair]) -> bool:
    """`ends` has the names under which each member can be the end of an impaired link."""

    def connected(one: str, other: str) -> bool:
        return one == other or not any((a, b) in links or (b, a) in links for a in ends[one] for b in ends[other])

    healthy = [name for name in ends if name not in faulty]
    return any(2 * sum(connected(one, other) for other in healthy) > len(ends) for one in healthy)
