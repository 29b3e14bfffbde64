"""Count existing workloads by topology domain, for pod affinity and topology spread.

Workloads that no rule can tell apart, usually the attempts of one job, form a `WorkloadGroup`. A rule reads a
`DomainCounter`, which is computed once and then updated whenever a workload starts or ends. So the cost of a rule
depends on the number of domains, not of workloads.

Computing a counter looks at other jobs, and happens during apply. It must not cost jobs times rules, so it looks only
at the groups that an index suggests and that have workloads. Terms are indexed by their `Target`, so a job finds the
rules that may concern it with a few lookups per label, however many other rules there are.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import Final, Literal, Protocol

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine.rules.selectors import Int32s, Int64s, Mask
from scheduler.model.types import LabelSelector, PodAffinityRules, PodAffinityTerm

NO_POD_AFFINITY: Final = PodAffinityRules()
Effect = Literal["repels", "scores"]
"""What a pod affinity term does to the incoming workloads that it selects."""
Target = tuple[Effect, str | None, tuple[str, str] | None]
"""A term's effect, and the namespace and a label of the workloads that it may select. None stands for any."""
EARLIER: Final = "@"
"""Separates the job from the revision in the name of an earlier revision's group. No job's name contains it."""
INDEXED_VALUES_MAX: Final = 4
"""The most index entries for one selector. Each takes far more memory than its job is charged for a value."""
CELLS_MAX: Final = 1 << 22
"""The most domains in all counters together. Beyond it, the counters are dropped."""
COUNTERS_MAX: Final = 4096
"""The most counters. A job's first workload is matched against them, and each keeps a job's rules in memory."""


class NodeCounts(dict[int, int]):
    """Node slot -> number of workloads. Nodes without any are absent."""

    __slots__ = ("_dense", "_value")

    def __init__(self) -> None:
        self._dense: Int32s | None = None
        self._value: Callable[[int], int] = int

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
                self._dense[slot] = self._value(after)
            else:
                self._dense = None

    def dense(self, count: int, value: Callable[[int], int]) -> Int32s:
        """Return `value(count)` for every node. The array is read-only and is kept up to date from now on.

        Args:
            count: The number of nodes.
            value: Maps a node's count to a value, and 0 to 0. Must be the same function on every call.
        """
        if self._dense is None or len(self._dense) != count:
            self._value = value
            self._dense = np.zeros(count, dtype=np.int32)
            self._dense[list(self)] = [value(number) for number in self.values()]
        return self._dense


class WorkloadGroup(Struct, frozen=True, gc=False):
    """Workloads with the same namespace, labels and pod affinity rules."""

    namespace: str
    labels: Mapping[str, str]
    counts: Mapping[int, int]
    """Node slot -> number of workloads."""
    rules: PodAffinityRules = PodAffinityRules()

    def index_keys(self) -> list[Hashable]:
        """Return the group's index keys: its labels, its namespace and its `targets`."""
        return [*self.labels.items(), namespace_key(self.namespace), *self.targets()]

    def targets(self) -> list[tuple[Target, str]]:
        """Return the distinct (target, topology key) pairs of the terms that affect other workloads."""
        if self.rules == NO_POD_AFFINITY:
            return []
        terms: list[tuple[Effect, PodAffinityTerm]] = [("repels", term) for term in self.rules.required_anti]
        terms += [("scores", term) for _, term in self.scoring_terms()]
        pairs: dict[tuple[Target, str], None] = {}
        for effect, term in terms:
            stays_inside = term.namespace_selector is None and term.namespaces in ((), (self.namespace,))
            namespace = self.namespace if stays_inside else None
            for label in required_labels(term.label_selector) or (None,):
                pairs[(effect, namespace, label), term.topology_key] = None
        return list(pairs)

    def scoring_terms(self) -> Iterator[tuple[int, PodAffinityTerm]]:
        """Yield the terms that affect the scores of other workloads, with signed weights."""
        yield from preferred_terms(self.rules)
        yield from ((1, term) for term in self.rules.required)


