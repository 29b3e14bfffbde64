"""Selectors, such as ``leader`` or ``job:etcd/0``, which are resolved when a fault is injected.

A selector is one or more of these parts, joined by ``+``:

- ``leader``, ``followers``, ``replicas``, or ``follower`` (one, chosen by the seed)
- ``minority`` (the largest minority that includes the leader) or ``majority`` (the other replicas)
- ``rest`` (the replicas that no other selector of the fault matches)
- ``replica:n1``, ``agent:a1``, ``agent:2`` (the second agent) or ``agent:*``
- a number of additional followers, as in ``leader+1``
- ``job:[NAMESPACE:]NAME[/INDEX or /ROLE][/any or /minority][@NODE]``: allocations. The seed chooses ``any`` (one of
  them) and ``minority`` (the largest minority). Beside such a part, ``rest`` means the other allocations.

Followers that are chosen at the same time are distinct, and followers with the fewest active faults are chosen first.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from random import Random

from msgspec import Struct

from chaos.errors import ScenarioInvalid, SelectorUnresolved

_KEYWORDS = ("leader", "follower", "followers", "replicas", "minority", "majority", "rest")
_NAMED = re.compile(r"(replica|agent):([a-z][a-z0-9-]{0,30}|[1-9][0-9]{0,3}|\*)")
_FOLLOWER_COUNT = re.compile(r"[1-9]")
_LABEL = r"[a-z0-9][a-z0-9-]{0,62}"
_ROLE = re.compile(r"(?!(?:any|minority)(?![a-z0-9_-]))[a-z][a-z0-9_-]{0,31}")
_JOB = re.compile(
    rf"job:(?:(?P<namespace>{_LABEL}):)?(?P<name>{_LABEL})"
    rf"(?:/(?P<index>0|[1-9][0-9]{{0,5}})|/(?P<role>{_ROLE.pattern}))?"
    rf"(?:/(?P<sample>any|minority))?(?:@(?P<node>{_LABEL}))?"
)


class Member(Struct, frozen=True):
    """An allocation, with the fields of `chaos.backends.protocols.Allocation` and the roles that probes detected."""

    id: str
    node: str
    attempt: int
    address: str
    state: str
    roles: tuple[str, ...] = ()
    restarts: int = 0

    @property
    def on_host_network(self) -> bool:
        """Whether the allocation has no address of its own, so that no network fault can single out its packets."""
        return not self.address and self.state in ("running", "paused")


class JobSelector(Struct, frozen=True):
    """One ``job:`` part of a selector. `job` is ``NAMESPACE/NAME``, and a field that the part omits is ""."""

    text: str
    job: str
    index: str
    role: str
    sample: str
    node: str

    def matches(self, member: Member) -> bool:
        """Return whether the member is selected or, with `sample`, is a candidate.

        An agent lists an exited allocation even after its job has shrunk. As a candidate, it would waste an ``any``,
        and could make a ``minority`` include most of the allocations that run.
        """
        job, _, index = member.id.rpartition(".")
        return (
            job == self.job
            and self.index in ("", index)
            and self.role in ("", *member.roles)
            and self.node in ("", member.node)
            and not (self.sample and member.state == "exited")
        )


class Roles(Struct, frozen=True):
    """The cluster's nodes and leader at the time a fault is injected.

    Attributes:
        faulty: The nodes and allocations of each active fault.
        members: The allocations. Empty unless the fault selects some.
    """

    leader: str | None
    replicas: tuple[str, ...]
    agents: tuple[str, ...]
    faulty: tuple[str, ...] = ()
    members: tuple[Member, ...] = ()

    @property
    def followers(self) -> tuple[str, ...]:
        """All replicas but the leader."""
        return tuple(replica for replica in self.replicas if replica != self.leader)


def job_of(allocation: str) -> str:
    """Return the ``NAMESPACE/NAME`` of an allocation's job."""
    return allocation.rpartition(".")[0]


def job_selectors(selectors: Iterable[str]) -> list[JobSelector]:
    """Return the ``job:`` parts of these selectors."""
    parsed = []
    for part in (part for selector in selectors for part in selector.split("+")):
        if match := _JOB.fullmatch(part):
            fields = match.groupdict("")
            job = f"{fields.pop('namespace') or 'default'}/{fields.pop('name')}"
            parsed.append(JobSelector(part, job, **fields))
    return parsed


def in_namespace(selector: str, namespace: str) -> str:
    """Return the selector with `namespace` in each ``job:`` part that names none."""
    parts = []
    for part in selector.split("+"):
        match = _JOB.fullmatch(part)
        parts.append(part.replace(":", f":{namespace}:") if match and not match["namespace"] else part)
    return "+".join(parts)


def check_role(name: str, where: str) -> None:
    """Raise ScenarioInvalid unless a selector can name this role."""
    if not _ROLE.fullmatch(name):
        hint = "use a lowercase word such as leader; `any` and `minority` are reserved"
        raise ScenarioInvalid(f"{where}: {name!r} is not a valid name for a role", hint=hint)


def check_selector(selector: str, where: str) -> None:
    """Raise ScenarioInvalid unless the selector is well formed."""
    for number, part in enumerate(selector.split("+")):
        if part in _KEYWORDS or _NAMED.fullmatch(part) or (number and _FOLLOWER_COUNT.fullmatch(part)):
            continue
        if _JOB.fullmatch(part):
            continue
        raise ScenarioInvalid(
            f"{where}: {selector!r} is not a valid selector",
            hint=f"use {', '.join(_KEYWORDS)}, replica:ID, agent:ID, agent:*, leader+1, "
            "job:NAME, job:NAME/INDEX, job:NAME/ROLE, job:NAME/any or job:NAME@NODE",
        )


