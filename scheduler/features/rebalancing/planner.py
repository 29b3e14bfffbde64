"""Plan one round of voluntary moves in a pool: defragment, balance or consolidate.

Under steady load every strategy stops, because each move improves a bounded quantity:

- defragment: a round leaves one allocation fewer pending.
- balance: a move narrows the gap between two nodes, which lowers the sum of load² / capacity.
- consolidate: a move goes to a node with at least as many allocations, which raises the sum of their squared counts.
  Relief moves go the other way, but only from overloaded nodes, and no move overloads a node that has other work.

A move counts only on capacity that is free now, never on what an earlier move of the round will free. Apply checks
every move again.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Hashable, Iterator, Sequence
from typing import Final, TypeVar

import numpy as np
from msgspec import Struct
from msgspec.structs import replace
from numpy.typing import NDArray

from scheduler.engine import filters, scores
from scheduler.engine.constraints import has_workload_rules
from scheduler.engine.rules import gpus
from scheduler.engine.rules.selectors import Int64s, Mask
from scheduler.engine.selection import preference_scores
from scheduler.features.rebalancing import rules as rebalancing
from scheduler.features.rebalancing.load import STALE_MS, Load, Loads, NodeLoad
from scheduler.model.commands import Rebalance
from scheduler.model.features.rebalancing import STRATEGIES, PoolLoad, RebalancePolicy, RoundPlan, Strategy
from scheduler.model.migration import Move
from scheduler.state import ClusterState
from scheduler.state.apply.placement.reservation import CLASSES_MAX, NODES_MAX, TURN_MS, WAITED_MS, starving
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.views import request_for

GAP_MIN: Final = 0.05
"""`balance` always accepts this gap between two nodes, so that an idle pool stays still."""
STANDARD_ERRORS: Final = 2.0
"""`balance` also accepts a gap that the noise of the measurements explains."""
MEMORY_MAX: Final = 0.9
"""No move takes a node's measured memory above this share of its physical memory."""
UNMEASURED_MAX: Final = 0.2
"""With a larger share of unmeasured nodes, `balance` and `consolidate` pause."""
TRIES_MAX: Final = 4
"""Targets that are checked against all of apply's rules for one allocation."""
LEADER_WORK_MAX: Final = 50_000
"""The leader's limit for one round, well below an election timeout. A unit is about a microsecond."""
_OWN_SCORES: Final = ("image-locality", "gpu-packing", "measured-load")
"""The score parts that are not preferences of the job."""

T = TypeVar("T")
Floats = NDArray[np.float64]


def plan_round(
    state: ClusterState,
    pool: str,
    policy: RebalancePolicy,
    loads: Loads,
    now_ms: int,
    *,
    absent: Sequence[str] = (),
    only: Strategy | None = None,
    work_max: float = math.inf,
) -> RoundPlan:
    """Return the moves of the first strategy that finds any. This ignores the cooldown, and changes nothing.

    Args:
        state: The applied state.
        pool: The pool. Moves stay inside it.
        policy: The limits and strategies.
        loads: The pool's measurements. `defragment` works without them.
        now_ms: Unix milliseconds.
        absent: Nodes without a session. Nothing moves from or to them.
        only: Try this strategy instead of the policy's.
        work_max: Stop searching after this much work, as in `LEADER_WORK_MAX`. The strategies share it.

    Raises:
        JobError: Planning failed on one job.
    """
    nodes = _Pool(state, pool, policy, loads, now_ms, absent)
    plan = RoundPlan(pool=pool, before=nodes.summary(), after=nodes.summary())
    strategies = [strategy for strategy in STRATEGIES if strategy in ((only,) if only else policy.strategies)]
    if "consolidate" in strategies and not nodes.pause_reason():
        idle = np.flatnonzero(nodes.measured & (nodes.counts == 0)).tolist()
        plan = replace(plan, idle_nodes=tuple(sorted(nodes.view.names[slot] for slot in idle)))
    for done, strategy in enumerate(strategies):
        nodes.work_max = nodes.work + (work_max - nodes.work) / (len(strategies) - done)
        if strategy == "defragment":
            note = _defragment(nodes)
        else:
            note = nodes.pause_reason() or (_balance(nodes) if strategy == "balance" else _consolidate(nodes))
        if nodes.steps:
            moves = tuple(nodes.move_of(step) for step in nodes.steps)
            targets = {move.target: None for move in moves}
            return replace(
                plan,
                strategy=strategy,
                moves=moves,
                beneficiary=nodes.beneficiary,
                after=nodes.summary(),
                idle_nodes=tuple(node for node in plan.idle_nodes if node not in targets),
            )
        if nodes.work >= nodes.work_max:
            note = "found no move before the search reached its limit; a later round examines other nodes"
        plan = replace(plan, notes=(*plan.notes, f"{strategy}: {note}"))
    return plan


