"""Count existing workloads by topology domain, for pod affinity and topology spread.

Workloads that no rule can tell apart, usually the attempts of one job, form a `WorkloadGroup`. A rule reads a
`DomainCounter`, which is computed once and then updated whenever a workload starts or ends. So the cost of a rule
depends on the number of domains, not of workloads.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final, Protocol

import numpy as np
from msgspec import Struct

from scheduler.engine.selectors import Flags, Int32s, Int64s
from scheduler.model import LabelSelector, Neighbours

NO_NEIGHBOURS: Final = Neighbours()
RULED: Final = "ruled"
"""The index key of groups that have pod affinity rules."""
CELLS_MAX: Final = 1 << 22
"""The most domains in all counters together. Beyond it, the counters are dropped."""


class Counts(dict[int, int]):
    """Node slot -> number of workloads. Nodes without any are absent."""

    __slots__ = ("_dense", "_worth")

    def __init__(self) -> None:
        self._dense: Int32s | None = None
        self._worth: Callable[[int], int] = int

    def add(self, slot: int, number: int) -> None:
        """Add `number`, which may be negative, to a node's count."""
        after = self.get(slot, 0) + number
        assert after >= 0, "workloads on a node cannot be negative"
        if after:
            self[slot] = after
        else:
            del self[slot]
        if self._dense is not None:
            if slot < len(self._dense):
                self._dense[slot] = self._worth(after)
            else:
                self._dense = None

    def dense(self, count: int, worth: Callable[[int], int]) -> Int32s:
        """Return `value(count)` for every node. The array is read-only and is kept up to date from now on.

        Args:
            count: The number of nodes.
            value: Maps a node's count to a value, and 0 to 0. Must be the same function on every call.
        """
        if self._dense is None or len(self._dense) != count:
            self._worth = worth
            self._dense = np.zeros(count, dtype=np.int32)
            self._dense[list(self)] = [worth(number) for number in self.values()]
        return self._dense


class Group(Struct, frozen=True, gc=False):
    """Workloads with the same namespace, labels and pod affinity rules."""

    namespace: str
    labels: Mapping[str, str]
    counts: Mapping[int, int]
    """Node slot -> number of workloads."""
    rules: Neighbours = Neighbours()

    def marks(self) -> list[Hashable]:
        """Return the group's index keys: its labels, `HAS_RULES` and one `anti_affinity_key` per term."""
        if self.rules == NO_NEIGHBOURS:
            return [*self.labels.items()]
        terms = (term.label_selector for term in self.rules.apart)
        return [*self.labels.items(), RULED, *dict.fromkeys(against(label_of(selector)) for selector in terms)]


def label_of(selector: LabelSelector | None) -> tuple[str, str] | None:
    """Return a label that every selected workload must have, if there is one."""
    rows = () if selector is None else selector.requirements()
    return next(((row.key, row.values[0]) for row in rows if row.operator == "In" and len(row.values) == 1), None)


def against(label: tuple[str, str] | None) -> Hashable:
    """Return the index key of groups with anti-affinity to `label`. None stands for selectors without a fixed label."""
    return "against", label


Weigh = Callable[[Group], int]
"""Returns the weight of each workload of a group. 0 means that the group is not counted."""


class Question(Struct, frozen=True):
    """Describes which workloads a rule counts."""

    name: Hashable
    """The cache key. It may contain `id(subject)`."""
    about: object
    """Kept alive as long as the counter, so that its `id` is not reused."""
    weigh: Weigh
    among: Sequence[Hashable] | None = None
    """Only groups with one of these index keys can count. None means any group."""


class Tally:
    """The result of a `CountQuery`: weighted workloads by domain."""

    def __init__(self, question: Question, place: Int64s, counted: Flags | None) -> None:
        self.question = question
        self.place = place
        domains = int(place.max(initial=-1)) + 1
        self.sums = np.zeros(domains + 1, dtype=np.int64)
        """By domain. The extra last entry is always 0 and is indexed by the -1 of nodes without a domain."""
        inside = place if counted is None else place[counted]
        self.present = np.flatnonzero(np.bincount(inside[inside >= 0], minlength=domains))
        """Domains with at least one eligible node."""
        self._counted = counted

    def domain(self, slot: int) -> int:
        """Return the domain in which a node's workloads count, or -1."""
        # A node that is newer than the counter invalidates the topology, and the counter with it.
        if slot < len(self.place) and (self._counted is None or self._counted.item(slot)):
            return self.place.item(slot)
        return -1

    def add(self, slot: int, weight: int) -> None:
        """Add `weight`, which may be negative, to a node's domain."""
        domain = self.domain(slot)
        if domain >= 0:
            self.sums[domain] += weight


