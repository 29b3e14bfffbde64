"""A policy, and everything that it may see: submitted jobs, the cluster's state and past measurements."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Annotated, Any, Literal, Protocol

import msgspec
import numpy as np
from msgspec import Meta, Struct
from msgspec.structs import replace
from numpy.typing import NDArray

from cluster.config.settings import RESERVATION_DELAY_S
from scheduler.controllers.migration import advance_due
from scheduler.features.learning.policy import STRATEGY_OF, Observer, choose
from scheduler.features.rebalancing.load import Loads, LoadTracker
from scheduler.features.rebalancing.planner import command_for, load_scores, plan_round
from scheduler.features.rebalancing.rules import check_pool
from scheduler.jobspec.schema import REQUIRED
from scheduler.model import commands
from scheduler.model.features.learning import FEATURES, Action, PolicyModel
from scheduler.model.features.rebalancing import RebalancePolicy, Strategy
from scheduler.model.features.sites import Site, Weights
from scheduler.model.types import DEFAULT_POOL, GPU_LABEL, Name
from scheduler.model.units import format_gpu
from scheduler.state.apply.placement.reservation import WAITED_MS
from skerry.replay.cluster import VirtualCluster
from skerry.replay.reservations import POLL_MS, pass_after

Floats = NDArray[np.float64]


class Job(Struct, frozen=True, kw_only=True):
    """What a user knows when submitting a job. Requests are per allocation, and 0 means the job file's default.

    Attributes:
        number: Its number or row in the workload file.
        estimate_s: The user's estimate of the run time, if the file has one.
        deadline_s: How long after its submission it must have finished, if it has a deadline.
        region: Where its clients are, or "" if the description has no clients.
    """

    number: int
    name: str = ""
    kind: Literal["service", "batch"] = "service"
    replicas: int = 1
    cpu_millicores: int = 0
    memory_bytes: int = 0
    gpu_thousandths: int = 0
    gpu_models: tuple[str, ...] = ()
    estimate_s: float | None = None
    deadline_s: float | None = None
    region: str = ""


class Observation(Struct, frozen=True, kw_only=True):
    """The measurements up to `now_ms` (Unix milliseconds). Arrays have one entry per node, by slot.

    Attributes:
        node_cpu: The mean millicores that each node served in the last interval. Zero before the first.
        allocation_cpu: The millicores that each running allocation got at the end of the last interval, by ID.
        cpu_capacity: Each node's physical millicores.
        sites: The sites, with the carbon intensities of the last week and none of the future.
    """

    now_ms: int
    node_cpu: Floats
    allocation_cpu: Mapping[str, float]
    cpu_capacity: Floats
    pending_jobs: int
    sites: Mapping[str, Site]


class Controller(Protocol):
    """Stands in for a controller of the leader."""

    def due_ms(self, cluster: VirtualCluster) -> int:
        """Return the Unix time of its next pass. This is asked again after every event."""

    def __call__(self, cluster: VirtualCluster, observation: Observation) -> None:
        """Make a pass, which may apply commands or power nodes."""


class Rebalancer:
    """The leader's rebalancer as a `Controller`.

    Like a leader, it plans by load once per cooldown, and defragments as soon as a job is starving. It samples the load
    only before it plans: a trace has no more detail, and a leader's twelve samples a minute would dominate the replay.
    """

    def __init__(self, policy: RebalancePolicy) -> None:
        self._policy = policy
        self._tracker = LoadTracker(policy)
        self._round_ms = 0
        self._passed_ms = 0

    def due_ms(self, cluster: VirtualCluster) -> int:
        """Return the time of the next round, or of the next pass if a recent change may call for defragmentation."""
        policy = self._policy
        if policy.automatic and "defragment" in policy.strategies and cluster.state.store.jobs.pending:
            pass_ms = pass_after(max(self._passed_ms, cluster.now_ms - 1))
            if pass_ms <= cluster.changed_ms + max(WAITED_MS, 1000 * policy.cooldown_seconds) + POLL_MS:
                return min(self._round_ms, pass_ms)
        return self._round_ms

    def __call__(self, cluster: VirtualCluster, observation: Observation) -> None:
        """Make a pass."""
        self._passed_ms = cluster.now_ms
        if cluster.now_ms < self._round_ms:
            self.start_round(cluster, "defragment")
        else:
            self.measure(cluster, observation)

    def measure(self, cluster: VirtualCluster, observation: Observation) -> None:
        """Take a sample, and start a round if the policy is automatic."""
        policy, tracker, state, now_ms = self._policy, self._tracker, cluster.state, cluster.now_ms
        self._round_ms = now_ms + 1000 * policy.cooldown_seconds
        if state.store.pools.row(DEFAULT_POOL).rebalance != policy:
            cluster.apply(commands.SetPool(DEFAULT_POOL, None, None, now_ms, policy))
        if policy.needs_load:
            names = state.store.nodes.names
            usage: dict[int, dict[str, tuple[int, int]]] = {slot: {} for slot in range(len(names))}
            for allocation, cpu_millicores in observation.allocation_cpu.items():
                usage[cluster.running[allocation].slot][allocation] = round(cpu_millicores), 0
            for slot, amounts in usage.items():
                tracker.observe(now_ms, names[slot], amounts)
            tracker.end_sample(now_ms)
            tracker.fit(now_ms)
        if policy.automatic:
            self.start_round(cluster)
        if policy.scores_load:
            state.load_scores = {DEFAULT_POOL: load_scores(state, DEFAULT_POOL, policy, tracker.loads(now_ms), now_ms)}

    def loads(self, now_ms: int) -> Loads:
        """Return the recent measurements."""
        return self._tracker.loads(now_ms)

    def start_round(self, cluster: VirtualCluster, strategy: Strategy | None = None) -> int:
        """Carry out one round if the policy allows it now, as `skerry rebalance` does. Return the number of moves."""
        state, now_ms = cluster.state, cluster.now_ms
        if check_pool(state.store, DEFAULT_POOL, strategy, now_ms) is not None:
            return 0
        loads = self._tracker.loads(now_ms)
        plan = plan_round(state, DEFAULT_POOL, self._policy, loads, now_ms, only=strategy)
        if (command := command_for(plan, now_ms)) is None or not cluster.apply(command).ok:
            return 0
        while advance := advance_due(state, now_ms):
            cluster.apply(advance)
            cluster.settle()
        return len(plan.moves)


def rounds_on_request(interval_seconds: int) -> RebalancePolicy:
    """Return the pool's settings under which a policy is trained."""
    return RebalancePolicy(
        strategies=("balance", "consolidate"),
        automatic=False,
        window_seconds=interval_seconds,
        cooldown_seconds=min(60, interval_seconds),
    )


