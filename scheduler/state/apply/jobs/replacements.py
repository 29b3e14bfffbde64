"""Find the allocations that an update must not replace yet, because their replacements could not be placed.

As in Nomad, such a copy keeps running. The check has the shape of Nomad's ``evaluateNodePlan``: what is free, plus what
the old copy frees, less what the earlier replacements need. A replacement *stays* on its node if it fits there, and
otherwise *moves* to any node that has room.

Capacity counts if a pending allocation could get it. That includes the capacity of batch work and of victims, but not
what is held for other jobs. Nothing is reserved here, so a replacement still competes for what it does not inherit.
"""

from __future__ import annotations

from functools import cached_property

import numpy as np

from scheduler.engine import constraints, filters
from scheduler.engine.inputs import ClusterView, PlacementRequest
from scheduler.engine.rules.pod_affinity import term_matches
from scheduler.engine.rules.selectors import Int64s, Mask
from scheduler.engine.rules.topology_spread import hard
from scheduler.state.claim_quota import ClaimQuota
from scheduler.state.holds import RestartHold
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.views import cluster_view, request_for


def waiting(store: StateStore, job: JobRecord, ordinals: Int64s) -> Mask:
    """Return which of these old allocations must wait, given in the order in which they are replaced.

    One that is not running waits too. It may be down for a moment only, and can then return with its own revision.
    """
    waits: Mask = job.newest[ordinals] != NONE
    tried = ordinals[waits]
    if not len(tried):
        return waits
    if not job.spec.update.is_rolling:
        return np.full(len(ordinals), not _may_recreate(store, job, tried))
    waits[waits] = ~find_places(store, job, tried)
    return np.logical_or.accumulate(waits) if job.spec.ordered else waits


def fit_together(store: StateStore, job: JobRecord, ordinals: Int64s) -> bool:
    """Return whether the copies of one rolling step, which would each have to wait, free enough for each other."""
    tried = ordinals[job.newest[ordinals] != NONE]
    return job.spec.update.is_rolling and len(tried) > 1 and bool(find_places(store, job, tried, at_once=True).all())


def _may_recreate(store: StateStore, job: JobRecord, ordinals: Int64s) -> bool:
    """Return whether no fewer copies would return after a `Recreate` than could run without it."""
    if job.spec.gang:  # none starts unless all do, so added members need places too, beside the others if they can
        return bool(find_places(store, job, np.resize(ordinals, job.desired), at_once=True).all())
    placed = int(find_places(store, job, ordinals).sum())
    return placed == len(ordinals) or placed >= max(1, _count_able_to_run(store, job, ordinals))


def _count_able_to_run(store: StateStore, job: JobRecord, ordinals: Int64s) -> int:
    """Count the allocations that run, or could be placed again with the revision that they had."""
    rows = job.newest[ordinals]
    running = is_running(store, rows)
    if running.all():
        return len(rows)
    previous = store.jobs.revision_record(job, int(store.revisions.of_attempts(job, rows[~running]).max()))
    return max(int(running.sum()), int(find_places(store, previous, ordinals).sum()))


def is_running(store: StateStore, rows: Int64s) -> Mask:
    """Return which attempts are live, and neither stopping nor given up with their node."""
    running: Mask = store.attempts.awaited(rows) & (store.attempts.stop_index.gather(rows) == 0)
    return running


