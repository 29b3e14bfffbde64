"""Selectors, such as ``leader`` or ``job:etcd/0``, which are resolved when a fault is injected.

A selector is one or more of these parts, joined by ``+``:

- ``leader``, ``followers``, ``replicas``, or ``follower`` (one, chosen by the seed; a voter if possible)
- ``minority`` (the largest minority of the voters that includes the leader) or ``majority`` (the other replicas)
- ``rest`` (the replicas that no other selector of the fault matches)
- ``replica:n1``, ``agent:a1``, ``agent:2`` (the second agent) or ``agent:*``
- a number of additional followers, as in ``leader+1``
- ``job:[NAMESPACE:]NAME[/INDEX or /ROLE][@NODE]``: allocations. The name may contain ``*`` and ``?``. Beside such a
  part, ``rest`` means the other allocations.
- ``role:[NAMESPACE:]ROLE[@NODE]``: the allocations of any job that have the role
- a sample of a part, or of a union in parentheses: ``agent:*/any``, ``(job:a+job:b)/minority``, ``job:m*/majority``

The seed chooses followers and samples, and prefers members with the fewest active faults. Members that are chosen at
the same time are distinct, so the ``minority`` and the ``majority`` of one selection are complementary.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from difflib import get_close_matches
from fnmatch import fnmatchcase
from random import Random

from msgspec import Struct

from chaos.errors import ScenarioInvalid, SelectorUnresolved, did_you_mean

TEST_JOB = "test"
"""The job whose only allocation lends its network to a test. See `chaos.system.tester`."""

_KEYWORDS = ("leader", "follower", "followers", "replicas", "minority", "majority", "rest")
_NAMED = re.compile(r"(replica|agent):([a-z][a-z0-9-]{0,30}|[1-9][0-9]{0,3}|\*)")
_FOLLOWER_COUNT = re.compile(r"[1-9]")
_LABEL = r"[a-z0-9][a-z0-9-]{0,62}"
_ROLE = re.compile(r"(?!(?:any|minority|majority)(?![a-z0-9_-]))[a-z][a-z0-9_-]{0,31}")
_NAMESPACE = rf"(?:(?P<namespace>{_LABEL}):)?"
_NODE = rf"(?:@(?P<node>{_LABEL}))?"
_JOB = re.compile(
    rf"job:{_NAMESPACE}(?P<name>[a-z0-9*?][a-z0-9*?-]{{0,62}})"
    rf"(?:/(?P<index>0|[1-9][0-9]{{0,5}})|/(?P<role>{_ROLE.pattern}))?{_NODE}"
)
_ANY_JOB = re.compile(rf"role:{_NAMESPACE}(?P<role>{_ROLE.pattern}){_NODE}")
_SAMPLE = re.compile(r"(?:\((?P<union>[^()]+)\)|(?P<part>[^()]+))/(?P<size>any|minority|majority)(?P<node>@[^/]+)?")
_PLUS_OUTSIDE_PARENTHESES = re.compile(r"\+(?![^()]*\))")


class Member(Struct, frozen=True):
    """An allocation, with the fields of `chaos.backends.protocols.Allocation` and the roles that probes detected.

    With `is_test`, it stands for a test. Only its own name and ``rest`` select it then.
    """

    id: str
    node: str
    attempt: int
    address: str
    state: str
    roles: tuple[str, ...] = ()
    restarts: int = 0
    bridge_error: str = ""
    is_test: bool = False

    @property
    def on_host_network(self) -> bool:
        """Whether the allocation has no address of its own, so that no network fault can single out its packets."""
        return not self.address and self.state in ("running", "paused")


class JobSelector(Struct, frozen=True):
    """A ``job:`` or ``role:`` term. `job` is a pattern for ``NAMESPACE/NAME``, and an omitted field is ""."""

    text: str
    job: str
    index: str
    role: str
    node: str

    def among(self, names: Iterable[str]) -> list[str]:
        """Return the job names that match, ignoring the namespace."""
        return [name for name in names if fnmatchcase(name, self.job.partition("/")[2])]

    def names(self, allocation: str) -> bool:
        """Return whether the allocation has the right job and index, whatever its role and node."""
        job, _, index = allocation.rpartition(".")
        return fnmatchcase(job, self.job) and self.index in ("", index)

    def matches(self, member: Member) -> bool:
        """Return whether the member is selected."""
        if member.is_test and self.job != member.id.rpartition(".")[0]:
            return False
        return self.names(member.id) and self.role in ("", *member.roles) and self.node in ("", member.node)


class Roles(Struct, frozen=True):
    """The cluster's nodes and leader at the time a fault is injected.

    Attributes:
        faulty: The nodes and allocations of each active fault.
        members: The allocations. Empty unless the fault selects some.
        jobs: Patterns for the jobs of `members`, and so for the later allocations that belong to ``rest``.
        observers: The `replicas` that do not vote.
    """

    leader: str | None
    replicas: tuple[str, ...]
    agents: tuple[str, ...]
    faulty: tuple[str, ...] = ()
    members: tuple[Member, ...] = ()
    jobs: tuple[str, ...] = ()
    observers: tuple[str, ...] = ()

    @property
    def voters(self) -> tuple[str, ...]:
        """The replicas that count towards a majority."""
        return tuple(replica for replica in self.replicas if replica not in self.observers)

    @property
    def followers(self) -> tuple[str, ...]:
        """All replicas but the leader."""
        return tuple(replica for replica in self.replicas if replica != self.leader)


def parts_of(selector: str) -> list[str]:
    """Split a union: ``a+(b+c)/any`` has the parts ``a`` and ``(b+c)/any``."""
    return _PLUS_OUTSIDE_PARENTHESES.split(selector)


def _split_sample(part: str) -> tuple[str, str]:
    """Return the selector that a part samples and the sample's size, or else the part and ""."""
    match = _SAMPLE.fullmatch(part)
    if match is None or (match["union"] and match["node"]):
        return part, ""
    return match["union"] or match["part"] + (match["node"] or ""), match["size"]