def command_for(plan: RoundPlan, now_ms: int) -> Rebalance | None:
    """Return the command that starts a plan, or None if it has no moves."""
    return Rebalance(plan.pool, plan.strategy, plan.moves, plan.beneficiary, now_ms) if plan.strategy else None


def load_scores(state: ClusterState, pool: str, policy: RebalancePolicy, loads: Loads, now_ms: int) -> dict[str, int]:
    """Return the measured-load score of each node of a pool, from 0 to 100. Empty while too few are measured.

    Less load is better. With `consolidate`, a node in use that is below the target is better than an idle node, and
    that is better than a node above the target (as in Trimaran's TargetLoadPacking). Unmeasured nodes are left out.
    """
    nodes = _Pool(state, pool, policy, loads, now_ms, ())
    if nodes.pause_reason():
        return {}
    shares = nodes.shares()
    values = 100 * np.clip(1 - shares, 0, 1)
    if "consolidate" in policy.strategies:
        values = np.where(100 * shares >= policy.target_percent, 0, np.where(nodes.counts > 0, 100, 10))
    slots = np.flatnonzero(nodes.usable & nodes.measured).tolist()
    return {nodes.view.names[slot]: round(float(values[slot])) for slot in slots}


def describe_load_score(policy: RebalancePolicy, score: int | None) -> str:
    """Return the measurement behind a node's entry in `load_scores`, such as "30% CPU". None means unmeasured."""
    if score is None:
        return "no data"
    if "consolidate" not in policy.strategies:
        return f"{100 - score}% CPU"
    return {0: "above the target load", 100: "in use, below the target load"}.get(score, "idle")


def node_loads(
    state: ClusterState, pool: str, loads: Loads, now_ms: int, absent: Sequence[str]
) -> tuple[Floats, Mask] | str:
    """Return each measured node's load as a share of its CPU and whether it is in use, or the reason for a pause."""
    nodes = _Pool(state, pool, state.store.pools.row(pool).rebalance, loads, now_ms, absent)
    return nodes.pause_reason() or (nodes.shares()[nodes.measured], nodes.counts[nodes.measured] > 0)


class _Running(Struct, frozen=True, gc=False):
    """A live attempt. One that is not `measured` is assumed to use what it requests."""

    job: JobRecord
    row: int
    slot: int
    load: Load
    measured: bool


def _running_on(store: StateStore, slot: int, loads: Loads) -> list[_Running]:
    found = []
    for row in store.nodes.rows[slot]:
        job = store.job_of(row)
        load = loads.allocations.get(job.allocation(store.attempts.ordinal[row]))
        assumed = load or Load(job.need.cpu_millicores, job.need.memory_bytes)
        found.append(_Running(job, row, slot, assumed, load is not None))
    return found


def sum_loads(store: StateStore, slot: int, policy: RebalancePolicy, loads: Loads, now_ms: int) -> NodeLoad:
    """Return a node's entry for `Loads.totals`."""
    running, started_ms = _running_on(store, slot, loads), store.attempts.started_ms
    since_ms = now_ms - 1000 * policy.window_seconds - STALE_MS
    return NodeLoad(
        not any(0 < started_ms[attempt.row] < since_ms for attempt in running if not attempt.measured),
        sum(attempt.load.cpu_millicores for attempt in running),
        sum(attempt.load.variance for attempt in running),
        sum(attempt.load.memory_bytes for attempt in running),
        sum(not attempt.job.is_system for attempt in running),
    )


