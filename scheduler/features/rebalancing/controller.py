"""The controller that makes all voluntary moves, in the pools that have opted in.

::

    leader: LoadMeter -> plan_round -> Rebalance -> Raft log
                      -> load_scores -> every replica's planner

Measurements stay in the leader's memory, so a new leader measures for half a window before it moves by load.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from math import inf
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from cluster.errors import NoQuorum
from scheduler.controllers.leader import RETRY_S, Controller
from scheduler.engine.inputs import NO_LOAD_SCORES, LoadScores
from scheduler.features.feature import ReplicaParts
from scheduler.features.rebalancing.hooks import RebalancingState
from scheduler.features.rebalancing.load import STALE_MS, STEP_ALLOCATIONS, Loads, LoadTracker, NodeLoad
from scheduler.features.rebalancing.meter import LoadMeter
from scheduler.features.rebalancing.planner import LEADER_WORK_MAX, command_for, load_scores, plan_round, sum_loads
from scheduler.features.rebalancing.rules import check_pool
from scheduler.model.features.rebalancing import RebalancePolicy, RoundPlan, Strategy
from scheduler.state import ClusterState

PLAN_TIMEOUT_S: Final = 6.0
INTERVAL_S: Final = 5.0
"""The time between two passes. A short window or cooldown lowers it, down to a second."""


class _Plan(Struct, frozen=True):
    """Ask the leader to plan a round."""

    pool: str
    strategy: Strategy | None


class Rebalancer(Controller):
    """Measure and rebalance pools while this replica leads, and accept the leader's load scores otherwise."""

    def __init__(self, replica: ReplicaParts) -> None:
        super().__init__(consensus=replica.consensus, state=replica.state, wall_ms=replica.wall_ms, log=replica.log)
        self._node, self._absent = replica.replicas.node, replica.absent
        self.meter = LoadMeter(replica.usage, replica.state, replica.wall_ms, replica.log)
        add_rpc = replica.replicas.add_rpc
        self._plan_rpc = add_rpc("plan-round", _Plan, RoundPlan, self._serve_plan, timeout_s=PLAN_TIMEOUT_S)
        self._scores_rpc = add_rpc("load-scores", LoadScores, None, self._serve_scores, is_frequent=True)
        self._leading = False
        self._planned_ms: dict[str, int] = {}
        """When each pool was last planned by load."""
        self._scores: dict[str, dict[str, int]] = {}
        self._expiry: asyncio.TimerHandle | None = None
        self.moves = 0
        """The number of moves that started while this replica was the leader."""
        self._started_before = 0

    def applied(self, index: int) -> None:
        """Wake the loop, which looks for new policies, and count the moves that started."""
        started = self._state.store.feature(RebalancingState).rounds.started
        if self._leading:
            self.moves += max(0, started - self._started_before)
        self._started_before = started
        if self._leading and len(self._state.store.pools.named):
            self._woken.set()

    # --- requests, on any replica -------------------------------------------------------------

    async def plan(self, pool: str, strategy: Strategy | None = None) -> RoundPlan:
        """Have the leader plan a round. To start it, propose `command_for` the result.

        A pool that is not being measured is planned from one sample, and one without strategies as if it had
        `defragment` and `balance`.

        Raises:
            NoQuorum: The leader is not reachable.
        """
        return await self._plan_rpc.ask_leader(_Plan(pool, strategy))

    async def _serve_plan(self, request: _Plan) -> RoundPlan:
        if not self._leading:
            raise NoQuorum(f"{self._node} is not the leader", hint="retry")
        pool = request.pool
        policy = self._state.store.pools.row(pool).rebalance
        if not policy.strategies:
            policy = replace(policy, strategies=("defragment", "balance"))
        if (tracker := self.meter.tracker(pool)) is not None:
            loads = await summed_loads(self._state, tracker, self._wall_ms())
        else:
            tracker = await self.meter.sample_once(pool, policy)
            loads = await summed_loads(self._state, tracker, self._wall_ms(), settled=False)
        return self._search(pool, policy, loads, request.strategy)

    def _search(self, pool: str, policy: RebalancePolicy, loads: Loads, only: Strategy | None) -> RoundPlan:
        now_ms, absent = self._wall_ms(), self._absent()
        return plan_round(self._state, pool, policy, loads, now_ms, absent=absent, only=only, work_max=LEADER_WORK_MAX)

    # --- measurements -------------------------------------------------------------------------

    async def _serve_scores(self, scores: LoadScores) -> None:
        self._use_scores(scores)

    def _use_scores(self, scores: LoadScores) -> None:
        """Place by these scores, until they are stale."""
        if self._expiry is not None:
            self._expiry.cancel()
        if scores:
            self._expiry = asyncio.get_running_loop().call_later(STALE_MS / 1000, self._use_scores, NO_LOAD_SCORES)
        if scores != self._state.load_scores:
            self._state.load_scores = scores

    async def _measure(self, pools: Sequence[str], interval_s: float) -> None:
        """Sample the pools, and compute their load scores."""
        measuring = self.meter.measure(self, pools, interval_s)
        # The previous scores go out during the sample, so that an unreachable replica delays a pass only once.
        await (asyncio.gather(measuring, self._scores_rpc.ask_all(self._scores)) if pools else measuring)
        self._scores = {}
        for pool in pools:
            tracker = self.meter.tracker(pool)
            if tracker is not None and tracker.policy.scores_load:
                loads = await summed_loads(self._state, tracker, self._wall_ms())
                self._scores[pool] = load_scores(self._state, pool, tracker.policy, loads, self._wall_ms())
                await asyncio.sleep(0)

    # --- the leader's loop --------------------------------------------------------------------

    async def run(self) -> None:
        """Rebalance until cancelled. Every run starts without measurements."""
        self._leading = True
        loop, due_s = asyncio.get_running_loop(), 0.0
        measured: list[str] = []
        try:
            while True:
                rows = [row for _, row in self._state.store.pools.named.rows.items()]
                pools = [row for row in rows if row.rebalance.strategies or row.rebalance.needs_load]
                interval_s = min((sample_interval_s(row.rebalance) for row in pools), default=INTERVAL_S)
                if loop.time() >= due_s:
                    due_s = loop.time() + interval_s
                    measured = [row.pool for row in pools if row.rebalance.needs_load]
                    await self._measure(measured, interval_s)
                    for row in pools:
                        await self._rebalance(row.pool)
                await asyncio.sleep(RETRY_S)
                await self._woken.wait(max(0.0, due_s - loop.time()) if pools or measured else inf)
        finally:
            self._leading, self._planned_ms, self._scores = False, {}, {}
            self.meter.watch(self, ())

    async def _rebalance(self, pool: str) -> None:
        """Start a round if one is due. Planning by load reads every allocation, so it happens once per cooldown."""
        store, now_ms = self._state.store, self._wall_ms()
        policy = store.pools.row(pool).rebalance
        if not policy.automatic or check_pool(store, pool, None, now_ms) is not None:
            return
        tracker = self.meter.tracker(pool)
        if tracker is not None and abs(now_ms - self._planned_ms.get(pool, 0)) >= 1000 * policy.cooldown_seconds:
            self._planned_ms[pool] = now_ms
            plan = self._search(pool, policy, await summed_loads(self._state, tracker, now_ms), None)
        elif "defragment" in policy.strategies and store.jobs.pending:
            plan = self._search(pool, policy, Loads(), "defragment")
        else:
            return
        if (command := command_for(plan, now_ms)) is None:
            await asyncio.sleep(0)
        elif (committed := await self._propose(command, "a round of rebalancing was not committed")) is not None:
            if committed.result.code:
                self._log.info("a round of rebalancing was rejected", pool=pool, why=committed.result.message)
            else:
                self._log.info("rebalancing", pool=pool, strategy=plan.strategy, moves=len(plan.moves))


async def summed_loads(state: ClusterState, tracker: LoadTracker, now_ms: int, *, settled: bool = True) -> Loads:
    """Return `tracker.loads` with the totals by node, and yield to the event loop meanwhile."""
    loads = tracker.loads(now_ms, settled=settled)
    totals: dict[str, NodeLoad] = {}
    count = 0
    for node in loads.nodes:
        store = state.store
        if (slot := store.nodes.slot_of.get(node)) is not None:
            totals[node] = sum_loads(store, slot, tracker.policy, loads, now_ms)
            count += 1 + len(store.nodes.rows[slot])
        if count >= STEP_ALLOCATIONS:
            count = 0
            await asyncio.sleep(0)
    return replace(loads, totals=totals)


def sample_interval_s(policy: RebalancePolicy) -> float:
    """Return the longest time between two samples of a pool."""
    return max(1.0, min(INTERVAL_S, policy.window_seconds / 4, policy.cooldown_seconds))
