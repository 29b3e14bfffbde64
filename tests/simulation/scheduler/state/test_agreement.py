"""The planner, apply and explain agree on whether a pending job can be placed, throughout random histories.

They are compared whenever the planner has nothing more to propose, so
that the order of the pending jobs does not matter.
"""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from typing import Any

import pytest

from chaos.simulation.fuzz.oracles.holds import check_placeholders
from scheduler.explain.placement import explain
from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.model.types import ResolvedJob
from scheduler.state.tables.jobs import JobRecord
from tests.support.budget import sample
from tests.support.scheduler.controlled_world import Cluster
from tests.support.scheduler.inherited_places import RECREATE, set_quota, spec, stopping
from tests.support.scheduler.scheduler_world import BAD, STOPPED

NODES = ("a1", "a2")
JOBS = ("w", "x", "y", "z")
STEPS = 60
PROMISE = "the next plan places"
FOUND_BUGS = (162, 207)
"""Seeds with a gang of two revisions at its quota, and with anti-affinity between an allocation and a held place."""

_SELECTOR = {"labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": "skerry/node"}
_ANTI_AFFINITY = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [_SELECTOR]}}
_SPREAD = [{**_SELECTOR, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}]
TRAITS: tuple[dict[str, Any], ...] = (
    {},
    {"replicas": 2},
    {"replicas": 2, **RECREATE},
    {"replicas": 2, "gang": True},
    {"replicas": 2, "kind": "batch"},
    {"kind": "system"},
    {"ports": [{"name": "http", "containerPort": 8080, "hostPort": 8080}]},
    {"labels": {"app": "web"}},
    {"replicas": 2, "labels": {"app": "web"}, "affinity": _ANTI_AFFINITY},
    {"replicas": 2, "labels": {"app": "web"}, "topologySpreadConstraints": _SPREAD},
    {"volumes": [{"name": "v", "local": {"name": "data"}}], "volumeMounts": [{"name": "v", "mountPath": "/data"}]},
)


class History(Cluster):
    """Two nodes of 1000m, and four jobs that are updated, fail and preempt each other."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        self.register("a2", cpu=1000)
        self.rng = Random(seed)
        # Drawing from a few traits makes it likely that two jobs share one, such as the volume.
        traits = self.rng.sample(TRAITS, 3)
        self.traits = {name: self.rng.choice(traits) for name in JOBS}

    def any_spec(self, name: str) -> ResolvedJob:
        pick = self.rng.choice
        preemption = pick(("Never", "PreemptLowerPriority"))
        fields = {"priority": pick((0, 0, 5, 20)), "preemptionPolicy": preemption, **self.traits[name]}
        return spec(name, pick((200, 300, 500, 900)), release=pick((1, 2)), **fields)

    def submit_any(self) -> None:
        self.submit(self.any_spec(self.rng.choice(JOBS)))

    def fail_any(self) -> None:
        store = self.state.store
        running = [store.allocation_of(row) for rows in store.nodes.rows for row in sorted(rows)]
        if running:
            self.ends(self.rng.choice(running), BAD)

    def let_one_exit(self) -> None:
        if leaving := sorted(stopping(self)):
            self.ends(self.rng.choice(leaving), STOPPED)

    def change_node(self) -> None:
        self.cordon(self.rng.choice(NODES), self.rng.choice(("cordoned", "draining", "ready", "ready")))

    def change_quota(self) -> None:
        set_quota(self, self.rng.choice((1000, 1500, 4000)))

    def wait(self) -> None:
        self.now_ms += self.rng.choice((1_000, 11_000, 60_000))

    def step(self) -> None:
        """Let one random event happen, and then everything that the controllers and the planner do about it."""
        weights = {
            self.submit_any: 8,
            self.fail_any: 5,
            self.let_one_exit: 6,
            self.change_node: 1,
            self.change_quota: 1,
            self.wait: 2,
        }
        self.rng.choices(list(weights), list(weights.values()))[0]()
        self.settle()


def accepted_nodes(world: Cluster, job: JobRecord) -> Iterator[str]:
    """Yield the nodes on which apply would place the job's first ready allocation."""
    allocation = job.allocation(next(job.pending.ready()))
    for node in NODES:
        copy = FSM()
        copy.restore(world.state.index, world.state.term, world.state.freeze().chunks())
        plan = commands.Plan((world.at(allocation, node),), "n1", "test", world.now_ms)
        if copy.apply(copy.index + 1, 1, commands.encode(plan)).placed:
            yield node


def left_pending(seed: int) -> Iterator[tuple[History, JobRecord]]:
    """Yield each job that the planner leaves pending in a history. `settle` fails if apply keeps rejecting a plan."""
    world = History(seed)
    jobs = world.state.store.jobs
    for _ in range(STEPS):
        world.step()
        pending = (jobs.by_id[name] for name in sorted(jobs.pending))
        yield from ((world, job) for job in pending if job.pending.ready_count())


@pytest.mark.parametrize("seed", sample(range(1000), in_ci=[*range(12), *FOUND_BUGS]))
@pytest.mark.slow_except("0", "2", "3", "162", "207")
def test_explain_promises_no_placement_that_the_planner_does_not_make(seed: int) -> None:
    for world, job in left_pending(seed):
        assert PROMISE not in explain(world.state, job.id, world.now_ms).reason


@pytest.mark.parametrize("seed", sample(range(1000), in_ci=range(6)))
@pytest.mark.slow_except("0")
def test_apply_rejects_what_the_planner_leaves_pending(seed: int) -> None:
    for world, job in left_pending(seed):
        assert not check_placeholders(world.state.store)
        # Planners also keep quota for nominations, and a nominated job leaves the placeholders of others alone.
        assert world.state.nominations() or not list(accepted_nodes(world, job)), job.id