class Learner:
    """Observes and acts as the leader does for an active learned policy. With a `model`, it is a `Controller`."""

    def __init__(self, rounds: RebalancePolicy, model: PolicyModel | None = None) -> None:
        self._rebalancer, self._observer, self._model = Rebalancer(rounds), Observer(DEFAULT_POOL), model
        self._features, self._paused, self._due_ms = np.zeros(len(FEATURES)), True, 0
        self._is_automatic = rounds.automatic

    def due_ms(self, cluster: VirtualCluster) -> int:
        """Return the time of the next action or automatic round."""
        return min(self._due_ms, self._rebalancer.due_ms(cluster)) if self._is_automatic else self._due_ms

    def __call__(self, cluster: VirtualCluster, observation: Observation) -> None:
        """Measure, and act once per interval of the model."""
        if self._model is None or cluster.now_ms < self._due_ms:
            self._rebalancer(cluster, observation)
            return
        self._due_ms = cluster.now_ms + 1000 * self._model.interval_seconds
        self.act(cluster, choose(self._model, self.observe(cluster, observation))[0])

    def observe(self, cluster: VirtualCluster, observation: Observation) -> Floats:
        """Measure, and return the features. While measurements are stale, they are the last ones and `act` pauses."""
        self._rebalancer.measure(cluster, observation)
        now_ms = cluster.now_ms
        found = self._observer.observe(cluster.state, self._rebalancer.loads(now_ms), now_ms)
        self._paused = isinstance(found, str)
        self._features = self._features.copy() if isinstance(found, str) else found
        return self._features

    def act(self, cluster: VirtualCluster, action: Action | None) -> None:
        """Select a profile or carry out a round."""
        if action is None or self._paused:
            return
        if action in STRATEGY_OF:
            self._rebalancer.start_round(cluster, STRATEGY_OF[action])
        else:
            cluster.set_profile(action)