def preferred_terms(rules: PodAffinityRules) -> Iterator[tuple[int, PodAffinityTerm]]:
    """Yield the preferred terms with signed weights."""
    yield from ((weighted.weight, weighted.pod_affinity_term) for weighted in rules.preferred)
    yield from ((-weighted.weight, weighted.pod_affinity_term) for weighted in rules.preferred_anti)


def required_labels(selector: LabelSelector | None) -> list[tuple[str, str]]:
    """Return labels of which every selected workload has one. The list is empty unless a few labels suffice."""
    for row in () if selector is None else selector.requirements():
        if row.operator == "In" and len(row.values) <= INDEXED_VALUES_MAX:
            return [(row.key, value) for value in row.values]
    return []


def targets_for(effect: Effect, namespace: str, labels: Mapping[str, str]) -> list[Target]:
    """Return the targets under which a term that selects this workload can be indexed."""
    return [(effect, scope, label) for scope in (namespace, None) for label in (None, *labels.items())]


def namespace_key(namespace: str) -> Hashable:
    """Return the index key of a namespace's groups."""
    return (namespace,)


Weigh = Callable[[WorkloadGroup], int]
"""Returns the weight of each workload of a group. 0 means that the group is not counted."""


class CountQuery(Struct, frozen=True):
    """Describes which workloads a rule counts."""

    name: Hashable
    """The cache key. It may contain `id(subject)`."""
    subject: object
    """Kept alive as long as the counter, so that its `id` is not reused."""
    weigh: Weigh
    index_keys: Sequence[Hashable] | None = None
    """Only groups with one of these index keys can count. None means any group."""
    counts_held: bool = False
    """Whether places that are held for workloads count too. They do for rules that repel, but attract nothing."""
    shared_except: str | None = None
    """If set, the places that jobs share among their workloads count too, apart from those of this job."""

    def counts_shared(self, job: str) -> bool:
        """Return whether a job's shared placeholders count for this query."""
        return self.shared_except not in (None, job)


class DomainCounter:
    """The result of a `CountQuery`: weighted workloads by domain."""

    def __init__(self, query: CountQuery, domain_of: Int64s, counted: Mask | None) -> None:
        self.query = query
        self.domain_of = domain_of
        domains = int(domain_of.max(initial=-1)) + 1
        self.sums = np.zeros(domains + 1, dtype=np.int64)
        """By domain. The extra last entry is always 0 and is indexed by the -1 of nodes without a domain."""
        self._counted = counted

    @cached_property
    def present(self) -> Int64s:
        """The domains with at least one eligible node."""
        inside = self.domain_of if self._counted is None else self.domain_of[self._counted]
        return np.flatnonzero(np.bincount(inside[inside >= 0]))

    def domain(self, slot: int) -> int:
        """Return the domain in which a node's workloads count, or -1."""
        # A node that is newer than the counter invalidates the topology, and the counter with it.
        if slot < len(self.domain_of) and (self._counted is None or self._counted.item(slot)):
            return self.domain_of.item(slot)
        return -1

    def add(self, slot: int, weight: int) -> None:
        """Add `weight`, which may be negative, to a node's domain."""
        domain = self.domain(slot)
        if domain >= 0:
            self.sums[domain] += weight


class ExtraWorkloads(Protocol):
    """Workloads that only one planner counts (`AssumedWorkloads`)."""

    def sums_with(self, counter: DomainCounter) -> Int64s:
        """Return a counter's sums including these workloads."""
        ...

    def counts(self, job: str) -> Mapping[int, int]:
        """Return a group's workloads by slot."""
        ...


class Returning(Struct, frozen=True):
    """The placeholders that are released while their own job is being placed. Both counters are by slot."""

    incoming: object
    """The job's `IncomingWorkload`."""
    group: str
    places: Counter[int]
    planned_before: Counter[int]
    """The group's hypothetical and assumed workloads when the placeholders were released."""


