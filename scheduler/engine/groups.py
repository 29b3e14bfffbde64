"""Workloads that are there already, as rules between workloads see them.

Owns: counting them by domain of a topology, and keeping those counts up.
Must not know: which rule counts, or where workloads are recorded.

Work that no rule can tell apart (a job's attempts, mostly) is one *group* with a count by node.  What a rule asks is
a *tally*: a sum by domain, worked out once and then changed with every workload that comes or goes.  So a rule costs
as much as there are domains, not workloads.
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
"""Marks groups that have rules about others."""
CELLS_MAX: Final = 1 << 22
"""Domains in all tallies together; beyond, the oldest tallies are forgotten."""


class Counts(dict[int, int]):
    """How many workloads of one kind are on each node: slot → at least 1."""

    __slots__ = ("_dense", "_worth")

    def __init__(self) -> None:
        self._dense: Int32s | None = None
        self._worth: Callable[[int], int] = int

    def add(self, slot: int, number: int) -> None:
        """So many more, or fewer."""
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
        """What the workloads of each of `count` nodes are worth; kept up from now on, and not to be written to.

        Args:
            count: of nodes.
            worth: of so many on one node, 0 for none; the same function each time.
        """
        if self._dense is None or len(self._dense) != count:
            self._worth = worth
            self._dense = np.zeros(count, dtype=np.int32)
            self._dense[list(self)] = [worth(number) for number in self.values()]
        return self._dense


class Group(Struct, frozen=True, gc=False):
    """Workloads alike in all that rules look at."""

    namespace: str
    labels: Mapping[str, str]
    counts: Mapping[int, int]
    """Node slot → how many run there."""
    rules: Neighbours = Neighbours()

    def marks(self) -> list[Hashable]:
        """By which the group can be found: its labels, `RULED`, and whom it has to be apart from (`against`)."""
        if self.rules == NO_NEIGHBOURS:
            return [*self.labels.items()]
        terms = (term.label_selector for term in self.rules.apart)
        return [*self.labels.items(), RULED, *dict.fromkeys(against(label_of(selector)) for selector in terms)]


def label_of(selector: LabelSelector | None) -> tuple[str, str] | None:
    """A label without which a workload is not selected, if there is one."""
    rows = () if selector is None else selector.requirements()
    return next(((row.key, row.values[0]) for row in rows if row.operator == "In" and len(row.values) == 1), None)


def against(label: tuple[str, str] | None) -> Hashable:
    """Marks groups that have to be apart from workloads with this label; None: from some without one in particular."""
    return "against", label


Weigh = Callable[[Group], int]
"""How much each workload of a group counts for a rule; 0: not at all."""


class Question(Struct, frozen=True):
    """What a rule asks about workloads."""

    name: Hashable
    """The same name, the same question; it may hold the `id` of `about`."""
    about: object
    """Kept as long as the answer."""
    weigh: Weigh
    among: Sequence[Hashable] | None = None
    """Marks of which a group needs one to count; None: any group may."""


class Tally:
    """The answer: workloads by domain."""

    def __init__(self, question: Question, place: Int64s, counted: Flags | None) -> None:
        self.question = question
        self.place = place
        domains = int(place.max(initial=-1)) + 1
        self.sums = np.zeros(domains + 1, dtype=np.int64)
        """By domain; the last, always 0, is found by the -1 of nodes that are in none."""
        inside = place if counted is None else place[counted]
        self.present = np.flatnonzero(np.bincount(inside[inside >= 0], minlength=domains))
        """Domains with a node that counts."""
        self._counted = counted

    def domain(self, slot: int) -> int:
        """Where workloads of a node count, -1 for nowhere."""
        # A node that is newer than the tally makes the topology, and so this answer, outdated.
        if slot < len(self.place) and (self._counted is None or self._counted.item(slot)):
            return self.place.item(slot)
        return -1

    def add(self, slot: int, weight: int) -> None:
        """Workloads came to a node, or left it."""
        domain = self.domain(slot)
        if domain >= 0:
            self.sums[domain] += weight


class Others(Protocol):
    """Workloads that nobody but a decider counts (`engine.assumed`)."""

    def beside(self, tally: Tally) -> Int64s:
        """What a tally comes to with them."""
        ...


class Crowd:
    """All groups, and the tallies that rules asked for.

    Attributes:
        era: another one once jobs may count for other tallies than they did.
    """

    def __init__(self, groups: Mapping[str, Group] | None = None) -> None:
        self._groups: dict[str, Group] = {}
        self._having: dict[Hashable, dict[str, None]] = {}
        """Mark → jobs."""
        self._apart: dict[str, int] = {}
        """Topology key → how many terms of groups that have to be apart from others are over it."""
        self._guests: dict[str, dict[int, int]] = {}
        """Workloads that the groups have not counted: job → slot → how many."""
        self._tallies: dict[Hashable, Tally] = {}
        self._cells = 0
        self._concerns: dict[str, list[tuple[Tally, int]]] = {}
        """Job → the tallies that its workloads count in, and how much."""
        self._asking: dict[Hashable, list[Tally]] = {}
        """Mark → tallies in which only groups with one of some marks count; None: those in which any may."""
        self._others: Others | None = None
        self.era = 0
        for job, group in (groups or {}).items():
            self.put(job, group)

    def put(self, job: str, group: Group) -> None:
        """A new group, or one that is not what it was; its counts are the owner's and kept up by it."""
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
        """Forget a group of which there is nothing left."""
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
        """Topology keys over which some group has to be apart from others."""
        return list(self._apart)

    def knows(self, job: str) -> bool:
        """Whether there is a group of this job."""
        return job in self._groups

    def ruled(self) -> Iterable[Group]:
        """Groups with rules of their own."""
        return (self._groups[job] for job in self._having.get(RULED, ()))

    def grew(self, job: str, slot: int, number: int = 1) -> None:
        """A group has so many more workloads on a node, and has counted them itself."""
        if self._tallies:
            for tally, weight in self.concerns(job):
                tally.add(slot, number * weight)

    def concerns(self, job: str) -> Sequence[tuple[Tally, int]]:
        """The tallies in which a job's workloads count, and how much."""
        concerns = self._concerns.get(job)
        if concerns is None:
            if job not in self._groups:
                return ()
            concerns = self._concerns[job] = self._concerning(self._groups[job])
        return concerns

    def weight(self, tally: Tally, job: str) -> int:
        """How much each workload of a job counts in a tally."""
        group = self._groups.get(job)
        return 0 if group is None else tally.question.weigh(group)

    @contextmanager
    def beside(self, others: Others | None) -> Iterator[None]:
        """As if these workloads were there too, and no others that are assumed."""
        before, self._others = self._others, others
        try:
            yield
        finally:
            self._others = before

    def sums(self, tally: Tally) -> Int64s:
        """What a tally comes to, by domain; the last is always 0.  Not to be written to."""
        return tally.sums if self._others is None else self._others.beside(tally)

    def add(self, job: str, slot: int, number: int = 1) -> None:
        """The same for workloads that the group does not count."""
        guests = self._guests.setdefault(job, {})
        guests[slot] = guests.get(slot, 0) + number
        if not guests[slot]:
            del guests[slot]
            if not guests:
                del self._guests[job]
        self.grew(job, slot, number)

    @contextmanager
    def without(self, job: str, slot: int) -> Iterator[None]:
        """As if one workload were not there."""
        self.add(job, slot, -1)
        try:
            yield
        finally:
            self.add(job, slot)

    def tally(self, question: Question, place: Int64s, counted: Callable[[], Flags] | None = None) -> Tally:
        """The workloads by domain, as the question weighs them.

        Args:
            question: what is counted.
            place: the domain of each node, -1 for none; the same array as long as no node changes its domain.
            counted: asked once: which nodes count.
        """
        found = self.known(question.name, place)
        if found is None:
            if question.name in self._tallies:
                self._forget()
            found = self._counted(question, place, None if counted is None else counted())
        return found

    def known(self, name: Hashable, place: Int64s) -> Tally | None:
        """The tally of the question with this name, if it was asked and no node has changed its domain since."""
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
        """Jobs whose workloads may count."""
        marks = question.among
        return self._groups if marks is None else {job: None for mark in marks for job in self._having.get(mark, ())}

    def counted(self, tally: Tally) -> Iterator[tuple[str, int]]:
        """The jobs whose workloads count in a tally, and how much each does."""
        for job in self._among(tally.question):
            for other, weight in self.concerns(job):
                if other is tally:
                    yield job, weight

    def _concerning(self, group: Group) -> list[tuple[Tally, int]]:
        asked = {id(tally): tally for mark in (None, *group.marks()) for tally in self._asking.get(mark, ())}
        return [(tally, weight) for tally in asked.values() if (weight := tally.question.weigh(group))]

    def reset(self) -> None:
        """Drop cached tallies and hypothetical workloads, which an exception may have left half updated."""
        self._guests.clear()
        self._forget()

    def _forget(self) -> None:
        self._tallies.clear()
        self._asking.clear()
        self._concerns.clear()
        self._cells = 0
        self.era += 1


class Sieve(Struct, frozen=True):
    """Which domains a rule lets pass."""

    place: Int64s
    """The domain of each node, -1 for none."""
    passes: Flags
    """By domain; one more at the end for nodes that are in none."""
    tally: Tally | None = None
    """Of workloads of which there are too many where it does not pass; None: it is not about such."""
    most: int = 0
    """So much of it passes."""

    def everywhere(self) -> Flags:
        """Which nodes pass."""
        flags: Flags = self.passes[self.place]
        return flags

    def admits(self, slot: int) -> bool:
        """Whether one node passes."""
        return self.passes.item(self.place.item(slot))


def passing(sieves: Sequence[Sieve], count: int) -> Flags:
    """Which of `count` nodes pass all sieves."""
    flags = np.ones(count, dtype=bool)
    for sieve in sieves:
        flags &= sieve.everywhere()
    return flags
