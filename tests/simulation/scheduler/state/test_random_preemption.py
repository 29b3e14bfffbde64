"""Random histories with preemption, node loss, drains and changes of overcommit.

The planner, the nodes and the controllers share one state, so none of their commands may be rejected.
"""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from chaos.checkers import CHECKERS
from chaos.trace.events import Event, Trace
from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.model.types import (
    NO_RULES,
    Gpus,
    LabelSelector,
    PlacementRules,
    PodAffinityRules,
    PodAffinityTerm,
    SpreadConstraint,
    UpdatePolicy,
)
from scheduler.planner.planner import Planner
from scheduler.planner.preemption import JOB_LABEL
from scheduler.state.apply.jobs import deployment
from scheduler.state.apply.placement import reservation
from tests.support.budget import seeds
from tests.support.scheduler.planning import make_plan
from tests.support.scheduler.scheduler_world import BAD, OK, STOPPED, SchedulerWorld, job
from tests.support.scheduler.state_views import whole

NODES = ("a1", "a2", "b1", "b2")
JOBS = ("w", "x", "y", "z")
GANG = (False, False, True)
STEPS = 150
REST_MAX = 200
"""Rounds after which a cluster that is left alone has come to rest."""


class Cluster(SchedulerWorld):
    """A random history. A second copy of the state has a long-lived planner."""

    def __init__(self, seed: int, *, ruled: bool = False) -> None:
        self.rng = Random(seed)
        self.ruled = ruled
        """Whether jobs have rules about each other."""
        self.events: list[Event] = []
        self.mirror_of = FSM()
        self.remembering = Planner(self.mirror_of)
        super().__init__()
        for node in NODES:
            self.register(node, cpu=1500, gpus=Gpus(2, "x"))
            self.apply(commands.SetNodeLabels(node, {"zone": node[0]}, (), self.now_ms))

    def apply(self, command: commands.Command) -> Any:
        result = super().apply(command)
        assert self.mirror_of.apply(self.state.index, 1, self.log[-1]) == result
        for kind, fields in (*result.changes, *result.traced):
            number = len(self.events) + 1
            self.events.append(Event((1000 + number) << 16, "n1", "x", number, 1.0 + number / 1000, kind, fields))
        return result

    def submit_any(self) -> None:
        pick, is_batch = self.rng.choice, self.rng.random() < 0.7
        self.submit(
            job(
                pick(JOBS), kind="batch" if is_batch else "service", replicas=pick((1, 2, 3, 4, 6)),
                cpu_millicores=pick((150, 500, 750, 1400)), memory_bytes=0, pids=1,
                ports=pick(((), (), (), (80,))), gpu_thousandths=pick((0, 0, 0, 500, 1000, 2000)),
                priority=pick((0, 0, 0, 3)), preemption=pick(("Never", "PreemptLowerPriority")), gang=pick(GANG),
                available_min=pick((0, 0, 1, 2)), update=UpdatePolicy(0 if is_batch else pick((0, 1, 2))),
                on_disconnect=pick(("replace", "keep", "stop")), rules=self.any_rules(),
            )
        )  # fmt: skip

    def any_rules(self) -> PlacementRules:
        """Sometimes give the job an affinity, an anti-affinity or a spread constraint."""
        pick = self.rng.choice
        term = PodAffinityTerm(pick(("skerry/node", "zone")), LabelSelector({JOB_LABEL: pick(JOBS)}))
        evenly = SpreadConstraint("zone", label_selector=LabelSelector({JOB_LABEL: pick(JOBS)}))
        rules = (
            PlacementRules(pod_affinity=PodAffinityRules(required_anti=(term,))),
            PlacementRules(pod_affinity=PodAffinityRules(required=(term,))),
        )
        return pick((NO_RULES, *self.ruled * (*rules, rules[0], PlacementRules(spread=(evenly,)))))

    def place(self) -> bool:
        """Make a plan, and usually apply it. Without placement rules, apply may reject only an incomplete gang."""
        absent = [self.rng.choice(NODES)] if self.rng.random() < 0.1 else []
        made = make_plan(self.state, self.now_ms, absent=absent).placements
        assert made == self.remembering.plan(self.now_ms, absent=absent).placements
        if made and self.rng.random() < 0.9:
            refused = {refusal.code for refusal in self.plan(*made).refused}
            # The planner's rules count nominated allocations as placed; apply does not.
            assert self.ruled or refused <= {"gang-incomplete"}
        return bool(made)

    def run(self) -> bool:
        """Report all assigned attempts as running."""
        waits = [name for name in self.told(0) if self.state_of(name) != "running"]
        for name in waits:
            self.runs(name)
        return bool(waits)

    def end(self) -> None:
        if there := self.told(0):
            self.ends(self.rng.choice(there), self.rng.choice((OK, BAD)))

    def leave(self) -> bool:
        """Report all stopping attempts as exited."""
        leaving = self.told(1)
        for name in leaving:
            self.ends(name, STOPPED)
        return bool(leaving)

    def told(self, which: int) -> list[str]:
        """Return the attempts that nodes must run (0) or stop (1). Omit lost nodes and superseded attempts."""
        nodes = [node for node in NODES if not self.state.store.nodes.entry(node).lost_index]
        orders = [order for node in nodes for order in self.state.desired_for(node)[which]]
        return [order.allocation for order in orders if self.formatted(order.allocation).epoch == order.epoch]

    def look_after(self) -> bool:
        """Advance rollouts and drains, and reserve capacity for starving jobs, as the leader does."""
        due = [
            deployment.rollout_due(self.state.store, self.now_ms)[0],
            reservation.reservation_due(self.state.store, self.now_ms),
        ]
        for command in due:
            if command is not None:
                self.apply(command)
        return any(due)

    def wait(self) -> None:
        self.now_ms += self.rng.choice((1_000, 11_000, 40_000))

    def change_node(self) -> None:
        """Lose, resize or drain a node, or change the overcommit factors."""
        node = self.rng.choice(NODES)
        match self.rng.randrange(5):
            case 0:
                self.lose(node)
            case 1 | 2:
                self.register(node, cpu=self.rng.choice((750, 1500)), gpus=Gpus(2, "x"))
            case 3:
                self.cordon(node, self.rng.choice(("draining", "ready", "ready")))
            case 4:
                self.overcommit(cpu=self.rng.choice((100, 150, 300)))

    def read_back(self) -> None:
        """Check that a state restored from a snapshot is equal, and that its plans are accepted too."""
        copy = FSM()
        copy.restore(self.state.index, self.state.term, [b"".join(self.state.freeze().chunks())])
        assert whole(copy) == whole(self.state)
        plan = commands.Plan(make_plan(copy, self.now_ms).placements, "n1", "test", self.now_ms)
        refused = copy.apply(copy.index + 1, 1, commands.encode(plan)).refused
        assert self.ruled or {refusal.code for refusal in refused} <= {"gang-incomplete"}

    def converges(self) -> bool:
        """Return whether the state stops changing once there are no more requests."""
        for node in NODES:
            self.register(node, cpu=1500, gpus=Gpus(2, "x"))
        rounds = ([self.place(), self.run(), self.leave(), self.look_after()] for _ in range(REST_MAX))
        return any(not any(changed) for changed in rounds)


@pytest.mark.parametrize("ruled", [False, True])
@pytest.mark.parametrize("seed", [*seeds(8), 1165])  # 1165 once found a rejected plan
@pytest.mark.slow_combinations
def test_preemption_causes_no_rejections_or_invariant_violations(seed: int, ruled: bool) -> None:
    cluster = Cluster(seed, ruled=ruled)
    acts = (
        (cluster.submit_any, 10), (cluster.place, 18), (cluster.run, 4), (cluster.end, 18), (cluster.leave, 6),
        (cluster.look_after, 10), (cluster.wait, 9), (cluster.change_node, 2), (cluster.read_back, 1),
    )  # fmt: skip
    for act in cluster.rng.choices([act for act, _ in acts], [weight for _, weight in acts], k=STEPS):
        act()
    assert cluster.converges(), "work displaces each other for ever"
    for rule in ("disruption-budget", "capacity", "one-bind-per-attempt"):
        found = CHECKERS[rule](Trace(cluster.events))
        assert found.ok is not False, found