def terms_of(*selectors: str) -> list[str]:
    """Return what the selectors are built from: ``a+(b+c)/any`` has the terms ``a``, ``b`` and ``c``."""
    parts = (part for selector in selectors for part in parts_of(selector))
    return [term for part in parts for term in _split_sample(part)[0].split("+")]


def map_terms(selector: str, change: Callable[[str], str]) -> str:
    """Return the selector with each of its terms changed."""
    parts = []
    for part in parts_of(selector):
        selection, size = _split_sample(part)
        changed = "+".join(map(change, selection.split("+")))
        if size:
            changed = f"({changed})/{size}" if "+" in changed else f"{changed}/{size}"
        parts.append(changed)
    return "+".join(parts)


def is_sample(part: str) -> bool:
    """Return whether the part ends in ``/any``, ``/minority`` or ``/majority``."""
    return bool(_split_sample(part)[1])


def job_selector(term: str) -> JobSelector | None:
    """Parse a term that selects allocations. Return None for anything else, including a sample."""
    if match := _JOB.fullmatch(term):
        job = f"{match['namespace'] or 'default'}/{match['name']}"
        return JobSelector(term, job, match["index"] or "", match["role"] or "", match["node"] or "")
    if match := _ANY_JOB.fullmatch(term):
        return JobSelector(term, f"{match['namespace'] or '*'}/*", "", match["role"], match["node"] or "")
    return None


def job_selectors(selectors: Iterable[str]) -> list[JobSelector]:
    """Return the terms of these selectors that select allocations."""
    return list(filter(None, map(job_selector, terms_of(*selectors))))


def in_namespace(selector: str, namespace: str) -> str:
    """Return the selector with `namespace` in each ``job:`` or ``role:`` term that names none."""

    def qualify(term: str) -> str:
        return term.replace(":", f":{namespace}:") if job_selector(term) and term.count(":") == 1 else term

    return map_terms(selector, qualify)


