"""The controller that makes all voluntary moves, in the pools that have opted in.

::

    agent --heartbeat--> its replica <--poll, with the load scores-- leader: LoadTracker -> plan_round -> Rebalance

Measurements stay in the leader's memory, so a new leader measures for half a window before it moves by load.
The learned policy decides from the same measurements, so it runs here too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import Any, Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from raft.errors import NoQuorum
from scheduler.controllers.leader import RETRY_S, Controller
from scheduler.engine.inputs import NO_LOAD_SCORES, LoadScores
from scheduler.engine.profiles import profile_name
from scheduler.features.learning.policy import STRATEGY_OF, Observer, choose
from scheduler.features.rebalancing.planner import LEADER_WORK_MAX, command_for, load_scores, plan_round, sum_loads
from scheduler.features.rebalancing.rules import RebalancingState, check_pool
from scheduler.model.agent_protocol import Heartbeat
from scheduler.model.commands import RecordDecision
from scheduler.model.features.learning import REASON_CHARS_MAX, Action, Deployment, PolicyDecision
from scheduler.model.features.rebalancing import RebalancePolicy, RoundPlan, Strategy
from scheduler.model.node_metrics import AllocationUsage
from scheduler.replication.proposals import Peers, decode_rpc
from scheduler.state.tables.nodes import PoolRow
from scheduler.usage.load import STALE_MS, STEP_ALLOCATIONS, Loads, LoadTracker, NodeLoad
from skerry.base.errors import SkerryError

REBALANCER_RPC: Final = "rebalancer"
RPC_TIMEOUT_S: Final = 2.0
PLAN_TIMEOUT_S: Final = 6.0
INTERVAL_S: Final = 5.0
"""The time between two passes. A short window or cooldown lowers it, down to a second."""
PAGE_ALLOCATIONS: Final = 1000
"""A response to a poll ends after the node with which it reaches this many allocations."""


class _Poll(Struct, frozen=True, tag=1):
    """Ask a replica for the usage on its nodes in these pools, from the node that follows `after` by name."""

    pools: tuple[str, ...]
    after: str = ""
    scores: dict[str, dict[str, int]] | None = None


class _Polled(Struct, frozen=True):
    usage: dict[str, dict[str, AllocationUsage]]
    """By node and allocation."""
    more: bool


class _Plan(Struct, frozen=True, tag=2):
    """Ask the leader to plan a round."""

    pool: str
    strategy: Strategy | None


_request_decoder = msgspec.msgpack.Decoder(_Poll | _Plan)


class Rebalancer(Controller):
    """Measure and rebalance pools while this replica leads, and serve the leader's polls otherwise.

    Args:
        node: This replica's ID.
        others: Returns the IDs of the other replicas.
        heartbeats: Returns the recent heartbeat of each node that is connected to this replica.
        absent: Returns the nodes without a session.
    """

    def __init__(
        self,
        *,
        node: str,
        others: Callable[[], Sequence[str]],
        peers: Peers,
        heartbeats: Callable[[], Mapping[str, Heartbeat]],
        absent: Callable[[], Sequence[str]],
        **shared: Any,
    ) -> None:
        super().__init__(**shared)
        self._node, self._others, self._peers = node, others, peers
        self._heartbeats, self._absent = heartbeats, absent
        self._leading = False
        self._trackers: dict[str, LoadTracker] = {}
        self._planned_ms: dict[str, int] = {}
        """When each pool was last planned by load."""
        self._scores: dict[str, dict[str, int]] = {}
        self._observer: tuple[int, Observer] | None = None
        """That of the learned policy, with the index of its deployment."""
        self._decided_s = -inf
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
        if self._leading and (len(self._state.store.pools.named) or self._state.store.profiles.learned):
            self._woken.set()

    # --- requests, on any replica -------------------------------------------------------------

    async def plan(self, pool: str, strategy: Strategy | None = None) -> RoundPlan:
        """Have the leader plan a round. To start it, propose `command_for` the result.

        A pool that is not being measured is planned from one sample, and one without strategies as if it had
        `defragment` and `balance`.

        Raises:
            NoQuorum: The leader is not reachable.
        """
        if self._leading:
            return await self._plan_here(pool, strategy)
        leader = self._consensus.leader
        if leader is None or leader == self._node:
            raise NoQuorum("the rebalancer has no leader", hint="retry; see `skerry status`")
        try:
            return msgspec.msgpack.decode(
                await self._request(leader, _Plan(pool, strategy), PLAN_TIMEOUT_S), type=RoundPlan
            )
        except SkerryError as error:
            raise NoQuorum(f"the rebalancer on {leader} did not answer: {error.message}", hint="retry") from None

    async def serve(self, body: bytes) -> bytes:
        """Handle a `REBALANCER_RPC` request. Raises BadRpc, or NoQuorum if it needs the leader."""
        request = decode_rpc(_request_decoder.decode, body)
        if isinstance(request, _Poll):
            return msgspec.msgpack.encode(self._answer(request))
        if not self._leading:
            raise NoQuorum(f"{self._node} is not the leader", hint="retry")
        return msgspec.msgpack.encode(await self._plan_here(request.pool, request.strategy))

    async def _request(self, peer: str, request: _Poll | _Plan, timeout_s: float = RPC_TIMEOUT_S) -> bytes:
        body = msgspec.msgpack.encode(request)
        return await self._peers.request(peer, REBALANCER_RPC, body, timeout_s=timeout_s)

    async def _plan_here(self, pool: str, strategy: Strategy | None) -> RoundPlan:
        policy = self._state.store.pools.row(pool).rebalance
        if not policy.strategies:
            policy = replace(policy, strategies=("defragment", "balance"))
        if (tracker := self._trackers.get(pool)) is not None:
            loads = await self._loads(tracker)
        else:
            await self._sample({pool: (tracker := LoadTracker(policy))}, None)
            loads = await self._loads(tracker, settled=False)
        return self._search(pool, policy, loads, strategy)

    def _search(self, pool: str, policy: RebalancePolicy, loads: Loads, only: Strategy | None) -> RoundPlan:
        now_ms, absent = self._wall_ms(), self._absent()
        return plan_round(self._state, pool, policy, loads, now_ms, absent=absent, only=only, work_max=LEADER_WORK_MAX)

    # --- measurements -------------------------------------------------------------------------

    def _answer(self, poll: _Poll) -> _Polled:
        """Return a page of usage. The state decides what is on a node, so a node cannot report another's load."""
        if poll.scores is not None:
            self._use_scores(poll.scores)
        store, heartbeats = self._state.store, self._heartbeats()
        usage: dict[str, dict[str, AllocationUsage]] = {}
        count = 0
        for node in sorted(node for node in heartbeats if node > poll.after):
            if count >= PAGE_ALLOCATIONS:
                return _Polled(usage, more=True)
            if (slot := store.nodes.slot_of.get(node)) is not None and store.nodes.entries[slot].pool in poll.pools:
                reported = heartbeats[node].usage
                names = (
                    store.allocation_of(row) for row in store.nodes.rows[slot] if not store.attempts.stop_index[row]
                )
                usage[node] = {name: reported[name] for name in names if name in reported}
                count += 1 + len(usage[node])
        return _Polled(usage, more=False)

    def _use_scores(self, scores: LoadScores) -> None:
        """Place by these scores, until they are stale."""
        if self._expiry is not None:
            self._expiry.cancel()
        if scores:
            self._expiry = asyncio.get_running_loop().call_later(STALE_MS / 1000, self._use_scores, NO_LOAD_SCORES)
        if scores != self._state.load_scores:
            self._state.load_scores = scores

    async def _sample(self, trackers: Mapping[str, LoadTracker], scores: dict[str, dict[str, int]] | None) -> None:
        """Add one sample of every reachable node to the trackers, and hand out the load scores."""
        now_ms = self._wall_ms()

        async def poll(replica: str) -> None:
            request = _Poll(tuple(trackers), scores=scores)
            while True:
                try:
                    polled = (
                        self._answer(request)
                        if replica == self._node
                        else msgspec.msgpack.decode(await self._request(replica, request), type=_Polled)
                    )
                except (SkerryError, msgspec.DecodeError):
                    return  # its nodes count as unmeasured
                for node, usage in polled.usage.items():
                    if (entry := self._state.registration(node)) is not None and entry.pool in trackers:
                        trackers[entry.pool].observe(now_ms, node, usage)
                if not polled.more:
                    return
                request = _Poll(request.pools, max(polled.usage))
                await asyncio.sleep(0)

        await asyncio.gather(*map(poll, (self._node, *self._others())))
        for tracker in trackers.values():
            for _ in tracker.end_sample_in_steps(now_ms):
                await asyncio.sleep(0)

    async def _loads(self, tracker: LoadTracker, *, settled: bool = True) -> Loads:
        """Return the recent measurements with their totals by node, and yield to the event loop meanwhile."""
        now_ms, totals, count = self._wall_ms(), dict[str, NodeLoad](), 0
        loads = tracker.loads(now_ms, settled=settled)
        for node in loads.nodes:
            store = self._state.store
            if (slot := store.nodes.slot_of.get(node)) is not None:
                totals[node] = sum_loads(store, slot, tracker.policy, loads, now_ms)
                count += 1 + len(store.nodes.rows[slot])
            if count >= STEP_ALLOCATIONS:
                count = 0
                await asyncio.sleep(0)
        return replace(loads, totals=totals)

    # --- the leader's loop --------------------------------------------------------------------

    async def run(self) -> None:
        """Rebalance until cancelled. Every run starts without measurements."""
        self._leading = True
        loop, due_s = asyncio.get_running_loop(), 0.0
        try:
            while True:
                rows = [row for _, row in self._state.store.pools.named.rows.items()]
                pools = [row for row in rows if row.rebalance.strategies or row.rebalance.needs_load]
                interval_s = min((_interval_s(row.rebalance) for row in pools), default=INTERVAL_S)
                if (learned := self._state.store.profiles.learned) is not None:
                    interval_s = min(interval_s, learned.policy.period_s)
                    if (observed := self._state.store.pools.row(learned.policy.pool)) not in pools:
                        pools.append(observed)
                if loop.time() >= due_s:
                    due_s = loop.time() + interval_s
                    await self._measure(pools)
                    for row in pools:
                        await self._rebalance(row.pool)
                    await self._decide()
                await asyncio.sleep(RETRY_S)
                await self._woken.wait(max(0.0, due_s - loop.time()) if pools or self._trackers else inf)
        finally:
            self._leading, self._trackers, self._planned_ms, self._scores = False, {}, {}, {}
            self._observer = None

    async def _measure(self, pools: Sequence[PoolRow]) -> None:
        before, self._trackers = self._trackers, {}
        learned = self._state.store.profiles.learned
        for row in pools:
            if row.rebalance.needs_load or (learned is not None and learned.policy.pool == row.pool):
                tracker = before.get(row.pool)
                if tracker is None or tracker.policy.forecast != row.rebalance.forecast:
                    tracker = LoadTracker(row.rebalance)
                tracker.policy = row.rebalance
                self._trackers[row.pool] = tracker
        if not self._trackers:
            self._scores = {}
            return
        await self._sample(self._trackers, self._scores)
        self._scores = {}
        for pool, tracker in self._trackers.items():
            for predictor, fit in tracker.fits_due(self._wall_ms()):
                await self._forecast(predictor, fit)
            if tracker.policy.scores_load:
                loads = await self._loads(tracker)
                self._scores[pool] = load_scores(self._state, pool, tracker.policy, loads, self._wall_ms())
                await asyncio.sleep(0)

    async def _rebalance(self, pool: str) -> None:
        """Start a round if one is due. Planning by load reads every allocation, so it happens once per cooldown."""
        store, now_ms = self._state.store, self._wall_ms()
        policy = store.pools.row(pool).rebalance
        if not policy.automatic or check_pool(store, pool, None, now_ms) is not None:
            return
        if pool in self._trackers and abs(now_ms - self._planned_ms.get(pool, 0)) >= 1000 * policy.cooldown_seconds:
            self._planned_ms[pool] = now_ms
            plan = self._search(pool, policy, await self._loads(self._trackers[pool]), None)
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

    # --- the learned policy -------------------------------------------------------------------

    async def _decide(self) -> None:
        """Take a decision if one is due, and record it unless it repeats the last one."""
        deployed, now_s = self._state.store.profiles.learned, asyncio.get_running_loop().time()
        if deployed is None or (tracker := self._trackers.get(deployed.policy.pool)) is None:
            return
        if self._observer is None or self._observer[0] != deployed.index:
            self._observer, self._decided_s = (deployed.index, Observer(deployed.policy.pool)), -inf
        if now_s < self._decided_s + deployed.policy.period_s:
            return
        now_ms, moved = self._wall_ms(), False
        features = self._observer[1].observe(self._state, await self._loads(tracker), now_ms, self._absent())
        if isinstance(features, str):  # it looks again after the next sample
            action, reason, outcome = None, features, "paused"
        else:
            self._decided_s = now_s
            action, reason = choose(deployed.policy.model, features)
            outcome, moved = await self._act(deployed, action)
        decision = PolicyDecision(now_ms, deployed.mode, action, reason[:REASON_CHARS_MAX], outcome[:REASON_CHARS_MAX])
        if moved or not deployed.decisions or not _repeats(decision, deployed.decisions[0]):
            await self._propose(RecordDecision(deployed.index, decision), "a policy's decision was not committed")

    async def _act(self, deployed: Deployment, action: Action | None) -> tuple[str, bool]:
        """Start the round that an action asks for. Return the outcome, and whether the cluster changes."""
        store, pool, is_active = self._state.store, deployed.policy.pool, deployed.mode == "active"
        if action is None:
            return "nothing changes", False
        if action not in STRATEGY_OF:  # `RecordDecision` selects the profile
            if action == profile_name(store.profiles.selected, "", ""):
                return "it is the profile already", False
            return f"{'selected' if is_active else 'would select'} the profile {action}", is_active
        if (found := check_pool(store, pool, STRATEGY_OF[action], self._wall_ms())) is not None:
            return f"not allowed: {found[1]}", False
        plan = await self._plan_here(pool, STRATEGY_OF[action])
        idle = f"; {len(plan.idle_nodes)} idle node(s) can be powered off" if plan.idle_nodes else ""
        moves = tuple(replace(each, reason=f"{each.reason} (learned policy)") for each in plan.moves)
        if (command := command_for(replace(plan, moves=moves), self._wall_ms())) is None:
            return f"nothing to move{idle}", False
        if not is_active:
            return f"would move {len(moves)} allocation(s){idle}", False
        committed = await self._propose(command, "a round of rebalancing was not committed")
        if committed is None or committed.result.code:
            return f"the round failed: {committed.result.message if committed else 'it was not committed'}", False
        return f"moving {len(moves)} allocation(s){idle}", True


def _repeats(new: PolicyDecision, old: PolicyDecision) -> bool:
    return (new.mode, new.action, new.outcome) == (old.mode, old.action, old.outcome)


def _interval_s(policy: RebalancePolicy) -> float:
    return max(1.0, min(INTERVAL_S, policy.window_seconds / 4, policy.cooldown_seconds))