class WorkloadIndex:
    """All workload groups, and the counters that rules have requested.

    Attributes:
        generation: Changes whenever jobs may count towards different counters than before.
    """

    def __init__(self, groups: Mapping[str, WorkloadGroup] | None = None) -> None:
        self._groups: dict[str, WorkloadGroup] = {}
        self._earlier: dict[str, Mapping[str, NodeCounts]] = {}
        """By job, the groups that were `split` off it, with their counts."""
        self._jobs_by_key: dict[Hashable, dict[str, None]] = {}
        """Index key -> jobs."""
        self._topologies: dict[Target, Counter[str]] = {}
        """Target -> topology key -> number of groups with such a term."""
        self._hypothetical: dict[str, dict[int, int]] = {}
        """Hypothetical workloads, which the groups do not count: job -> slot -> number."""
        self._held: dict[str, NodeCounts] = {}
        """By job, the placeholders that belong to one of its allocations."""
        self._shared: dict[str, NodeCounts] = {}
        """By job, the placeholders that any of its allocations may take. They must not repel that job's workloads."""
        self._counters: dict[Hashable, DomainCounter] = {}
        self._cells = 0
        self._counters_by_job: dict[str, list[tuple[DomainCounter, int]]] = {}
        """Job -> (counter, weight) for each counter that its workloads count in."""
        self._active: dict[str, None] = {}
        """The jobs that a new counter must look at: jobs with workloads of any kind, or in `_counters_by_job`."""
        self._counters_by_key: dict[Hashable, list[DomainCounter]] = {}
        """Index key -> the counters restricted to it. Unrestricted counters are under None."""
        self._assumed: ExtraWorkloads | None = None
        self.generation = 0
        self._returning: Returning | None = None
        for job, group in (groups or {}).items():
            self.put(job, group)

    def __contains__(self, job: str) -> bool:
        return job in self._groups

    def put(self, job: str, group: WorkloadGroup) -> bool:
        """Add or replace a job's group, and return whether it differs. The caller keeps its counts up to date."""
        old = self._groups.get(job)
        if old is not None and (old.namespace, old.labels, old.rules) == (group.namespace, group.labels, group.rules):
            self._groups[job] = group
            return False
        if old is not None:
            if old.counts or self._holds_places(job):  # its workloads were counted under the old labels and rules
                self._drop_counters()
            self.drop(job)
        self._groups[job] = group
        if group.counts or self._holds_places(job):
            self._active[job] = None
        for key in group.index_keys():
            self._jobs_by_key.setdefault(key, {})[job] = None
        self._count_topologies(group, 1)
        return True

    def drop(self, job: str) -> None:
        """Remove a group that has no workloads left."""
        group = self._groups.pop(job, None)
        self._counters_by_job.pop(job, None)
        self._active.pop(job, None)
        self.generation += 1
        for key in () if group is None else group.index_keys():
            del self._jobs_by_key[key][job]
            if not self._jobs_by_key[key]:
                del self._jobs_by_key[key]
        if group is not None:
            self._count_topologies(group, -1)

    def split(self, job: str, groups: Mapping[str, WorkloadGroup]) -> None:
        """Replace the groups of a job's earlier revisions. The job's counts include theirs, which the index now owns.

        The other methods take the name of such a group wherever they take a job.
        """
        if not groups and job not in self._earlier:
            return
        for name in self._earlier.pop(job, ()):
            self.drop(name)
        earlier = {name: NodeCounts() for name in groups}
        for name, counts in earlier.items():
            counts.update(groups[name].counts)
            self.put(name, replace(groups[name], counts=counts))
        if earlier:
            self._earlier[job] = earlier
        self._drop_counters()
        self.record_change(job, ())

    def counts(self, job: str) -> Mapping[int, int]:
        """Return a group's workloads by slot, without those that were `split` off."""
        if job not in self._earlier:
            return self._groups[job].counts
        own = Counter(self._groups[job].counts)
        for counts in self._earlier[job].values():
            own.subtract(counts)
        return own

    def _count_topologies(self, group: WorkloadGroup, change: int) -> None:
        for target, topology_key in group.targets():
            counts = self._topologies.setdefault(target, Counter())
            counts[topology_key] += change
            if not counts[topology_key]:
                del counts[topology_key]
            if not counts:
                del self._topologies[target]

    def topologies(self, effect: Effect, namespace: str, labels: Mapping[str, str]) -> list[Counter[str]]:
        """Return the topology keys of the terms that may select a workload, grouped by target."""
        targets = targets_for(effect, namespace, labels) if self._topologies else ()
        return [self._topologies[target] for target in targets if target in self._topologies]

    def selected(self, namespace: str, labels: Mapping[str, str]) -> list[str]:
        """Return the jobs of a namespace that have all these labels."""
        fewest, *others = sorted(
            (self._jobs_by_key.get(key, {}) for key in (namespace_key(namespace), *labels.items())), key=len
        )
        jobs = [job for job in fewest if EARLIER not in job]
        for other in others:
            jobs = list(filter(other.__contains__, jobs))
        return jobs

    def record_change(self, job: str, slots: Collection[int], number: int = 1) -> None:
        """Update the counters after a group's own count on each of these nodes changed by `number`."""
        if self._counters:
            for counter, weight in self.counters_of(job):
                for slot in slots:
                    counter.add(slot, number * weight)
        if job in self._groups and self._has_workloads(job):
            self._active[job] = None
        else:
            self._active.pop(job, None)
            self._counters_by_job.pop(job, None)

    def record_change_in(self, job: str, group: str, slot: int, number: int) -> None:
        """Like `record_change`, for a workload that may be in a group which was `split` off the job."""
        if group != job:
            self._earlier[job][group].add(slot, number)
        self.record_change(group, (slot,), number)

    def note_loaded(self, job: str) -> None:
        """Record that a group has workloads, after its counts were filled in bulk. No counter may exist yet."""
        self._active[job] = None

    def _has_workloads(self, job: str) -> bool:
        return bool(self._groups[job].counts) or job in self._hypothetical or self._holds_places(job)

    def _holds_places(self, job: str) -> bool:
        return job in self._held or job in self._shared

    def counters_of(self, job: str) -> Sequence[tuple[DomainCounter, int]]:
        """Return (counter, weight) for each counter that the job's workloads count in."""
        counters = self._counters_by_job.get(job)
        if counters is None:
            if job not in self._groups:
                return ()
            counters = self._counters_by_job[job] = self._find_counters(self._groups[job])
            self._active[job] = None
        return counters

    def weight(self, counter: DomainCounter, job: str) -> int:
        """Return the weight of each of the job's workloads in a counter."""
        group = self._groups.get(job)
        return 0 if group is None else counter.query.weigh(group)

    @contextmanager
    def assuming(self, assumed: ExtraWorkloads | None) -> Iterator[None]:
        """Count these assumed workloads, and no other assumed ones, inside the context."""
        before, self._assumed = self._assumed, assumed
        try:
            yield
        finally:
            self._assumed = before

    def sums(self, counter: DomainCounter) -> Int64s:
        """Return a counter's sums by domain. The array is read-only and its last entry is 0."""
        return counter.sums if self._assumed is None else self._assumed.sums_with(counter)

    def add(self, job: str, slot: int, number: int = 1) -> None:
        """Count hypothetical workloads of a job on a node. `number` may be negative."""
        hypothetical = self._hypothetical.setdefault(job, {})
        hypothetical[slot] = hypothetical.get(slot, 0) + number
        if not hypothetical[slot]:
            del hypothetical[slot]
            if not hypothetical:
                del self._hypothetical[job]
        self.record_change(job, (slot,), number)

    def hold(self, job: str, slot: int, number: int, *, is_shared: bool = False) -> None:
        """Count places that are held for a job's workloads on a node. `number` may be negative."""
        by_job = self._shared if is_shared else self._held
        held = by_job.setdefault(job, NodeCounts())
        held.add(slot, number)
        if not held:
            del by_job[job]
        for counter, weight in self.counters_of(job) if self._counters else ():
            if counter.query.counts_shared(job) if is_shared else counter.query.counts_held:
                counter.add(slot, number * weight)
        self.record_change(job, ())

    @contextmanager
    def without(self, job: str, slot: int) -> Iterator[None]:
        """Ignore one workload inside the context."""
        self.add(job, slot, -1)
        try:
            yield
        finally:
            self.add(job, slot)

    @contextmanager
    def returning_to(self, incoming: object, group: str, slots: Sequence[int]) -> Iterator[None]:
        """Record inside the context that a job's placeholders on these nodes are released for the job itself."""
        before = self._returning
        if slots:
            places = Counter(slots)
            places.update(self.unfilled_places(incoming))  # of an outer loan
            self._returning = Returning(incoming, group, places, self._planned(group))
        try:
            yield
        finally:
            self._returning = before

    def unfilled_places(self, incoming: object) -> Mapping[int, int]:
        """Return by slot how many of a job's placeholders are released, less the workloads planned for it since."""
        returning = self._returning
        if returning is None or returning.incoming is not incoming:
            return {}
        unfilled = returning.places.copy()
        unfilled.subtract(self._planned(returning.group) - returning.planned_before)
        return unfilled

    def _planned(self, group: str) -> Counter[int]:
        planned = Counter(self._hypothetical.get(group, {}))
        planned.update({} if self._assumed is None else self._assumed.counts(group))
        return planned

    def get_counter(
        self, query: CountQuery, domain_of: Int64s, counted: Callable[[], Mask] | None = None
    ) -> DomainCounter:
        """Return the counter for a query, computing it if necessary.

        Args:
            query: What to count.
            domain_of: The domain of each node, or -1. Must be the same array until a node changes its domain.
            counted: Returns the eligible nodes. Called at most once.
        """
        found = self.cached_counter(query.name, domain_of)
        if found is None:
            if query.name in self._counters:  # it was built for an older topology
                self._drop_counters()
            found = self._build_counter(query, domain_of, None if counted is None else counted())
        return found

    def cached_counter(self, name: Hashable, domain_of: Int64s) -> DomainCounter | None:
        """Return the cached counter with this name, unless a node has changed its domain since."""
        found = self._counters.get(name)
        return found if found is not None and found.domain_of is domain_of else None

    def _build_counter(self, query: CountQuery, domain_of: Int64s, counted: Mask | None) -> DomainCounter:
        """Count the existing workloads for a query, and register the counter so that later changes update it."""
        counter = DomainCounter(query, domain_of, counted)
        if self._cells + len(counter.sums) > CELLS_MAX or len(self._counters) >= COUNTERS_MAX:
            self._drop_counters()
        self._cells += len(counter.sums)
        self._counters[query.name] = counter
        for key in dict.fromkeys([None] if query.index_keys is None else query.index_keys):
            self._counters_by_key.setdefault(key, []).append(counter)
        for job in self._candidate_jobs(query):
            if weight := query.weigh(self._groups[job]):
                held: Mapping[int, int] = self._held.get(job, {}) if query.counts_held else {}
                shared: Mapping[int, int] = self._shared.get(job, {}) if query.counts_shared(job) else {}
                for counts in (self.counts(job), self._hypothetical.get(job, {}), held, shared):
                    for slot, number in counts.items():
                        counter.add(slot, weight * number)
                if job in self._counters_by_job:
                    self._counters_by_job[job].append((counter, weight))
        return counter

    def _candidate_jobs(self, query: CountQuery) -> list[str]:
        """Return the jobs whose workloads may count."""
        if query.index_keys is None:
            return list(self._active)
        found: dict[str, None] = {}
        for key in dict.fromkeys(query.index_keys):
            fewer, more = sorted((self._jobs_by_key.get(key, {}), self._active), key=len)
            found |= dict.fromkeys(filter(more.__contains__, fewer))
        return list(found)

    def counted_jobs(self, counter: DomainCounter) -> Iterator[tuple[str, int]]:
        """Yield (job, weight) for each job that has workloads and counts in a counter."""
        for job in filter(self._has_workloads, self._candidate_jobs(counter.query)):
            for other, weight in self.counters_of(job):
                if other is counter:
                    yield job, weight

    def _find_counters(self, group: WorkloadGroup) -> list[tuple[DomainCounter, int]]:
        candidates = {
            id(counter): counter
            for key in (None, *group.index_keys())
            for counter in self._counters_by_key.get(key, ())
        }
        return [(counter, weight) for counter in candidates.values() if (weight := counter.query.weigh(group))]

    def reset(self) -> None:
        """Drop cached counters and hypothetical workloads, which an exception may have left half updated."""
        self._hypothetical.clear()
        self._drop_counters()

    def _drop_counters(self) -> None:
        self._counters.clear()
        self._counters_by_key.clear()
        self._counters_by_job.clear()
        self._cells = 0
        self.generation += 1