class _Step(Struct, frozen=True, gc=False):
    running: _Running
    target: int
    reason: str


class _Pool:
    """The nodes of a pool as they will be after the moves planned so far. Arrays are indexed by slot.

    Attributes:
        usable: The pool's nodes that are ready and connected.
        measured: The usable nodes whose load is known.
        counts: Allocations by node, without those of system jobs.
        left: Free amounts by resource and node, less what the planned moves bring.
        work: What the search has cost so far. It begins nothing new beyond `work_max`.
    """

    def __init__(
        self, state: ClusterState, pool: str, policy: RebalancePolicy, loads: Loads, now_ms: int, absent: Sequence[str]
    ) -> None:
        self.store, self.view = store, view = state.store, state.cluster_view(absent, now_ms=now_ms)
        self.name, self.policy, self.now_ms = pool, policy, now_ms
        self.steps: list[_Step] = []
        self.beneficiary = ""
        self.work, self.work_max = 0, math.inf
        self.usable = np.zeros(len(view), dtype=bool)
        self.usable[list(store.nodes.slots_in_pool(pool))] = True
        self.usable &= view.ready & view.present
        self.measured = np.zeros(len(view), dtype=bool)
        self.size = np.maximum(view.largest[0], 1).astype(np.float64)
        self.cpu, self.variance, self.memory = np.zeros((3, len(view)))
        self.counts = np.zeros(len(view), dtype=np.int64)
        self.left: Int64s = np.array(view.capacity) - np.array(view.used)
        self.devices = None if view.gpus is None else view.gpus.copy()
        self._loads = loads
        self._running: dict[int, list[_Running]] = {}
        self._classes: dict[Hashable, tuple[Mask, Int64s]] = {}
        self._sources: dict[int, bool] = {}
        slots = [slot for slot in np.flatnonzero(self.usable).tolist() if view.names[slot] in loads.nodes]
        totals = [loads.totals.get(view.names[slot]) or sum_loads(store, slot, policy, loads, now_ms) for slot in slots]
        columns = (self.measured, self.cpu, self.variance, self.memory, self.counts)
        for column, values in zip(columns, zip(*totals, strict=True), strict=False):
            column[slots] = values

    def running(self, slot: int) -> list[_Running]:
        """Return the attempts that are on a node now."""
        if slot not in self._running:
            self._running[slot] = _running_on(self.store, slot, self._loads)
            self.work += 4 * len(self._running[slot])
        return self._running[slot]

    def shares(self) -> Floats:
        """Return each node's load as a share of its physical CPU."""
        return self.cpu / self.size

    def summary(self) -> PoolLoad | None:
        """Summarize the load of the measured nodes."""
        if not len(percent := 100 * self.shares()[self.measured]):
            return None
        in_use = int(np.count_nonzero(self.counts[self.measured]))
        mean, deviation, highest = (round(float(value), 1) for value in (percent.mean(), percent.std(), percent.max()))
        return PoolLoad(mean, deviation, highest, in_use)

    def pause_reason(self) -> str:
        """Say why the measurements are too incomplete to act on, or return ""."""
        missing, total = np.flatnonzero(self.usable & ~self.measured), np.count_nonzero(self.usable)
        if not total:
            return "the pool has no ready node"
        if len(missing) <= UNMEASURED_MAX * total:
            return ""
        example = self.view.names[missing[0]]
        return f"paused: {len(missing)} of {total} nodes have no recent measurements, such as {example}"

    @property
    def is_full(self) -> bool:
        """Whether the round can take no further move."""
        return len(self.steps) >= self.policy.max_moves or any(
            self._moves_alone(step.running.job) for step in self.steps
        )

    def _moves_alone(self, job: JobRecord) -> bool:
        """Pod affinity and spread are checked against the applied state, which lacks the round's other moves."""
        return has_workload_rules(job.spec.rules)

    def movable(self, slot: int, *, by_load: bool) -> list[_Running]:
        """Return a node's attempts that may move. Moves `by_load` need a measured attempt of the minimum age."""
        attempts, planned = self.store.attempts, {step.running.row: None for step in self.steps}
        before_ms = self.now_ms - 1000 * self.policy.min_age_seconds
        found = []
        for attempt in self.running(slot):
            if attempt.row in planned or (
                by_load and not (attempt.measured and attempts.placed_ms[attempt.row] <= before_ms)
            ):
                continue
            if attempt.row not in self._sources:
                self.work += 40 + attempt.job.replicas // 4
                with self.store.jobs.guard(attempt.job, "rebalancing"):
                    self._sources[attempt.row] = rebalancing.check_source(self.store, attempt.row, self.now_ms) is None
            if self._sources[attempt.row]:
                found.append(attempt)
        return found

    def why_stuck(self, slot: int) -> str:
        """Say why no move by load relieves a node, judging by its heaviest attempt if none may move."""
        start = f"{self.view.names[slot]} is at {self.shares()[slot]:.0%} CPU, but"
        if self.movable(slot, by_load=True) or not self.running(slot):
            return f"{start} no other node is a better place for one of its allocations"
        heaviest = max(self.running(slot), key=lambda attempt: attempt.load.cpu_millicores)
        if (found := rebalancing.check_source(self.store, heaviest.row, self.now_ms)) is not None:
            return f"{start} nothing on it may move: {found[1]}"
        why = f"is younger than {self.policy.min_age_seconds} s" if heaviest.measured else "is still being measured"
        return f"{start} nothing on it may move: {self.store.allocation_of(heaviest.row)} {why}"

    def can_join(self, running: _Running) -> bool:
        """Return whether the round has room for this move."""
        return not self.is_full and not (self.steps and self._moves_alone(running.job))

    def allowed(self, job: JobRecord) -> tuple[Mask, Int64s]:
        """Return the nodes that the job's labels and taints allow, and how much it prefers each node."""
        spec = job.spec
        key = (
            job.feasibility_key,
            spec.profile,
            job.namespace,
            spec.rules.labels,
            spec.rules.node_preferences,
            spec.rules.placement,
        )
        name = job.id if has_workload_rules(spec.rules) else key
        if name not in self._classes:
            view, request = self.view, request_for(job, self.view.resources)
            mask = self.usable & filters.large_enough(view, request.need) & filters.port_free(view, request.ports)
            for passes in filters.static_masks(view, request):
                mask &= passes
            parts = [part for kind, part in preference_scores(view, request, mask).items() if kind not in _OWN_SCORES]
            self._classes[name] = mask, sum(parts, scores.untainted(view, request))
        return self._classes[name]

    def targets(self, running: _Running, *, by_load: bool) -> Mask:
        """Return the other nodes with room for an attempt. Moves `by_load` go to no node that its job prefers less."""
        job, view = running.job, self.view
        has_rules = self.store.jobs.depends_on_workloads(job)
        self.work += (100 + len(view) // 10) * (4 if has_rules else 1)
        with self.store.jobs.guard(job, "rebalancing"):
            allowed, preference = self.allowed(job)
            found = allowed & (
                ~self.measured | (self.memory + running.load.memory_bytes <= MEMORY_MAX * view.largest[1])
            )
            found &= self.has_room(job)
            if job.spec.gpu_thousandths:
                found &= self.devices is not None and gpus.fit_mask(self.devices, job.spec.gpu_thousandths)
            if view.numa and (job.spec.gpu_thousandths or job.bound_bytes):
                self.work += len(view.numa)
                found &= filters.numa_aligned(replace(view, gpus=self.devices), request_for(job, view.resources))
            if job.exclusive_cpus and view.cpus:
                found &= filters.cpus_free(view, job.exclusive_cpus)
                if running.slot in view.cpus:  # elsewhere it would lose its exclusive CPUs
                    found &= np.isin(np.arange(len(view)), list(view.cpus))
            if has_rules:
                with self.store.jobs.workloads.without(self.store.group_of(running.row), running.slot):
                    found &= filters.verdicts(view, request_for(job, view.resources), view.used) == filters.FITS
        if by_load:
            found &= self.measured & (preference >= preference[running.slot])
        found[running.slot] = False
        found[[step.target for step in self.steps if any(port in job.ports for port in step.running.job.ports)]] = False
        return found

    def has_room(self, job: JobRecord) -> Mask:
        """Return the usable nodes on which the job's amounts are free, apart from GPUs."""
        found = self.usable
        for left, need in zip(self.left, self.store.nodes.vector(job.need), strict=True):
            if need:
                found = found & (left >= need)
        return found

    def room(self) -> Floats:
        """Return how empty each node is by requests. The lowest value is the best fit."""
        free: Floats = (self.left[:2] / np.maximum(np.array(self.view.capacity[:2]), 1)).sum(axis=0)
        return free if self.devices is None else free + gpus.sum_devices(np.maximum(self.devices, 0)) / gpus.WHOLE

    def choose(self, running: _Running, targets: Mask, cost: Floats) -> int | None:
        """Return the target with the lowest cost that apply would accept."""
        slots = np.flatnonzero(targets)
        with self.store.jobs.guard(running.job, "rebalancing"):
            for slot in slots[np.argsort(cost[slots], kind="stable")[:TRIES_MAX]].tolist():
                self.work += 100
                if rebalancing.check_target(self.store, running.row, slot) is None:
                    return int(slot)
        return None

    def add(self, running: _Running, target: int, reason: str) -> None:
        """Plan a move."""
        self.steps.append(_Step(running, target, reason))
        self._book(self.steps[-1], 1)

    def keep(self, count: int) -> None:
        """Withdraw all moves after the first `count`."""
        while len(self.steps) > count:
            self._book(self.steps.pop(), -1)

    def _book(self, step: _Step, sign: int) -> None:
        job, load, target = step.running.job, step.running.load, step.target
        for slot, change in ((step.running.slot, -sign), (target, sign)):
            self.cpu[slot] += change * load.cpu_millicores
            self.variance[slot] += change * load.variance
            self.counts[slot] += change
        self.memory[target] += sign * load.memory_bytes
        self.left[:, target] -= sign * np.array(self.store.nodes.vector(job.need))
        if job.spec.gpu_thousandths and self.devices is not None and self.view.gpus is not None:
            free = self.view.hardware(target)
            for planned in self.steps:
                if planned.target == target and planned.running.job.spec.gpu_thousandths:
                    free = free.after(request_for(planned.running.job, self.view.resources).hardware)
            self.devices[target] = free.devices

    def move_of(self, step: _Step) -> Move:
        """Describe a planned move."""
        row, names = step.running.row, self.view.names
        source, target = names[step.running.slot], names[step.target]
        return Move(self.store.allocation_of(row), self.store.attempts.epoch[row], source, target, step.reason)

    @property
    def turn(self) -> int:
        """A number that changes over time. It is scrambled, so that no interval between rounds skips a page."""
        return self.now_ms // TURN_MS * 0x9E3779B1 >> 16

    def within_limit(self, items: list[T], share: float = 1) -> Iterator[T]:
        """Yield items for a share of the remaining work: in order for half of that, then from a rotating position."""
        allowed = share * (self.work_max - self.work)
        begun, rest = self.work, deque(items)
        while rest and self.work - begun < allowed / 2:
            yield rest.popleft()
        rest.rotate(self.turn)
        while rest and self.work - begun < allowed:
            yield rest.popleft()

    def page(self, items: list[T], size: int) -> list[T]:
        """Return at most `size` items: the first half of that always, and the others in rotation over time."""
        if len(items) <= size:
            return items
        half = size // 2
        first = half + self.turn % math.ceil((len(items) - half) / (size - half)) * (size - half)
        return items[:half] + items[first : first + size - half]

    def by_descending_load(self, mask: Mask) -> list[int]:
        """Return a page of these nodes, the most loaded first."""
        slots = np.flatnonzero(mask)
        return self.page(slots[np.argsort(-self.shares()[slots], kind="stable")].tolist(), 2 * NODES_MAX)


# --- balance ----------------------------------------------------------------------------------


def _balance(nodes: _Pool) -> str:
    """Move work from the most loaded nodes while a gap exceeds the threshold. Return a note for the case of no move."""
    mean = nodes.cpu[nodes.measured].sum() / nodes.size[nodes.measured].sum()
    accepted = max(GAP_MIN, mean * nodes.policy.tolerance_percent / 100)
    hot = nodes.by_descending_load(nodes.measured)
    note, half = "", (nodes.work + nodes.work_max) / 2
    while hot and not nodes.is_full and nodes.work < nodes.work_max:
        shares = nodes.shares()
        source = max(hot, key=shares.item) if nodes.work < half else hot[nodes.turn % len(hot)]
        nodes.work += 50 + len(shares) // 20
        errors = np.maximum(nodes.variance, 0) / nodes.size**2
        thresholds = np.maximum(accepted, STANDARD_ERRORS * np.sqrt(errors + errors[source]))
        gaps = np.where(nodes.measured, shares[source] - shares, 0)
        note = note or _balance_note(nodes, source, gaps, thresholds)
        if not (gaps > thresholds).any() or not _narrow_gap(nodes, source, gaps, thresholds):
            hot.remove(source)
    return note


def _balance_note(nodes: _Pool, source: int, gaps: Floats, thresholds: Floats) -> str:
    widest = int(gaps.argmax())
    if (gaps > thresholds).any():
        return nodes.why_stuck(source)
    return f"the widest gap between nodes is {gaps[widest]:.0%} CPU, within the threshold of {thresholds[widest]:.0%}"


def _narrow_gap(nodes: _Pool, source: int, gaps: Floats, thresholds: Floats) -> bool:
    """Plan the move from one node that lowers the sum of load² / capacity most. Return whether there is one."""
    options = []
    heaviest = sorted(nodes.movable(source, by_load=True), key=lambda attempt: -attempt.load.cpu_millicores)
    for attempt in filter(nodes.can_join, nodes.page(heaviest, NODES_MAX)):
        nodes.work += 30 + len(gaps) // 50
        after = gaps - attempt.load.cpu_millicores * (1 / nodes.size[source] + 1 / nodes.size)
        worthwhile = (gaps > thresholds) & (gaps - np.abs(after) >= thresholds / 4)
        if worthwhile.any() and (targets := worthwhile & nodes.targets(attempt, by_load=True)).any():
            options.append((attempt, targets, -attempt.load.cpu_millicores * (gaps + after)))
    for attempt, targets, cost in sorted(options, key=lambda option: option[2][option[1]].min()):
        if (target := nodes.choose(attempt, targets, cost)) is not None:
            shares, names = nodes.shares(), nodes.view.names
            reason = f"{names[source]} was at {shares[source]:.0%} CPU and {names[target]} at {shares[target]:.0%}"
            nodes.add(attempt, target, f"to balance load: {reason}")
            return True
    return False


# --- consolidate ------------------------------------------------------------------------------


def _consolidate(nodes: _Pool) -> str:
    """Relieve overloaded nodes, then empty the least used ones. Return a note for the case of no move."""
    policy = nodes.policy
    overloaded = nodes.by_descending_load(nodes.measured & (100 * nodes.shares() > policy.overload_percent))
    for source in nodes.within_limit(overloaded, 1 / 2):
        _relieve(nodes, source)
    light = np.flatnonzero(nodes.measured & (nodes.counts > 0) & (100 * nodes.shares() < policy.target_percent))
    order = np.lexsort((nodes.cpu[light], nodes.size[light], nodes.counts[light]))
    for source in nodes.within_limit(nodes.page(light[order].tolist(), 4 * NODES_MAX)):
        if not nodes.is_full and not any(source in (step.target, step.running.slot) for step in nodes.steps):
            _empty(nodes, source)
    if overloaded:
        advice = "" if (nodes.measured & (nodes.counts == 0)).any() else "; no idle node is powered on"
        return nodes.why_stuck(overloaded[0]) + advice
    return f"no further node can be emptied within the target of {policy.target_percent}% CPU"


def _below_target(nodes: _Pool, running: _Running) -> Mask:
    return 100 * (nodes.cpu + running.load.cpu_millicores) <= nodes.policy.target_percent * nodes.size


def _relieve(nodes: _Pool, source: int) -> None:
    """Bring a node down to the target. An idle node is used only if no node in use has room."""
    before = nodes.shares()[source]
    reason = f"to relieve {nodes.view.names[source]}, which was at {before:.0%} CPU"
    for attempt in sorted(nodes.movable(source, by_load=True), key=lambda attempt: -attempt.load.cpu_millicores)[
        :NODES_MAX
    ]:
        share, cpu = nodes.shares()[source], attempt.load.cpu_millicores
        if 100 * share <= nodes.policy.target_percent or cpu < GAP_MIN / 4 * nodes.size[source]:
            return
        if nodes.can_join(attempt):
            is_idle = nodes.counts == 0
            helps = _below_target(nodes, attempt) | (is_idle & ((nodes.cpu + cpu) / nodes.size < share - GAP_MIN))
            cost = np.where(is_idle, 2 + cpu / nodes.size, nodes.shares())
            if (target := nodes.choose(attempt, helps & nodes.targets(attempt, by_load=True), cost)) is not None:
                nodes.add(attempt, target, reason)


def _empty(nodes: _Pool, source: int) -> None:
    """If all of a node's allocations fit on fuller nodes, plan as many of these moves as the round can take."""
    fuller = nodes.counts >= nodes.counts[source]
    fuller[source] = False
    nodes.work += 30 + len(fuller) // 50
    jobs = (attempt.job for attempt in nodes.running(source) if not attempt.job.is_system)
    if not all((fuller & nodes.has_room(job)).any() for job in jobs):  # the usual case in a packed pool, and cheap
        return
    movable, first = nodes.movable(source, by_load=True), len(nodes.steps)
    if len(movable) < nodes.counts[source]:
        return
    reason = f"to empty {nodes.view.names[source]}, which was at {nodes.shares()[source]:.0%} CPU"
    for attempt in sorted(
        movable, key=lambda attempt: (-attempt.job.need.memory_bytes, -attempt.job.need.cpu_millicores)
    ):
        targets = fuller & _below_target(nodes, attempt) & nodes.targets(attempt, by_load=True)
        if (target := nodes.choose(attempt, targets, nodes.room())) is None:
            nodes.keep(first)
            return
        nodes.add(attempt, target, reason)
    steps = nodes.steps[first:]
    nodes.keep(first)
    for step in steps:
        if nodes.can_join(step.running):
            nodes.add(step.running, step.target, reason)


# --- defragment -------------------------------------------------------------------------------


def _defragment(nodes: _Pool) -> str:
    """Free one node for a request that has waited and fits nowhere. Return a note for the case of no move."""
    store = nodes.store
    classes: dict[Hashable, tuple[JobRecord, int]] = {}
    for job, ordinals in starving(store, nodes.now_ms, lambda job: rebalancing.may_benefit(job, nodes.name)):
        classes.setdefault((job.feasibility_key, job.spec.priority), (job, ordinals[0]))
    note = f"no request has been blocked for {WAITED_MS // 1000} s"
    blocked = nodes.page(list(classes.values()), CLASSES_MAX)
    for done, (job, ordinal) in enumerate(blocked):
        with store.jobs.guard(job, "rebalancing"):
            nearest = nodes.page(_nearest_nodes(nodes, job), NODES_MAX)
            for source in nodes.within_limit(nearest, 1 / (len(blocked) - done)):
                note = f"no {nodes.policy.max_moves} permitted moves or fewer make room for {job.allocation(ordinal)}"
                if _make_room(nodes, source, job, ordinal):
                    nodes.beneficiary = job.allocation(ordinal)
                    return ""
                nodes.keep(0)
    return note


def _nearest_nodes(nodes: _Pool, job: JobRecord) -> list[int]:
    """Return the nodes where the job would fit if they were empty, by shortfall. Empty if it fits somewhere now."""
    view, request = nodes.view, request_for(job, nodes.view.resources)
    if request.needs_unknown_resource(view) or (filters.verdicts(view, request, view.used) == filters.FITS).any():
        return []
    eligible, shortfall = nodes.allowed(job)[0].copy(), np.zeros(len(view))
    for total, left, need in zip(view.capacity, nodes.left, request.need, strict=True):
        if need:
            eligible &= total >= need
            shortfall += np.maximum(need - left, 0) / need
    if wanted := job.spec.gpu_thousandths:
        if view.gpus is None:
            return []
        eligible &= np.isin(np.arange(len(view)), nodes.store.nodes.gpus.slots(gpus.split_request(wanted)[0]))
        shortfall += gpus.missing(view.gpus, wanted) / wanted
    slots = np.flatnonzero(eligible)
    found: list[int] = slots[np.argsort(shortfall[slots], kind="stable")].tolist()
    return found


def _make_room(nodes: _Pool, source: int, job: JobRecord, ordinal: int) -> bool:
    """Plan moves from a node until the job fits there. Each is the one that lowers the shortfall most."""
    reason = f"to make room for {job.allocation(ordinal)}"
    candidates = [
        attempt for attempt in nodes.movable(source, by_load=False) if attempt.job.spec.priority <= job.spec.priority
    ]
    candidates = nodes.page([attempt for attempt in candidates if attempt.job is not job.stored], NODES_MAX)
    while _shortfall(nodes, source, job, ordinal) > 0:
        if nodes.is_full:
            return False
        for attempt in _helpful(nodes, source, job, ordinal, candidates):
            candidates.remove(attempt)
            if (target := nodes.choose(attempt, nodes.targets(attempt, by_load=False), nodes.room())) is not None:
                nodes.add(attempt, target, reason)
                break
        else:
            return False
    rows = [step.running.row for step in nodes.steps]
    return bool(rows) and rebalancing.check_beneficiary(nodes.store, job, ordinal, source, rows) is None


def _helpful(nodes: _Pool, source: int, job: JobRecord, ordinal: int, candidates: list[_Running]) -> Iterator[_Running]:
    """Yield the attempts whose move lowers the shortfall. Among equals: lower priority, replicated, smaller."""
    now = _shortfall(nodes, source, job, ordinal)
    movable = filter(nodes.can_join, candidates)
    ranked = [(_shortfall(nodes, source, job, ordinal, attempt), attempt) for attempt in movable]

    def disruption(other: JobRecord) -> tuple[int, ...]:
        spec = other.spec
        return spec.priority, other.desired == 1, spec.gpu_thousandths, spec.cpu_millicores, spec.memory_bytes

    ranked.sort(key=lambda pair: (pair[0], disruption(pair[1].job)))
    return (attempt for after, attempt in ranked if after < now)


def _shortfall(nodes: _Pool, source: int, job: JobRecord, ordinal: int, *also: _Running) -> float:
    """Return the sum of the shares of the job's requests that a node lacks once the planned moves and `also` left."""
    store, gone = nodes.store, [*(step.running for step in nodes.steps), *also]
    nodes.work += 10 + 5 * len(gone)
    amounts = (
        nodes.left[:, source].tolist(),
        *(store.nodes.vector(store.attempts.need(attempt.row)) for attempt in gone),
    )
    free = map(sum, zip(*amounts, strict=True))
    claim = store.precedence.claim_beyond_own(job, ordinal, source)
    total = sum(max(0, need - left) / need for need, left in zip(claim.amounts, free, strict=True) if need)
    if wanted := claim.gpu_thousandths:
        devices = np.array(store.nodes.gpus.free_of(source))
        for attempt in gone:
            if (held := store.attempts.gpus.get(attempt.row)) is not None:
                devices[list(held.devices)] += held.thousandths
        count, share = gpus.split_request(wanted)
        total += int(np.maximum(share - np.sort(devices)[-count:], 0).sum()) / wanted
    return float(total)
