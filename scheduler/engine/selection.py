"""Select the best node for an allocation: filter, score and break ties.

`place` computes everything from scratch. `NodePicker` reaches the same decision from a cached `ScoreTable` row, by
adding what is specific to one job: its other attempts, ports, GPUs, exclusive CPUs, pod affinity and spread. Most of
these adjustments only lower totals. So if the row's best node is unaffected, the other nodes need no adjustment.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from itertools import chain
from typing import Final

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine import constraints, filters, profiles, scores
from scheduler.engine.assume_cache import Assumption
from scheduler.engine.inputs import PREFERENCE_WEIGHT, ClusterView, PlacementRequest
from scheduler.engine.rules.domain_counts import DomainFilter, NodeCounts, RunningFilters, WorkloadIndex, all_admit
from scheduler.engine.rules.selectors import Int32s, Int64s, Mask
from scheduler.engine.score_table import ScoreTable
from scheduler.engine.scores import FIT_THRESHOLD, NO_FIT
from scheduler.model.choices import Candidate, Choice, Rule

SPARES_MAX: Final = 2
_SETUP_COST = 2
"""The cost of starting on a job, in decisions."""
_RULES_COST, _ADJUST_COST, _NEW_ROW_COST, _SMALL_CLUSTER_NODES = 3, 5, 8, 1_000
"""The costs, in decisions, of evaluating workload rules, adjusting a whole row and building a new row.

They apply only to clusters with more than `_SMALL_CLUSTER_NODES` nodes.
"""
_TRIES: Final = 8
"""Checking this many nodes one by one is cheaper than filtering all."""
_FEW: Final = 4
"""If fewer than one in this many domains pass, only their nodes are examined."""
_NO_LIMIT: Final = np.iinfo(np.int32).max
_MANY: Final = 64
"""For a job on more nodes than this, the job-spread penalty is vectorized."""


class Decision(Struct, frozen=True):
    """The chosen node. `slot` and `node` are None if no node fits."""

    slot: int | None
    node: str | None
    score: int


NO_NODE: Final = Decision(None, None, -1)


def place(view: ClusterView, request: PlacementRequest) -> Decision:
    """Choose the best node for one request, without any cache."""
    fits = filters.verdicts(view, request, view.used) == filters.FITS
    if not fits.any():
        return NO_NODE
    preferred = preference_scores(view, request, fits)
    total = profiles.totals(view, request, view.used, preferred)
    slot = scores.first_best(
        np.where(fits, total, scores.NO_FIT), scores.tie_break_start(request.allocation, len(view))
    )
    divisor = profiles.profile_of(view, request).divisor(len(preferred))
    return Decision(slot, view.names[slot], int(total[slot]) // divisor)


def preference_scores(view: ClusterView, request: PlacementRequest, fits: Mask) -> dict[str, Int64s]:
    """Return the score parts for the request's own preferences. Most requests have none."""
    nodes = filters.node_metadata(view)
    found = constraints.node_preference_scores(nodes, request, scores.UNIT) | profiles.gpu_packing(view, request)
    found |= profiles.image_locality(view, request) | profiles.measured_load(view, request)
    for scorer in view.scorers:
        found |= scorer.parts(view, request)
    if constraints.has_workload_rules(request.rules):
        found |= constraints.workload_preference_scores(
            nodes, request, view.workloads or WorkloadIndex(), fits, scores.UNIT
        )
    return found