def find_places(
    store: StateStore, job: JobRecord, ordinals: Int64s, *, at_once: bool = False, on_closed_nodes: bool = False
) -> Mask:
    """Return which of these allocations could be placed with a revision, in this order, once their attempts have ended.

    Args:
        store: The state.
        job: The record of the revision.
        ordinals: Allocations that have had an attempt.
        at_once: Whether they all stop before any is placed. With `Recreate`, they do anyway.
        on_closed_nodes: Whether lost and cordoned nodes count.
    """
    attempts, stored = store.attempts, job.stored
    rows = stored.newest[ordinals]
    # Most replacements inherit all that they need. The rest of the job, which may be large, then does not matter.
    inherits = not at_once and _Places(store, job, rows, on_closed_nodes=on_closed_nodes).are_inherited()
    if inherits and _within_quota(store, job, rows, leaving=rows[:0]).all():
        return np.ones(len(rows), dtype=bool)
    rows = np.concatenate([_under_way(store, job, ordinals), rows])

    # Of the job's own attempts, those that are on their way out count as free. With `Recreate`, all are.
    own = stored.newest[stored.newest != NONE]
    own = own[attempts.are_live(own)]
    if job.spec.update.is_rolling:
        staying = stored.ordinals[~np.isin(stored.ordinals, ordinals)] if at_once else stored.ordinals
        own = own[(attempts.stop_index.gather(own) > 0) | ~np.isin(attempts.ordinal.gather(own), staying)]

    places = _Places(store, job, rows, on_closed_nodes=on_closed_nodes)
    has_place = places.find(leaving=own)
    if not has_place.all():  # only then is it worth reading every attempt in the cluster
        has_place = places.find(leaving=np.concatenate([own, _leaving(store, job)]))
    has_place[has_place] = _within_quota(store, job, rows[has_place], leaving=own)
    return has_place[len(rows) - len(ordinals) :]


def _under_way(store: StateStore, job: JobRecord, ordinals: Int64s) -> Int64s:
    """Return the last rows of the other allocations of a revision that have yet to be placed again."""
    stored = job.stored
    others = stored.ordinals[~np.isin(stored.ordinals, ordinals)]
    rows = stored.newest[others[store.revisions.of_many(stored, others) == job.revision_start]]
    rows = rows[rows != NONE]
    under_way: Int64s = rows[~is_running(store, rows)]
    return under_way


def _leaving(store: StateStore, job: JobRecord) -> Int64s:
    """Return the rows of other jobs' batch work and victims. Other stopping attempts may return to their places."""
    attempts = store.attempts
    rows = attempts.used_rows()
    rows = rows[attempts.are_live(rows)]
    owners = attempts.job.gather(rows)
    numbers = np.unique(owners).tolist()
    batch = [number for number in numbers if store.jobs.by_number[number].spec.workload.kind == "batch"]
    leaves = np.isin(owners, batch)
    if job.spec.preemption != "Never":
        leaves |= attempts.priority.gather(rows) < job.spec.priority
    leaving: Int64s = rows[leaves & (owners != job.number)]
    return leaving