class Others(Protocol):
    """Workloads that only one planner counts (`AssumedWorkloads`)."""

    def beside(self, tally: Tally) -> Int64s:
        """Return a counter's sums including these workloads."""
        ...


class Crowd:
    """All workload groups, and the counters that rules have requested.

    Attributes:
        generation: Changes whenever jobs may count towards different counters than before.
    """

    def __init__(self, groups: Mapping[str, Group] | None = None) -> None:
        self._groups: dict[str, Group] = {}
        self._having: dict[Hashable, dict[str, None]] = {}
        """Index key -> jobs."""
        self._apart: dict[str, int] = {}
        """Topology key -> number of anti-affinity terms that use it."""
        self._guests: dict[str, dict[int, int]] = {}
        """Hypothetical workloads, which the groups do not count: job -> slot -> number."""
        self._tallies: dict[Hashable, Tally] = {}
        self._cells = 0
        self._concerns: dict[str, list[tuple[Tally, int]]] = {}
        """Job -> (counter, weight) for each counter that its workloads count in."""
        self._asking: dict[Hashable, list[Tally]] = {}
        """Index key -> the counters restricted to it. Unrestricted counters are under None."""
        self._others: Others | None = None
        self.era = 0
        for job, group in (groups or {}).items():
            self.put(job, group)

    def put(self, job: str, group: Group) -> None:
        """Add or replace a job's group. The caller keeps the group's counts up to date."""
        old = self._groups.get(job)
        if old is not None and (old.namespace, old.labels, old.rules) == (group.namespace, group.labels, group.rules):
            self._groups[job] = group
            return
        if old is not None:
            if old.counts:
                self._forget()
            self.drop(job)
        self._groups[job] = group
        for mark in group.marks():
            self._having.setdefault(mark, {})[job] = None
        for term in group.rules.apart:
            self._apart[term.topology_key] = self._apart.get(term.topology_key, 0) + 1

    def drop(self, job: str) -> None:
        """Remove a group that has no workloads left."""
        group = self._groups.pop(job, None)
        self._concerns.pop(job, None)
        self.era += 1
        for mark in () if group is None else group.marks():
            del self._having[mark][job]
            if not self._having[mark]:
                del self._having[mark]
        for term in () if group is None else group.rules.apart:
            self._apart[term.topology_key] -= 1
            if not self._apart[term.topology_key]:
                del self._apart[term.topology_key]

    def apart_keys(self) -> list[str]:
        """Return the topology keys used by any anti-affinity term."""
        return list(self._apart)

    def knows(self, job: str) -> bool:
        """Return whether the job has a group."""
        return job in self._groups

    def ruled(self) -> Iterable[Group]:
        """Return the groups that have pod affinity rules."""
        return (self._groups[job] for job in self._having.get(RULED, ()))

    def grew(self, job: str, slot: int, number: int = 1) -> None:
        """Update the counters after a group's own count on a node changed by `number`."""
        if self._tallies:
            for tally, weight in self.concerns(job):
                tally.add(slot, number * weight)

    def concerns(self, job: str) -> Sequence[tuple[Tally, int]]:
        """Return (counter, weight) for each counter that the job's workloads count in."""
        concerns = self._concerns.get(job)
        if concerns is None:
            if job not in self._groups:
                return ()
            concerns = self._concerns[job] = self._concerning(self._groups[job])
        return concerns

    def weight(self, tally: Tally, job: str) -> int:
        """Return the weight of each of the job's workloads in a counter."""
        group = self._groups.get(job)
        return 0 if group is None else tally.question.weigh(group)

    @contextmanager
    def beside(self, others: Others | None) -> Iterator[None]:
        """Count these assumed workloads, and no other assumed ones, inside the context."""
        before, self._others = self._others, others
        try:
            yield
        finally:
            self._others = before

    def sums(self, tally: Tally) -> Int64s:
        """Return a counter's sums by domain. The array is read-only and its last entry is 0."""
        return tally.sums if self._others is None else self._others.beside(tally)

    def add(self, job: str, slot: int, number: int = 1) -> None:
        """Count hypothetical workloads of a job on a node. `number` may be negative."""
        guests = self._guests.setdefault(job, {})
        guests[slot] = guests.get(slot, 0) + number
        if not guests[slot]:
            del guests[slot]
            if not guests:
                del self._guests[job]
        self.grew(job, slot, number)

    @contextmanager
    def without(self, job: str, slot: int) -> Iterator[None]:
        """Ignore one workload inside the context."""
        self.add(job, slot, -1)
        try:
            yield
        finally:
            self.add(job, slot)

    def tally(self, question: Question, place: Int64s, counted: Callable[[], Flags] | None = None) -> Tally:
        """Return the counter for a query, computing it if necessary.

        Args:
            query: What to count.
            domain_of: The domain of each node, or -1. Must be the same array until a node changes its domain.
            counted: Returns the eligible nodes. Called at most once.
        """
        found = self.known(question.name, place)
        if found is None:
            if question.name in self._tallies:
                self._forget()
            found = self._counted(question, place, None if counted is None else counted())
        return found

    def known(self, name: Hashable, place: Int64s) -> Tally | None:
        """Return the cached counter with this name, unless a node has changed its domain since."""
        found = self._tallies.get(name)
        return found if found is not None and found.place is place else None

    def _counted(self, question: Question, place: Int64s, counted: Flags | None) -> Tally:
        tally = Tally(question, place, counted)
        if self._cells + len(tally.sums) > CELLS_MAX:
            self._forget()
        self._cells += len(tally.sums)
        self._tallies[question.name] = tally
        for mark in dict.fromkeys([None] if question.among is None else question.among):
            self._asking.setdefault(mark, []).append(tally)
        for job in self._among(question):
            weight = question.weigh(self._groups[job])
            if weight:
                for counts in (self._groups[job].counts, self._guests.get(job, {})):
                    for slot, number in counts.items():
                        tally.add(slot, weight * number)
                if job in self._concerns:
                    self._concerns[job].append((tally, weight))
        return tally

    def _among(self, question: Question) -> Iterable[str]:
        """Return the jobs whose workloads may count."""
        marks = question.among
        return self._groups if marks is None else {job: None for mark in marks for job in self._having.get(mark, ())}

    def counted(self, tally: Tally) -> Iterator[tuple[str, int]]:
        """Yield (job, weight) for each job that counts in a counter."""
        for job in self._among(tally.question):
            for other, weight in self.concerns(job):
                if other is tally:
                    yield job, weight

    def _concerning(self, group: Group) -> list[tuple[Tally, int]]:
        asked = {id(tally): tally for mark in (None, *group.marks()) for tally in self._asking.get(mark, ())}
        return [(tally, weight) for tally in asked.values() if (weight := tally.question.weigh(group))]

    def reset(self) -> None:
        """Drop cached counters and hypothetical workloads, which an exception may have left half updated."""
        self._guests.clear()
        self._forget()

    def _forget(self) -> None:
        self._tallies.clear()
        self._asking.clear()
        self._concerns.clear()
        self._cells = 0
        self.era += 1


class Sieve(Struct, frozen=True):
    """The topology domains that a rule allows."""

    place: Int64s
    """The domain of each node, or -1."""
    passes: Flags
    """By domain, with an extra last entry for nodes without a domain."""
    tally: Tally | None = None
    """The counter that exceeds `limit` in rejected domains. None if the rule is not an upper limit."""
    most: int = 0
    """The highest count that passes."""

    def everywhere(self) -> Flags:
        """Return the nodes that pass."""
        flags: Flags = self.passes[self.place]
        return flags

    def admits(self, slot: int) -> bool:
        """Return whether one node passes."""
        return self.passes.item(self.place.item(slot))


def passing(sieves: Sequence[Sieve], count: int) -> Flags:
    """Return the nodes that pass all filters."""
    flags = np.ones(count, dtype=bool)
    for sieve in sieves:
        flags &= sieve.everywhere()
    return flags