class NodePicker:
    """Pick nodes for the allocations of one job in sequence. Nothing else may be assumed in the meantime."""

    def __init__(
        self,
        table: ScoreTable,
        job: str,
        request: PlacementRequest,
        within: Sequence[DomainFilter] = (),
        withheld: Collection[Assumption] = (),
    ) -> None:
        self._withheld = withheld
        """Assumptions for capacity that is only nominated or reserved."""
        self._table = table
        self._within = within
        """Additional filters."""
        self._job = job
        self._request = request
        rows_before = table.rows_built
        self._entry = table.row_for(request)
        self._spreads = self._entry.profile.spreads
        self._on_devices = request.gpu_thousandths > 0 and not self._entry.profile.scores_gpus
        """Whether the row must be adjusted for free GPUs."""
        needs_cpus = request.exclusive_cpus and table.view.cpus
        self._has_policies = bool(needs_cpus or (request.gpu_thousandths and table.view.numa))
        """Whether the CPU or topology policy of some node applies to the request."""
        self._preferred = self._entry.static.preferred
        self._has_rules = bool(within) or table.has_workload_rules(request)
        self._count = len(table.view)
        self.setup_cost = _SETUP_COST + (
            _NEW_ROW_COST * (table.rows_built - rows_before) if self._count > _SMALL_CLUSTER_NODES else 0
        )
        """The cost of this setup, in decisions."""
        self._readjusts = self._has_rules or self._on_devices
        """Whether an assumption changes the adjustments on more than one node."""
        self._filters: Sequence[DomainFilter] = ()
        """The most recent filters from pod affinity and spread."""
        self._running: list[RunningFilters] = []
        """Keep `_filters` up to date, as long as there are `_withheld_count` withheld assumptions."""
        self._withheld_count = 0
        has_preferences = constraints.has_workload_preferences(request.rules)
        self._only_lowers = not request.ports and not self._on_devices and not has_preferences
        """Whether adjustments can only lower totals, so that an unaffected best node stays the best."""
        self._row: Int32s | None = None
        """The row with this job's adjustments. None if it must be computed."""
        if has_preferences:  # preferences are normalized over the feasible nodes
            table.filter_by_capacity(self._entry)

    @property
    def cost(self) -> int:
        """The cost of the last decision. A plain table lookup costs 1."""
        if not self._readjusts or self._count <= _SMALL_CLUSTER_NODES:
            return 1
        return _RULES_COST if self._row is None else _ADJUST_COST

    def best(self, allocation: str) -> int | None:
        """Return the slot of the best node for the next allocation, or None. Nothing is assumed."""
        if not self._count:
            return None
        slot = self._best(allocation)
        # The best node usually has room, so the capacity of all nodes is checked only when it does not.
        if (
            slot is not None
            and not self._entry.capacity_filtered
            and not self._table.cache.fits(slot, self._entry.need)
        ):
            self._table.filter_by_capacity(self._entry)
            self._row = None
            slot = self._best(allocation)
        return slot

    def least_penalized(
        self, allocation: str, penalties: Mapping[int, int], excluded: Sequence[int] = ()
    ) -> int | None:
        """Like `best`, among the feasible nodes with the lowest penalty.

        Every `excluded` node must have a penalty. A negative one lifts the exclusion.
        """
        slot = self.best(allocation)
        if slot is None or (slot not in penalties and min(penalties.values(), default=0) >= 0):
            return slot
        self._table.filter_by_capacity(self._entry)
        self._row = None
        row = self._adjusted_row().copy()
        row[[slot for slot in excluded if penalties.get(slot, 0) >= 0]] = NO_FIT
        if not (fits := row > FIT_THRESHOLD).any():
            return None
        penalty = np.zeros(self._count, dtype=np.int64)
        penalty[list(penalties)] = list(penalties.values())
        row[penalty > penalty[fits].min()] = NO_FIT
        return scores.first_best(row, scores.tie_break_start(allocation, self._count))

    def _best(self, allocation: str) -> int | None:
        """Like `best`, but the node may lack capacity if the row is not filtered by capacity."""
        row, start = self._row, scores.tie_break_start(allocation, self._count)
        if row is None:
            self._filters = self._workload_filters() if self._has_rules else ()
            if self._only_lowers:
                slot = self._best_unadjusted(start)
                if slot is None or (self._has_no_peers(slot) and (not self._has_policies or self._is_admitted(slot))):
                    return slot
            row = self._row = self._adjusted_row()
        slot = scores.first_best(row, start)
        return slot if row.item(slot) > FIT_THRESHOLD else None

    def _best_unadjusted(self, start: int) -> int | None:
        """Return the best node of the unadjusted row that passes the domain filters."""
        slot = scores.first_best(self._entry.row, start)
        if self._filters and not all_admit(self._filters, slot):
            return self._best_passing(start)
        return slot if self._entry.row.item(slot) > FIT_THRESHOLD else None

    def _best_passing(self, start: int) -> int | None:
        """Return the best node that passes the domain filters, given that the overall best does not."""
        row, domain_filters = self._entry.row, self._filters
        for domain_filter in domain_filters:
            passing = np.flatnonzero(domain_filter.passes)
            is_selective = _FEW * len(passing) < len(domain_filter.passes)
            # The last entry stands for the nodes without a domain, which `_best_in` cannot list.
            if is_selective and not domain_filter.passes.item(-1):
                return self._best_in(domain_filter, passing.tolist(), start)
        # Many nodes pass, so one of the next best probably does. The whole row is filtered only if none of them does.
        row = row.copy()
        for _ in range(_TRIES):
            slot = scores.first_best(row, start)
            if all_admit(domain_filters, slot):
                break
            row[slot] = NO_FIT
        else:
            row = _filtered(row, domain_filters)
            slot = scores.first_best(row, start)
        return slot if row.item(slot) > FIT_THRESHOLD else None

    def _best_in(self, domain_filter: DomainFilter, domains: Sequence[int], start: int) -> int | None:
        """Return the best passing node within the few `domains` that one filter allows."""
        topology = self._table.view.topology
        assert topology is not None, "the table has one"
        nodes = topology.nodes_in(domain_filter.domain_of, domains)
        for other in self._filters:
            if other is not domain_filter:
                nodes = nodes[other.passes[other.domain_of[nodes]]]
        if not len(nodes):
            return None
        row = self._entry.row[nodes]
        start_in_nodes = int(np.searchsorted(nodes, start)) % len(nodes)
        best = scores.first_best(row, start_in_nodes)
        return nodes.item(best) if row.item(best) > FIT_THRESHOLD else None

    def _workload_filters(self) -> Sequence[DomainFilter]:
        """Return the filters of pod affinity and spread, evaluated both with and without the withheld capacity.

        kube-scheduler also evaluates twice: a nominated allocation can repel others, but cannot satisfy their affinity.
        """
        if self._running and self._withheld_count == len(self._withheld):
            return self._filters
        self._running, self._withheld_count = [], len(self._withheld)
        view, rules = self._table.view, self._request.rules
        domain_filters = self._evaluate_rules()
        if self._withheld and view.workloads is not None and (rules.pod_affinity.required or rules.spread):
            with ExitStack() as away:
                for assumption in self._withheld:
                    away.enter_context(view.workloads.without(assumption.group, assumption.slot))
                domain_filters = [*domain_filters, *self._evaluate_rules()]
        return [*self._within, *domain_filters]

    def _evaluate_rules(self) -> list[DomainFilter]:
        view, request = self._table.view, self._request
        domain_filters = list(chain.from_iterable(filters.workload_filters(view, request)))
        if view.workloads is not None and not request.rules.pod_affinity.required:
            self._running.append(RunningFilters(domain_filters, view.workloads, request.incoming.as_group()))
        return domain_filters

    def _has_no_peers(self, slot: int) -> bool:
        """Return whether the node has no job-spread penalty."""
        peers, assumed = self._request.peers, self._table.cache.peers(self._job)
        return not self._spreads or (slot not in peers and slot not in assumed)

    def _is_admitted(self, slot: int) -> bool:
        return self._table.cache.admits_hardware(slot, self._request.hardware)

    def spares(self, slot: int) -> list[int]:
        """Return the next best nodes, for apply to use if another planner fills `slot` first."""
        row = self._row
        if row is None:
            row = self._adjusted_row() if self._filters or self._has_policies else self._entry.row
        row = row.copy()
        row[slot], found = NO_FIT, list[int]()
        while len(found) < SPARES_MAX and row.item(best := int(row.argmax())) > FIT_THRESHOLD:
            if self._table.cache.fits(best, self._entry.need):
                found.append(best)
            row[best] = NO_FIT
        return found

    def score(self, slot: int) -> int:
        """Return a feasible node's score, from 0 to `scores.UNIT`. Call it before `assume`."""
        row = self._entry.row if self._row is None else self._row
        total = row.item(slot)
        if self._has_no_peers(slot):
            total -= self._entry.static.local_bonus.item(slot)
        return total // self._entry.profile.divisor(self._preferred)

    @property
    def profile_name(self) -> str:
        """The name of the profile that scores the nodes."""
        return self._entry.profile.name

    def compare(self, rule: Rule, slot: int, penalties: Mapping[int, int]) -> Choice:
        """Describe the node that was just picked, and its best rival. Call it before `assume`.

        This reads every node, so it costs several decisions. It leaves the row alone, and so changes no later decision.
        """
        row = (self._adjusted_row() if self._row is None else self._row).copy()
        if not self._entry.capacity_filtered:
            for resource, need in self._entry.need:
                row[self._table.cache.left[resource] < need] = NO_FIT
        fitting = int(np.count_nonzero(row > FIT_THRESHOLD))
        candidates = [self._candidate(slot, row.item(slot), penalties)]
        if fitting > 1:
            row[slot] = NO_FIT
            rival = int(row.argmax())
            candidates.append(self._candidate(rival, row.item(rival), penalties))
        return Choice(rule, self.profile_name, fitting, tuple(candidates))

    def _candidate(self, slot: int, total: int, penalties: Mapping[int, int]) -> Candidate:
        cache = self._table.cache
        bonus = self._entry.static.local_bonus.item(slot) if self._has_no_peers(slot) else 0
        score = (total - bonus) // self._entry.profile.divisor(self._preferred)
        cpu_free, memory_free = (
            100 * max(0, cache.left.item(resource, slot)) // max(1, cache.capacity.item(resource, slot))
            for resource in (0, 1)
        )
        return Candidate(
            node=self._table.view.names[slot],
            score_permille=1000 * score // scores.UNIT,
            cpu_free_percent=cpu_free,
            memory_free_percent=memory_free,
            peers=int(self._request.peers.get(slot, 0)) + cache.peers(self._job).get(slot, 0),
            has_shard_bonus=bonus > 0,
            penalty=penalties.get(slot, 0),
        )

    def assume(self, assumption: Assumption) -> None:
        """Assume the allocation that was just picked."""
        table, entry, row, slot = self._table, self._entry, self._row, assumption.slot
        table.cache.assume(assumption)
        for running in self._running:
            running.add(slot)
        total = table.refresh_node(entry, slot)
        if row is None or self._readjusts:
            self._row = None
            return
        # Only this node has changed, so the adjusted row is patched. The job's ports are now taken there.
        if self._request.ports or total < FIT_THRESHOLD or (self._has_policies and not self._is_admitted(slot)):
            total = NO_FIT
        elif self._spreads:
            total -= self._peer_penalty(slot, self._request.peers.get(slot, 0) + table.cache.peers(self._job)[slot])
        row[slot] = total

    def _adjusted_row(self) -> Int32s:
        """Return the row with this job's adjustments. It is a copy unless there are none."""
        row = self._with_peer_penalties(self._entry.row)
        if self._request.ports:
            row = row.copy()
            row[self._table.taken_ports(self._request)] = NO_FIT
        if self._has_policies:
            row = np.where(self._table.cache.hardware_mask(self._request.hardware), row, np.int32(NO_FIT))
        self._preferred = self._entry.static.preferred
        if self._on_devices:
            row = self._with_gpus(row)
        return self._with_workload_rules(row) if self._has_rules else row

    def _with_peer_penalties(self, row: Int32s) -> Int32s:
        """Return the row less the job-spread penalties, or the row itself if there are none."""
        peers, assumed = self._request.peers, self._table.cache.peers(self._job)
        if not self._spreads or (not peers and not assumed):
            return row
        if isinstance(peers, NodeCounts) and len(peers) > _MANY:
            penalties = peers.dense(len(row), scores.peer_penalty)
            row = row - penalties
            # A node with an attempt loses the local shard bonus.
            row -= np.minimum(penalties, self._entry.static.local_bonus)
        else:
            row = row.copy()
            for slot, count in peers.items():
                row[slot] = row.item(slot) - self._peer_penalty(slot, count)
        # The penalty is not linear, so the penalty of the committed attempts is replaced by that of all attempts.
        for slot, count in assumed.items():
            before = peers.get(slot, 0)
            row[slot] = row.item(slot) + self._peer_penalty(slot, before) - self._peer_penalty(slot, before + count)
        return row

    def _peer_penalty(self, slot: int, peers: int) -> int:
        """Return a node's job-spread penalty, including the loss of the local shard bonus.

        Each further attempt costs less than the one before, so the bonus would otherwise pile attempts onto local
        nodes.
        """
        return scores.peer_penalty(peers) + self._entry.static.local_bonus.item(slot) if peers else 0

    def _with_gpus(self, row: Int32s) -> Int32s:
        """Return the row with `NO_FIT` where the GPUs do not fit, and with the gpu-packing score added."""
        view = replace(self._table.view, gpus=self._table.cache.gpus())
        row = np.where(filters.gpu_free(view, self._request.gpu_thousandths), row, np.int32(NO_FIT))
        return (
            self._with_preferences(profiles.gpu_packing(view, self._request), row)
            if row.item(row.argmax()) > FIT_THRESHOLD
            else row
        )

    def _with_workload_rules(self, row: Int32s) -> Int32s:
        """Return the row with the filters and the scores of pod affinity and topology spread applied."""
        row = _filtered(row, self._filters)
        if not constraints.has_workload_preferences(self._request.rules):
            return row
        view, fits = self._table.view, row > FIT_THRESHOLD
        assert view.workloads is not None, "a job with rules makes workloads be counted"
        preferred = constraints.workload_preference_scores(
            filters.node_metadata(view), self._request, view.workloads, fits, scores.UNIT
        )
        return np.where(fits, self._with_preferences(preferred, row), np.int32(NO_FIT))

    def _with_preferences(self, preferred: Mapping[str, Int64s], row: Int32s) -> Int32s:
        self._preferred += len(preferred)
        for values in preferred.values():
            row = row + PREFERENCE_WEIGHT * values.astype(np.int32)
        return row


def _filtered(row: Int32s, domain_filters: Sequence[DomainFilter]) -> Int32s:
    """Return the row with `NO_FIT` where a filter fails, or the row itself if there are no filters."""
    for domain_filter in domain_filters:
        ceiling_by_domain = np.where(domain_filter.passes, _NO_LIMIT, NO_FIT).astype(np.int32)
        row = np.minimum(row, ceiling_by_domain[domain_filter.domain_of])
    return row