class _Places:
    """The nodes, and the attempts in `rows` that a revision is to replace.

    Amounts have one line for each resource, then one for GPUs, and one for each host port, of which a node has 1.
    """

    def __init__(self, store: StateStore, job: JobRecord, rows: Int64s, *, on_closed_nodes: bool) -> None:
        self._store, self._job, self._rows = store, job, rows
        self._view = view = cluster_view(store, ())
        self._request = request = request_for(job, view.resources)
        self._slots = store.attempts.node.gather(rows)
        self._need = np.array([*request.need, request.gpu_thousandths, *[1] * len(job.ports)])[:, None]
        self._suitable = _suitable(view, job, request)
        is_registered = np.isin(np.arange(len(view)), list(store.nodes.slot_of.values())) if on_closed_nodes else False
        self._open = view.ready | is_registered

    def are_inherited(self) -> bool:
        """Return whether each replacement can stay, and needs nothing beyond the place of its old copy."""
        nothing = self._rows[:0]
        growth = self._growth(nothing)
        fits = (growth <= self._free(nothing)[:, self._slots].clip(max=0)) | (self._need == 0)
        return bool(fits.all() and self._may_stay(nothing).all())

    def find(self, leaving: Int64s) -> Mask:
        """Return which replacements fit, if the attempts in `leaving` count as free."""
        slots, need, free, growth = self._slots, self._need, self._free(leaving), self._growth(leaving)
        # Beyond its own place, a replacement gets only what the holds leave.
        free = np.maximum(free - self._held, np.minimum(free, 0))
        stays = self._may_stay(leaving) & _fit_in_order(growth, slots, free, need)
        meta, workloads = filters.node_metadata(self._view), self._store.jobs.workloads
        is_exclusive = bool(constraints.exclusive_domains(meta, self._request, workloads))
        if is_exclusive:  # anti-affinity allows one copy on each node at most
            stays &= np.isin(np.arange(len(slots)), np.unique(slots, return_index=True)[1])
        if stays.all() or self._job.is_pinned:
            return stays

        np.subtract.at(free.T, slots[stays], growth.T[stays].clip(0))
        is_needed = need[:, 0] > 0
        room = (free[is_needed] // need[is_needed]).min(axis=0, initial=len(slots)).clip(0)
        if is_exclusive:
            room = room.clip(0, 1)
            room[slots[stays]] = 0
        count = room[self._open & self._suitable & self._passing_rules(self._rows[~stays], leaving, moves=True)].sum()
        if hard(self._job.spec.rules.spread) and self._job.spec.update.is_rolling:
            count = min(count, 1)  # each move changes the skew for the next
        fits: Mask = stays | ((~stays).cumsum() <= count)
        return fits

    def _growth(self, leaving: Int64s) -> Int64s:
        return self._need - self._amounts(self._rows) * _keep_places(self._store, self._rows, leaving)

    def _may_stay(self, leaving: Int64s) -> Mask:
        """Return which replacements their own nodes admit, apart from capacity."""
        # A copy on a lost node serves nobody, and must not hold up the rollout if it will fit when the node returns.
        is_open = self._open[self._slots] | (self._store.attempts.lost_index.gather(self._rows) > 0)
        admits = self._suitable & self._passing_rules(self._rows, leaving, moves=False)
        may_stay: Mask = is_open & admits[self._slots]
        return may_stay

    @cached_property
    def _restarts(self) -> list[RestartHold]:
        """The restart holds of other jobs that this one must respect. Their absence is brief, and frees nothing."""
        store, job = self._store, self._job
        slots = [slot for slot, by_job in store.holds.on.items() if list(by_job) != [job.number]]
        return [hold for slot in slots for hold in store.restart_holds.on(slot) if _binds(hold.job, job)]

    @cached_property
    def _held(self) -> Int64s:
        """The amounts that the nominations and restart holds of other jobs keep from this one."""
        holds, job = self._store.holds, self._job
        # An allocation may have both kinds of hold on a node, and must count once.
        holders = {(hold.slot, hold.job.number, hold.ordinal): hold.sized_as for hold in self._restarts}
        for holder, hold in holds.nominations():
            if _binds(holder, job):
                holders[hold.slot, holder.number, hold.ordinal] = holder
        held = np.zeros((len(self._need), len(self._view)), dtype=np.int64)
        for (slot, _, _), holder in holders.items():
            claim = holds.claim_of(holder)
            held[:, slot] += [*claim.amounts, claim.gpu_thousandths, *(port in claim.ports for port in job.ports)]
        return held

    def _free(self, leaving: Int64s) -> Int64s:
        view = self._view
        gpus = np.zeros(len(view), dtype=np.int64) if view.gpus is None else view.gpus.clip(0).sum(axis=1)
        ports = [filters.port_free(view, (port,)) for port in self._job.ports]
        free: Int64s = np.array([*np.subtract(view.capacity, view.used), gpus, *ports])
        np.add.at(free.T, self._store.attempts.node.gather(leaving), self._amounts(leaving).T)
        return free

    def _amounts(self, rows: Int64s) -> Int64s:
        attempts, gpus = self._store.attempts, np.zeros(len(rows), dtype=np.int64)
        for position, row in enumerate(rows.tolist() if self._job.spec.gpu_thousandths else ()):
            if (share := attempts.gpus.get(row)) is not None:
                gpus[position] = share.thousandths * len(share.devices)
        ports = [np.isin(rows, list(self._view.ports.get(port, {}).values())) for port in self._job.ports]
        return np.array([*attempts.vectors(rows, self._view.resources), gpus, *ports])

    def _passing_rules(self, rows: Int64s, leaving: Int64s, *, moves: bool) -> Mask:
        """Return the nodes that spread and anti-affinity allow, once one of `rows` and all of `leaving` have ended."""
        attempts, jobs = self._store.attempts, self._store.jobs
        passes = np.ones(len(self._view), dtype=bool)
        if jobs.depends_on_workloads(self._job):
            passes[self._store.restart_holds.repelled(self._job, self._restarts)] = False
        spread, _, anti_affinity = filters.workload_filters(self._view, self._request)
        for rule in (*spread, *anti_affinity):
            assert rule.counter is not None, "these rules are upper limits"
            counts, domain_of = jobs.workloads.sums(rule.counter).copy(), rule.domain_of
            weights = {jobs.by_id[name].number: weight for name, weight in jobs.workloads.counted_jobs(rule.counter)}
            leaving_weights = [weights.get(number, 0) for number in attempts.job.gather(leaving).tolist()]
            np.subtract.at(counts, domain_of[attempts.node.gather(leaving)], np.array(leaving_weights, dtype=np.int64))
            own_slots = attempts.node.gather(rows[_keep_places(self._store, rows, leaving)])
            without_own = counts.copy()
            without_own[np.unique(domain_of[own_slots])] -= weights.get(self._job.number, 0)
            # A copy that leaves the emptiest domain lowers the limit of the others.
            limit = rule.limit if rule.limit_for is None else rule.limit_for(without_own if moves else counts)
            passes &= np.where(domain_of >= 0, without_own[domain_of] <= limit, rule.node_mask())
        return passes


def _binds(holder: JobRecord, job: JobRecord) -> bool:
    return holder.number != job.number and holder.spec.priority >= job.spec.priority


def _keep_places(store: StateStore, rows: Int64s, leaving: Int64s) -> Mask:
    """Return which attempts still take capacity, and are not counted as free already."""
    keep: Mask = store.attempts.are_live(rows) & ~np.isin(rows, leaving)
    return keep


def _suitable(view: ClusterView, job: JobRecord, request: PlacementRequest) -> Mask:
    """Return the nodes that a revision could use if they had room."""
    masks = [filters.large_enough(view, request.need), *filters.static_masks(view, request)]
    terms, labels = request.rules.pod_affinity.required, request.incoming.labels
    # A job with affinity to itself may start afresh in any domain, once its copies have ended.
    if not any(
        term_matches(term, job.namespace, job.namespace, labels, constraints.namespace_labels) for term in terms
    ):
        _, affinity, _ = filters.workload_filters(view, request)
        masks += [rule.node_mask() for rule in affinity]
    suitable: Mask = np.logical_and.reduce(masks) & (not request.needs_unknown_resource(view))
    return suitable


def _within_quota(store: StateStore, job: JobRecord, rows: Int64s, leaving: Int64s) -> Mask:
    """Return which replacements the quota allows. Each counts as the larger of the two copies."""
    quota, used = store.namespaces.get(job.namespace).quota, store.namespaces.usage.of(job.namespace)
    names = [name for name in quota if name in job.usage]
    if not names:
        return np.ones(len(rows), dtype=bool)

    def usage(rows: Int64s) -> Int64s:
        _, first, positions = np.unique(store.attempts.version.gather(rows), return_index=True, return_inverse=True)
        by_version = [store.attempts.usage(row) for row in rows[first].tolist()]
        return np.array([[held.get(name, 0) for held in by_version] for name in names], dtype=np.int64)[:, positions]

    need = np.array([[job.usage[name]] for name in names])
    free = np.array([[quota[name] - used.get(name, 0)] for name in names]) + usage(leaving).sum(axis=1, keepdims=True)
    growth = need - usage(rows) * _keep_places(store, rows, leaving)
    if (growth > 0).any():
        held = ClaimQuota(store).held_by_others(job, None)  # never more than is free
        free -= np.array([[held.get(name, 0)] for name in names])
    return _fit_in_order(growth, np.zeros(len(rows), dtype=np.int64), free, need)


def _fit_in_order(growth: Int64s, slots: Int64s, free: Int64s, need: Int64s) -> Mask:
    """Return which replacements fit after the earlier ones in the same slot.

    The shapes are (resources, replacements), (replacements), (resources, slots) and (resources, 1).
    """
    order = np.argsort(slots, kind="stable")
    added = growth[:, order].clip(0)  # what a smaller replacement frees counts only once it has been placed
    sums = added.cumsum(axis=1)
    first_in_slot = np.searchsorted(slots[order], slots[order])
    taken = np.empty_like(growth)
    taken[:, order] = sums - (sums - added)[:, first_in_slot]
    # One that does not grow keeps its own place, whatever the others need.
    taken = np.where(growth > 0, taken, growth)
    fits: Mask = ((taken <= free[:, slots]) | (need == 0)).all(axis=0)
    return fits