class DomainFilter(Struct, frozen=True):
    """The topology domains that a rule allows."""

    domain_of: Int64s
    """The domain of each node, or -1."""
    passes: Mask
    """By domain, with an extra last entry for nodes without a domain."""
    counter: DomainCounter | None = None
    """The counter that exceeds `limit` in rejected domains. None if the rule is not an upper limit."""
    limit: int = 0
    """The highest count that passes."""
    limit_for: Callable[[Int64s], int | Int64s] | None = None
    """Computes the limit, or one for each domain, from the sums by domain. None if the limit is fixed."""

    def node_mask(self) -> Mask:
        """Return the nodes that pass."""
        mask: Mask = self.passes[self.domain_of]
        return mask

    def admits(self, slot: int) -> bool:
        """Return whether one node passes."""
        return self.passes.item(self.domain_of.item(slot))


class RunningFilters:
    """Keep filters up to date while one job gains workloads, which is much cheaper than evaluating its rules again.

    Args:
        filters: Upper limits that were just evaluated. Their `passes` are changed in place, but not their `limit`.
        workloads: The index that they were evaluated on. Later changes to it are not seen.
        group: The job's group.
    """

    def __init__(self, filters: Sequence[DomainFilter], workloads: WorkloadIndex, group: WorkloadGroup) -> None:
        self.filters = filters
        self._counting: list[tuple[DomainFilter, DomainCounter, Int64s, int]] = []
        """(filter, counter, private sums, weight) for the filters that count the job's own workloads."""
        for domain_filter in filters:
            counter = domain_filter.counter
            assert counter is not None, "required affinity is not an upper limit"
            if weight := counter.query.weigh(group):
                self._counting.append((domain_filter, counter, workloads.sums(counter).copy(), weight))

    def add(self, slot: int) -> None:
        """Count one more workload of the job on a node."""
        for domain_filter, counter, sums, weight in self._counting:
            domain = counter.domain(slot)
            if domain < 0:
                continue
            count = sums[domain] = sums.item(domain) + weight
            if domain_filter.limit_for is None:
                domain_filter.passes[domain] = count <= domain_filter.limit
            else:
                # A spread limit rises with the emptiest domain, so other domains may pass again.
                domain_filter.passes[:-1] = (sums <= domain_filter.limit_for(sums))[:-1]


def all_admit(domain_filters: Sequence[DomainFilter], slot: int) -> bool:
    """Return whether one node passes all filters."""
    for domain_filter in domain_filters:  # noqa: SIM110  a generator costs more than the rest
        if not domain_filter.admits(slot):
            return False
    return True


def combined_mask(domain_filters: Sequence[DomainFilter], count: int) -> Mask:
    """Return the nodes that pass all filters."""
    mask = np.ones(count, dtype=bool)
    for domain_filter in domain_filters:
        mask &= domain_filter.node_mask()
    return mask