def check_role(name: str, where: str) -> None:
    """Raise ScenarioInvalid unless a selector can name this role."""
    if not _ROLE.fullmatch(name):
        hint = "use a lowercase word such as leader; `any`, `minority` and `majority` are reserved"
        raise ScenarioInvalid(f"{where}: {name!r} is not a valid name for a role", hint=hint)


def _guess_term(term: str, jobs: Sequence[str], roles: Sequence[str]) -> str:
    """Suggest a valid term for an invalid one, in the form of `did_you_mean`."""
    # The output calls an allocation db.0, but its selector is job:db/0.
    bare = re.sub(r"\.(?=[0-9]+$)", "/", term.rpartition(":")[2])
    as_job = job_selector(f"job:{bare}")
    if as_job and as_job.among(jobs):
        return f"did you mean {as_job.text}? "
    if re.fullmatch(r"[na][0-9]{1,4}", bare):
        return f"did you mean {'replica' if bare[0] == 'n' else 'agent'}:{bare}? "
    named = [*(f"job:{job}" for job in jobs), *(f"role:{role}" for role in roles)]
    with_prefix = {name.partition(":")[2]: name for name in named}
    for nearest in get_close_matches(bare[:100].lower(), with_prefix, n=1):
        return f"did you mean {with_prefix[nearest]}? "
    if guess := did_you_mean(term, (*_KEYWORDS, "agent:*")):
        return guess
    # `chaos inject` checks a selector before it knows the cluster's jobs.
    return f"did you mean {as_job.text}? " if as_job and not jobs else ""


def check_selector(selector: str, where: str, jobs: Sequence[str] = (), roles: Sequence[str] = ()) -> None:
    """Raise ScenarioInvalid unless the selector is well formed. The system's `jobs` and `roles` improve the hint."""
    for number, term in enumerate(terms_of(selector)):
        if term in _KEYWORDS or _NAMED.fullmatch(term) or (number and _FOLLOWER_COUNT.fullmatch(term)):
            continue
        if job_selector(term):
            continue
        raise ScenarioInvalid(
            f"{where}: {selector!r} is not a valid selector",
            hint=_guess_term(term, jobs, roles)
            + f"use {', '.join(_KEYWORDS)}, replica:ID, agent:ID, agent:*, leader+1, "
            "job:NAME, job:NAME/INDEX, job:NAME/ROLE, job:NAME@NODE or role:ROLE; "
            "/any, /minority or /majority may follow one of them, or a union such as (job:a+job:b)",
        )


def needs_leader(selector: str) -> bool:
    """Return whether the nodes that a selector matches depend on which replica leads."""
    return any(term not in ("replicas", "rest") and ":" not in term for term in terms_of(selector))


def singled_out(selectors: Iterable[str], roles: Roles) -> list[str]:
    """Return the members that the selectors name or put in the minority. ``follower`` and samples avoid them."""

    def is_specific(part: str) -> bool:
        if job := job_selector(part):
            return bool(job.index or job.role)
        return part in ("leader", "minority") or (bool(_NAMED.fullmatch(part)) and not part.endswith("*"))

    parts = [part for selector in selectors for part in parts_of(selector)]
    named = [node for part in parts if is_specific(part) for node in _resolve_fixed_part(part, roles, ())]
    # `job:m1` singles out a member of `job:m*/any`, but `job:db` singles out none of `job:db/any`.
    of_jobs = [member for part in parts if job_selector(part) for member in _resolve_fixed_part(part, roles, ())]
    for sample in filter(is_sample, parts):
        if all(
            member in of_jobs
            for term in job_selectors([sample])
            for member in _resolve_fixed_part(term.text, roles, ())
        ):
            return named
    return [*named, *of_jobs]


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
    found = _union(selector, roles, rng, taken, [] if picked is None else picked)
    if not found:
        if job_selectors([selector]):
            raise SelectorUnresolved(f"{selector} matches no allocation")
        raise SelectorUnresolved(f"{selector!r} matches no node", hint="check the cluster's leader and nodes")
    return tuple(found)


