"""Node selectors, such as ``leader`` or ``agent:*``, which are resolved when a fault is injected.

A selector is one or more of these parts, joined by ``+``:

- ``leader``, ``followers``, ``replicas``, or ``follower`` (one, chosen by the seed)
- ``minority`` (the largest minority that includes the leader) or ``majority`` (the other replicas)
- ``rest`` (the replicas that no other selector of the fault matches)
- ``replica:n1``, ``agent:a1``, ``agent:2`` (the second agent) or ``agent:*``
- a number of additional followers, as in ``leader+1``
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from random import Random

from msgspec import Struct

from chaos.errors import ScenarioInvalid, SelectorUnresolved

_KEYWORDS = ("leader", "follower", "followers", "replicas", "minority", "majority", "rest")
_NAMED = re.compile(r"(replica|agent):([a-z][a-z0-9-]{0,30}|[1-9][0-9]{0,3}|\*)")
_FOLLOWER_COUNT = re.compile(r"[1-9]")


class Roles(Struct, frozen=True):
    """The cluster's members and leader at the time a fault is injected."""

    leader: str | None
    replicas: tuple[str, ...]
    agents: tuple[str, ...]

    @property
    def followers(self) -> tuple[str, ...]:
        """All replicas but the leader."""
        return tuple(replica for replica in self.replicas if replica != self.leader)


def check_selector(selector: str, where: str) -> None:
    """Raise ScenarioInvalid unless the selector is well formed."""
    for number, part in enumerate(selector.split("+")):
        if part in _KEYWORDS or _NAMED.fullmatch(part) or (number and _FOLLOWER_COUNT.fullmatch(part)):
            continue
        raise ScenarioInvalid(
            f"{where}: {selector!r} is not a valid selector",
            hint=f"use {', '.join(_KEYWORDS)}, replica:ID, agent:ID, agent:*, or leader+1",
        )


def check_named(selector: str, roles: Roles) -> None:
    """Raise SelectorUnresolved if the selector names a node that does not exist."""
    for part in selector.split("+"):
        if (named := _NAMED.fullmatch(part)) is not None:
            _named(named.group(1), named.group(2), roles)


def resolve(selector: str, roles: Roles, rng: Random, *, taken: Sequence[str] = ()) -> tuple[str, ...]:
    """Return the nodes that a selector currently matches.

    Args:
        selector: A selector that passed `check_selector`.
        roles: The current roles.
        rng: Chooses among equivalent nodes.
        taken: Nodes matched by the fault's other selectors, which ``rest`` excludes.

    Raises:
        SelectorUnresolved: No node matches.
    """
    found: list[str] = []
    for part in selector.split("+"):
        found += [node for node in _part(part, roles, rng, found, taken) if node not in found]
    if not found:
        raise SelectorUnresolved(f"{selector!r} matches no node", hint="check the cluster's leader and nodes")
    return tuple(found)


def _part(part: str, roles: Roles, rng: Random, found: Sequence[str], taken: Sequence[str]) -> Sequence[str]:
    if _FOLLOWER_COUNT.fullmatch(part):
        others = [node for node in roles.followers if node not in found]
        if len(others) < int(part):
            raise SelectorUnresolved(f"there are fewer than {part} other followers")
        return rng.sample(others, int(part))
    named = _NAMED.fullmatch(part)
    if named is not None:
        return _named(named.group(1), named.group(2), roles)
    if part in ("leader", "follower", "followers", "minority", "majority") and roles.leader is None:
        raise SelectorUnresolved("there is no leader now")
    leader = roles.leader or ""
    minority = [leader, *roles.followers[: max(0, (len(roles.replicas) - 1) // 2 - 1)]]
    nodes_by_keyword: dict[str, Sequence[str]] = {
        "leader": (leader,),
        "followers": roles.followers,
        "replicas": roles.replicas,
        "minority": minority,
        "majority": [node for node in roles.replicas if node not in minority],
        "rest": [node for node in roles.replicas if node not in taken],
    }
    if part == "follower":
        return [rng.choice(roles.followers)] if roles.followers else []
    return nodes_by_keyword[part]


def _named(kind: str, name: str, roles: Roles) -> Sequence[str]:
    members = roles.replicas if kind == "replica" else roles.agents
    if name == "*":
        return members
    if name.isdigit():
        if int(name) > len(members):
            raise SelectorUnresolved(f"there is no {kind} number {name}")
        return (members[int(name) - 1],)
    if name not in members:
        raise SelectorUnresolved(f"there is no {kind} {name}", hint=f"available: {', '.join(members)}")
    return (name,)


def resolve_groups(groups: Sequence[str], roles: Roles, rng: Random) -> list[tuple[str, ...]]:
    """Resolve the groups of a partition, ``rest`` last. Raise SelectorUnresolved if they overlap."""
    resolved: dict[int, tuple[str, ...]] = {}
    order = sorted(range(len(groups)), key=lambda number: "rest" in groups[number].split("+"))
    for number in order:
        taken = [node for nodes in resolved.values() for node in nodes]
        resolved[number] = resolve(groups[number], roles, rng, taken=taken)
    seen: dict[str, int] = {}
    for number, nodes in resolved.items():
        for node in nodes:
            if seen.setdefault(node, number) != number:
                raise SelectorUnresolved(f"{node} is in two groups of the partition")
    return [resolved[number] for number in range(len(groups))]
