"""The controller that runs the learned policy on the leader.

::

    LoadMeter -> Observer -> choose -> RecordDecision, which selects a profile in apply
                                    -> plan_round -> Rebalance, whose moves are queued
"""

from __future__ import annotations

import asyncio
from math import inf

from msgspec.structs import replace

from scheduler.controllers.leader import RETRY_S, Controller
from scheduler.features.feature import ReplicaParts
from scheduler.features.learning.policy import STRATEGY_OF, Observer, choose
from scheduler.features.learning.table import PolicyTable
from scheduler.features.rebalancing.controller import sample_interval_s, summed_loads
from scheduler.features.rebalancing.feature import Rebalancing
from scheduler.features.rebalancing.load import Loads
from scheduler.features.rebalancing.planner import LEADER_WORK_MAX, command_for, plan_round
from scheduler.features.rebalancing.rules import check_pool
from scheduler.model.commands import RecordDecision
from scheduler.model.features.learning import REASON_CHARS_MAX, Action, Deployment, PolicyDecision


class PolicyController(Controller):
    """Measure the policy's pool, and take a decision once per period."""

    def __init__(self, replica: ReplicaParts) -> None:
        super().__init__(consensus=replica.consensus, state=replica.state, wall_ms=replica.wall_ms, log=replica.log)
        self._meter, self._absent = replica.feature(Rebalancing).rebalancer.meter, replica.absent
        self._deployment = 0
        """The `Deployment.index` that the loop works for, or 0."""
        self._decided_s = -inf

    def applied(self, index: int) -> None:
        """Wake the loop when the policy or its mode has changed."""
        deployed = self._deployed()
        if (deployed.index if deployed else 0) != self._deployment:
            self._woken.set()

    async def run(self) -> None:
        """Run the deployed policy until cancelled."""
        try:
            while True:
                if (deployed := self._deployed()) is None:
                    self._deployment = 0
                    self._meter.watch(self, ())
                    await self._woken.wait()
                else:
                    await self._follow(deployed)
        finally:
            self._meter.watch(self, ())

    def _deployed(self) -> Deployment | None:
        return self._state.store.feature(PolicyTable).deployed

    def _current(self) -> Deployment | None:
        """Return the latest state of the deployment that the loop works for, or None if it has been replaced."""
        deployed = self._deployed()
        return deployed if deployed is not None and deployed.index == self._deployment else None

    async def _follow(self, deployment: Deployment) -> None:
        """Sample and decide until the model or the mode changes."""
        self._deployment, self._decided_s = deployment.index, -inf
        policy, clock = deployment.policy, asyncio.get_running_loop().time
        observer, due_s = Observer(policy.pool), 0.0
        while self._current() is not None:
            if clock() >= due_s:
                smoothing = self._state.store.pools.row(policy.pool).rebalance
                interval_s = min(sample_interval_s(smoothing), policy.period_s)
                began_s = clock()
                due_s = began_s + interval_s
                await self._meter.measure(self, (policy.pool,), interval_s)
                if began_s >= self._decided_s + policy.period_s and await self._decide(observer):
                    self._decided_s = began_s
            await asyncio.sleep(RETRY_S)
            await self._woken.wait(max(0.0, due_s - clock()))

    async def _decide(self, observer: Observer) -> bool:
        """Take a decision, and record it unless it repeats the last one. Return False if the policy could not run."""
        deployed, now_ms = self._current(), self._wall_ms()
        if deployed is None or (tracker := self._meter.tracker(deployed.policy.pool)) is None:
            return False
        loads = await summed_loads(self._state, tracker, now_ms)
        features = observer.observe(self._state, loads, now_ms, self._absent())
        if isinstance(features, str):
            action, reason, outcome, changes_cluster = None, features, "paused", False
        else:
            action, reason = choose(deployed.policy.model, features)
            outcome, changes_cluster = await self._act(deployed, action, loads)
        decision = PolicyDecision(now_ms, deployed.mode, action, reason[:REASON_CHARS_MAX], outcome[:REASON_CHARS_MAX])
        if changes_cluster or not deployed.decisions or not _repeats(decision, deployed.decisions[0]):
            await self._propose(RecordDecision(deployed.index, decision), "a policy's decision was not committed")
        return not isinstance(features, str)

    async def _act(self, deployed: Deployment, action: Action | None, loads: Loads) -> tuple[str, bool]:
        """Start the round that an action asks for. Return the outcome, and whether the cluster changes."""
        store, pool, is_active = self._state.store, deployed.policy.pool, deployed.mode == "active"
        if action is None:
            return "nothing changes", False
        if action not in STRATEGY_OF:  # `RecordDecision` selects the profile
            if action == store.profiles.selected.get(""):
                return "it is the profile already", False
            return f"{'selected' if is_active else 'would select'} the profile {action}", is_active
        strategy, now_ms = STRATEGY_OF[action], self._wall_ms()
        if (rejection := check_pool(store, pool, strategy, now_ms)) is not None:
            return f"not allowed: {rejection[1]}", False
        limits, absent = store.pools.row(pool).rebalance, self._absent()
        plan = plan_round(
            self._state, pool, limits, loads, now_ms, absent=absent, only=strategy, work_max=LEADER_WORK_MAX
        )
        idle = f"; {len(plan.idle_nodes)} idle node(s) can be powered off" if plan.idle_nodes else ""
        moves = tuple(replace(move, reason=f"{move.reason} (learned policy)") for move in plan.moves)
        if (command := command_for(replace(plan, moves=moves), now_ms)) is None:
            return f"nothing to move{idle}", False
        if not is_active:
            return f"would move {len(moves)} allocation(s){idle}", False
        committed = await self._propose(command, "a round of rebalancing was not committed")
        if committed is None or committed.result.code:
            return f"the round failed: {committed.result.message if committed else 'it was not committed'}", False
        return f"moving {len(moves)} allocation(s){idle}", True


def _repeats(new: PolicyDecision, old: PolicyDecision) -> bool:
    return (new.mode, new.action, new.outcome) == (old.mode, old.action, old.outcome)