def _union(selector: str, roles: Roles, rng: Random, taken: Sequence[str], picked: list[str]) -> list[str]:
    found: list[str] = []
    for part in parts_of(selector):
        selection, size = _split_sample(part)
        if size:
            candidates = _union(selection, roles, rng, taken, list(picked))
            nodes = _pick_sample(part, candidates, roles, rng, [*found, *picked])
            picked += nodes
        elif part == "follower" or part.isdigit():
            nodes = _pick_followers(1 if part == "follower" else int(part), roles, rng, [*found, *picked])
            picked += nodes
        else:
            nodes = list(_resolve_fixed_part(part, roles, taken))
        found += [node for node in nodes if node not in found]
    return found


def _pick_followers(count: int, roles: Roles, rng: Random, excluded: Sequence[str]) -> list[str]:
    if roles.leader is None:
        raise SelectorUnresolved("there is no leader now")
    others = [node for node in roles.followers if node not in excluded]
    if len(others) < count:
        raise SelectorUnresolved(
            f"there are fewer than {count} other followers" if count > 1 else "there is no other follower",
            hint="selectors that apply at the same time pick distinct followers; use replica:ID to name one twice",
        )
    voting = [node for node in others if node in roles.voters]
    return _least_faulty(voting if len(voting) >= count else others, count, roles, rng)


def _pick_sample(part: str, selection: Sequence[str], roles: Roles, rng: Random, excluded: Sequence[str]) -> list[str]:
    # An agent lists an exited allocation even after its job has shrunk. As a candidate, it would waste an `any`, and
    # could make a `minority` include most of the allocations that run.
    exited = {member.id for member in roles.members if member.state == "exited"}
    candidates = [name for name in selection if name not in exited]
    if not candidates:
        return []
    majority = len(candidates) // 2 + 1
    counts = {"any": 1, "minority": len(candidates) - majority, "majority": majority}
    count = counts[_split_sample(part)[1]]
    others = [name for name in candidates if name not in excluded]
    if not 0 < count <= len(others):
        raise SelectorUnresolved(
            f"{part} has too few members to choose from",
            hint="a minority needs at least three, and selectors that apply at the same time pick distinct ones",
        )
    return sorted(_least_faulty(others, count, roles, rng))


def _least_faulty(candidates: Sequence[str], count: int, roles: Roles, rng: Random) -> list[str]:
    faults_max = sorted(map(roles.faulty.count, candidates))[count - 1]
    return rng.sample([node for node in candidates if roles.faulty.count(node) <= faults_max], count)


def _resolve_fixed_part(part: str, roles: Roles, taken: Sequence[str]) -> Sequence[str]:
    """Return the nodes or allocations of a selector part that involves no random choice.

    `taken` is what the fault's other selectors have matched, and so what ``rest`` leaves out.
    """
    if job := job_selector(part):
        return [member.id for member in roles.members if job.matches(member)]
    if part == "rest" and roles.members:
        # The fault selects allocations, so `rest` does too. Packet rules need an allocation's own address.
        others = (member for member in roles.members if member.id not in taken and member.node not in taken)
        return [member.id for member in others if not member.on_host_network]
    named = _NAMED.fullmatch(part)
    if named is not None:
        return _named(named.group(1), named.group(2), roles)
    if needs_leader(part) and roles.leader is None:
        raise SelectorUnresolved("there is no leader now")
    leader = roles.leader or ""
    other_voters = [node for node in roles.voters if node != leader]
    # The minority includes the leader, so that cutting it off forces an election.
    minority_size = max(1, (len(roles.voters) - 1) // 2)
    minority = [leader, *other_voters[: minority_size - 1]]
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
    order = sorted(range(len(groups)), key=lambda number: "rest" in terms_of(groups[number]))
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