class Policy(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A ``[[policies]]`` table: a scoring profile and options.

    Attributes:
        profile: The cluster's profile. Without one, jobs get the defaults of a real cluster.
        power_off_idle: An empty node is off until work is placed on it. Booting takes no time.
        rebalance: The rebalancing policy of the cluster's pool. Moves take no time.
        learned: A trained model. `read_description` replaces the name of its file by its contents.
        estimates: Jobs are submitted with their estimated run times, which allows backfill.
        deadlines: Jobs are submitted with their estimates and deadlines, and may be refused.
        weights: The weights of the site scores for every job. A job's clients are all in its region.
        wait_for_cleaner_hour: Jobs with a deadline may wait for a cleaner hour. This implies `deadlines`.
        reservation_delay_s: The setting `cluster.reservation_delay_s`.
    """

    name: Name
    profile: Name | None = None
    power_off_idle: bool = False
    rebalance: RebalancePolicy | None = None
    learned: PolicyModel | str | None = None
    estimates: bool = False
    deadlines: bool = False
    weights: Weights = Weights()
    wait_for_cleaner_hour: bool = False
    reservation_delay_s: Annotated[int, Meta(ge=0, le=604_800)] = RESERVATION_DELAY_S

    @property
    def uses_sites(self) -> bool:
        """Whether the cluster needs the data about its sites and nodes."""
        return self.wait_for_cleaner_hour or self.weights != Weights()

    def controllers(self) -> list[Controller]:
        """Return new controllers for one replay."""
        if (model := self.learned) is not None:
            assert not isinstance(model, str), "the model has not been read"
            return [Learner(self.rebalance or rounds_on_request(model.interval_seconds), model)]
        return [] if self.rebalance is None else [Rebalancer(self.rebalance)]

    def job_file(self, job: Job) -> dict[str, Any]:
        """Return the job file that a user submits under this policy."""
        requests: dict[str, str] = {}
        if job.cpu_millicores:
            requests["cpu"] = f"{job.cpu_millicores}m"
        if job.memory_bytes:
            requests["memory"] = str(job.memory_bytes)
        if job.gpu_thousandths:
            requests["gpu"] = format_gpu(job.gpu_thousandths)
        file: dict[str, Any] = {
            "name": job.name,
            "kind": job.kind,
            "command": ["/bin/true"],
            "replicas": job.replicas,
            "gang": job.replicas > 1,
            "resources": {"requests": requests},
        }
        deadlines = self.deadlines or self.wait_for_cleaner_hour
        if job.estimate_s and (self.estimates or deadlines):
            file["estimated_run_time"] = math.ceil(job.estimate_s)
            if job.deadline_s and deadlines:
                file["deadline"] = math.floor(job.deadline_s)
        if self.uses_sites:  # no workload format says where a job's data is
            weights = replace(self.weights, data=0, latency=self.weights.latency if job.region else 0)
            file["placement"] = {
                "weights": msgspec.to_builtins(weights),
                "clients": {job.region: 1} if weights.latency else {},
                "wait_for_cleaner_hour": self.wait_for_cleaner_hour and "deadline" in file,
            }
        if job.gpu_models:
            term = {"matchExpressions": [{"key": GPU_LABEL, "operator": "In", "values": list(job.gpu_models)}]}
            file["affinity"] = {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [term]}}}
        return file