def needs_leader(selector: str) -> bool:
    """Return whether the nodes that a selector matches depend on which replica leads."""
    return any(part not in ("replicas", "rest") and ":" not in part for part in selector.split("+"))


def singled_out(selectors: Iterable[str], roles: Roles) -> list[str]:
    """Return the members that the selectors name or put in the minority. ``follower`` and ``any`` avoid them."""
    parts = [part for selector in selectors for part in selector.split("+")]
    fixed = [part for part in parts if part == "minority" or (part.startswith("replica:") and part != "replica:*")]
    fixed += [each.text for each in job_selectors(parts) if (each.index or each.role) and not each.sample]
    return [node for part in fixed for node in _part(part, roles, ())]


def resolve(
    selector: str, roles: Roles, rng: Random, *, taken: Sequence[str] = (), picked: list[str] | None = None
) -> tuple[str, ...]:
    """Return the nodes and allocations that a selector currently matches.

    Args:
        selector: A selector that passed `check_selector`.
        roles: The current roles.
        rng: Chooses among equivalent nodes.
        taken: Nodes matched by the fault's other selectors, which ``rest`` excludes.
        picked: Followers and allocations that must not be chosen. This call appends its choices.

    Raises:
        SelectorUnresolved: No node matches.
    """
    found: list[str] = []
    picked = [] if picked is None else picked
    for part in selector.split("+"):
        if part == "follower" or part.isdigit():
            nodes = _pick_followers(1 if part == "follower" else int(part), roles, rng, [*found, *picked])
            picked += nodes
        elif (jobs := job_selectors([part])) and jobs[0].sample:
            nodes = _pick_allocations(jobs[0], roles, rng, [*found, *picked])
            picked += nodes
        else:
            nodes = list(_part(part, roles, taken))
        found += [node for node in nodes if node not in found]
    if not found:
        raise SelectorUnresolved(f"{selector!r} matches no node", hint="check the cluster's leader and nodes")
    return tuple(found)


def _pick_followers(count: int, roles: Roles, rng: Random, excluded: Sequence[str]) -> list[str]:
    if roles.leader is None:
        raise SelectorUnresolved("there is no leader now")
    others = [node for node in roles.followers if node not in excluded]
    if len(others) < count:
        raise SelectorUnresolved(
            f"there are fewer than {count} other followers" if count > 1 else "there is no other follower",
            hint="selectors that apply at the same time pick distinct followers; use replica:ID to name one twice",
        )
    return _least_faulty(others, count, roles, rng)


def _pick_allocations(selector: JobSelector, roles: Roles, rng: Random, excluded: Sequence[str]) -> list[str]:
    candidates = _allocations(selector, roles)
    count = 1 if selector.sample == "any" else (len(candidates) - 1) // 2
    others = [allocation for allocation in candidates if allocation not in excluded]
    if not 0 < count <= len(others):
        raise SelectorUnresolved(
            f"{selector.text} has too few allocations to choose from",
            hint="a minority needs at least three, and selectors that apply at the same time pick distinct ones",
        )
    return sorted(_least_faulty(others, count, roles, rng))


def _least_faulty(candidates: Sequence[str], count: int, roles: Roles, rng: Random) -> list[str]:
    faults_max = sorted(map(roles.faulty.count, candidates))[count - 1]
    return rng.sample([node for node in candidates if roles.faulty.count(node) <= faults_max], count)


def _allocations(selector: JobSelector, roles: Roles) -> list[str]:
    if not (allocations := [member.id for member in roles.members if selector.matches(member)]):
        raise SelectorUnresolved(f"{selector.text} matches no allocation")
    return allocations


def _part(part: str, roles: Roles, taken: Sequence[str]) -> Sequence[str]:
    if jobs := job_selectors([part]):
        return _allocations(jobs[0], roles)
    if part == "rest" and roles.members:
        others = (member for member in roles.members if member.id not in taken and member.node not in taken)
        return [member.id for member in others if not member.on_host_network]
    named = _NAMED.fullmatch(part)
    if named is not None:
        return _named(named.group(1), named.group(2), roles)
    if needs_leader(part) and roles.leader is None:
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


def resolve_groups(
    groups: Sequence[str], roles: Roles, rng: Random, *, bridge: Sequence[str] = (), picked: list[str] | None = None
) -> list[tuple[str, ...]]:
    """Resolve the groups of a partition, without the `bridge` nodes. Raise SelectorUnresolved if they overlap."""
    resolved: dict[int, tuple[str, ...]] = {}
    picked = singled_out(groups, roles) if picked is None else picked
    order = sorted(range(len(groups)), key=lambda number: "rest" in groups[number].split("+"))
    for number in order:
        taken = [node for nodes in resolved.values() for node in nodes]
        matched = resolve(groups[number], roles, rng, taken=taken, picked=picked)
        resolved[number] = tuple(node for node in matched if node not in bridge)
        if not resolved[number]:
            raise SelectorUnresolved(f"{groups[number]!r} matches no node outside the bridge")
    seen: dict[str, int] = {}
    for number, nodes in resolved.items():
        for node in nodes:
            if seen.setdefault(node, number) != number:
                raise SelectorUnresolved(f"{node} is in two groups of the partition")
    return [resolved[number] for number in range(len(groups))]
