"""Replay a workload under one policy, one interval at a time."""

from __future__ import annotations

import heapq
import math
from collections.abc import Mapping
from typing import Final

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from cluster.errors import SkerryError
from scheduler.engine.inputs import Profile
from scheduler.engine.profiles import BUILT_IN
from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.features.sites import HISTORY_MS, Site
from scheduler.model.types import DEFAULT_POOL, job_id
from skerry.errors import UsageError
from skerry.replay.cluster import Attempt, VirtualCluster
from skerry.replay.description import Description
from skerry.replay.meter import Meter, Sample
from skerry.replay.policies import Floats, Observation, Policy
from skerry.replay.reservations import POLL_MS, next_reserve
from skerry.replay.workloads import Arrival, Workload

INTERVALS_MAX: Final = 500_000
_NAMESPACE: Final = "default"


class Outcome(Struct, gc=False):
    """What became of a submitted job. Times are since the start of the replay.

    Attributes:
        refusal: Why the job was not admitted, or was dropped because it may not wait. Empty otherwise.
    """

    arrival: Arrival
    started_ms: int | None = None
    finished_ms: int | None = None
    refusal: str = ""


class Replay:
    """A replay in progress. It is deterministic, and does not modify its arguments.

    Jobs arrive and end at their exact times. Between two calls of `step`, the caller may `observe` and act on
    `cluster`, as the policy's own controllers do.

    Example:
        >>> replay = Replay(description, workload, Policy(name="mine"))
        >>> while not replay.done:
        ...     replay.cluster.set_profile("binpack" if replay.observe().pending_jobs else "spread")
        ...     sample = replay.step()

    Attributes:
        done: Whether the duration or a usage series has ended. Without either, whether nothing more will happen.
        samples: One for each finished interval.
        outcomes: By job ID, for the jobs submitted so far.

    Raises:
        UsageError: The policy's profile is unknown, or the replay would have too many intervals.
    """

    def __init__(
        self, description: Description, workload: Workload, policy: Policy, profiles: Mapping[str, Profile] = BUILT_IN
    ) -> None:
        self.description, self.policy = description, policy
        self.done = False
        self.samples: list[Sample] = []
        self.outcomes: dict[str, Outcome] = {}
        self._arrivals = workload.arrivals
        self._controllers = policy.controllers()
        self._meter = Meter(description)
        self._exits: list[tuple[int, str, int]] = []
        """A heap of (elapsed ms, allocation, epoch). Attempts that were stopped early leave stale entries."""
        self._last_slot: dict[str, int] = {}
        self._allocations = np.zeros(len(description.nodes), dtype=np.int64)
        self._steady_cpu = np.zeros(len(description.nodes))
        """By node, the demand of the allocations without a usage series."""
        self._cpu_allocated = self._gpu_allocated = self._latency_count = 0
        self._latency_total_ms = 0.0
        series = {_id(arrival): arrival.usage for arrival in self._arrivals if arrival.usage is not None}
        periods = min(map(len, series.values()), default=0)
        self._usage = np.array([usage[:periods] for usage in series.values()]).T
        """(sample periods, jobs with a usage series). Such a job has one allocation."""
        self._column = {job: column for column, job in enumerate(series)}
        self._traced_slot, self._traced_cpu = np.zeros(len(series), dtype=np.int64), np.zeros(len(series))
        """By column, the node and the CPU request, which is 0 while the job does not run."""
        ends_ms = (description.duration_ms, periods * description.workload.sample_period)
        self._end_ms = min(filter(None, ends_ms), default=None)
        self._check_length(self._end_ms or max((a.submit_ms + (a.run_ms or 0) for a in self._arrivals), default=0))

        self.cluster = VirtualCluster(description.start_ms, profiles, self._attempt_changed)
        if policy.profile is not None:
            self.cluster.set_profile(policy.profile)
        factors = description.overcommit
        self.cluster.apply(
            commands.SetPool(DEFAULT_POOL, factors.cpu_percent, factors.memory_percent, description.start_ms)
        )
        for node in description.nodes:
            self.cluster.add_node(node.cpu_millicores, node.memory_bytes, node.gpus)
        self._published_ms = description.start_ms - HISTORY_MS - 1
        if policy.uses_sites:
            for name, node in zip(self.cluster.state.store.nodes.names, description.nodes, strict=True):
                self.cluster.apply(commands.SetNodeFacts((name,), node.facts, clear=True))
            for site in description.sites.values():
                self.cluster.apply(commands.SetSite(site.name, site.latency_ms, None, None, description.start_ms))

    @property
    def elapsed_ms(self) -> int:
        """The virtual time since the start."""
        return self.cluster.now_ms - self.description.start_ms

    def run(self) -> Replay:
        """Step to the end, and return this replay."""
        while not self.done:
            self.step()
        return self

    def step(self, length_ms: int | None = None) -> Sample:
        """Advance by `length_ms` (by default one interval) and return its sample.

        Raises:
            UsageError: The replay has too many intervals.
        """
        assert not self.done, "the replay has ended"
        self._check_length(self.elapsed_ms)
        until_ms = self.elapsed_ms + (length_ms or self.description.interval_ms)
        until_ms = min(until_ms, self._end_ms or until_ms)
        if self.policy.uses_sites:
            self._publish_carbon()
        while self.elapsed_ms < until_ms:
            for controller in self._controllers:
                if controller.due_ms(self.cluster) <= self.cluster.now_ms:
                    controller(self.cluster, self.observe())
            self._handle_events()
            self._wait(min(until_ms, self._next_event_ms() or until_ms))
        self.cluster.collect_garbage()
        self.samples.append(self._meter.close(until_ms))
        if self._end_ms is not None:
            self.done = until_ms >= self._end_ms
        else:
            self.done = self._next_event_ms() is None
        return self.samples[-1]

    def observe(self) -> Observation:
        """Return the measurements so far. Nothing in them depends on the workload's future."""
        now_ms, capacity, used = self.cluster.now_ms, self._meter.capacity, dict[str, float]()
        if self.elapsed_ms:
            traced = self._traced_demand(self.elapsed_ms - 1)
            supplied, wanted = (capacity / np.maximum(self._demand(traced), capacity)).tolist(), traced.tolist()
            for allocation, attempt in self.cluster.running.items():
                column = self._column.get(attempt.job)
                used[allocation] = supplied[attempt.slot] * (
                    attempt.cpu_millicores if column is None else wanted[column]
                )
        sites = {
            name: replace(site, carbon=site.carbon.between(now_ms - HISTORY_MS, now_ms))
            for name, site in self.description.sites.items()
        }
        return Observation(
            now_ms=now_ms,
            node_cpu=self._meter.node_cpu,
            allocation_cpu=used,
            cpu_capacity=capacity,
            sites=sites,
            pending_jobs=len(self.cluster.state.store.jobs.pending),
        )

    def _publish_carbon(self) -> None:
        """Give the cluster the intensities that were measured since the last call, as an operator would."""
        now_ms = self.cluster.now_ms
        for site in self.description.sites.values():
            if (measured := site.carbon.between(self._published_ms + 1, now_ms)).times_ms:
                self.cluster.apply(commands.SetSite(site.name, None, measured, None, now_ms))
        self._published_ms = now_ms

    def _check_length(self, length_ms: int) -> None:
        if length_ms > INTERVALS_MAX * self.description.interval_ms:
            raise UsageError(
                f"the replay has more than {INTERVALS_MAX} intervals", hint="set a longer interval, or a duration"
            )

    # --- Events ---

    def _next_event_ms(self) -> int | None:
        """Return when the next job arrives, ends or becomes due, or the next usage sample begins."""
        while self._exits and self._exiting(self._exits[0]) is None:
            heapq.heappop(self._exits)
        times_ms = [self._exits[0][0]] if self._exits else []
        if len(self.outcomes) < len(self._arrivals):
            times_ms.append(self._arrivals[len(self.outcomes)].submit_ms)
        due_ms = self.cluster.state.store.jobs.queue.next_due_ms()
        if due_ms is not None and due_ms > self.cluster.now_ms:
            times_ms.append(due_ms - self.description.start_ms)
        holds = self.cluster.state.store.holds
        for number, _ in holds.due_ms.items():  # the leader's next round after a booking's start
            nodes = holds.booked(number)
            if nodes and (round_ms := nodes[0].start_ms + POLL_MS) > self.cluster.now_ms:
                times_ms.append(round_ms - self.description.start_ms)
        if self._column:
            period_ms = self.description.workload.sample_period
            times_ms.append((self.elapsed_ms // period_ms + 1) * period_ms)
        return min(times_ms, default=None)

    def _exiting(self, entry: tuple[int, str, int]) -> Attempt | None:
        attempt = self.cluster.running.get(entry[1])
        return attempt if attempt is not None and attempt.epoch == entry[2] else None

    def _handle_events(self) -> None:
        """End and submit the jobs that are due, and place the pending jobs that fit."""
        cluster, elapsed_ms = self.cluster, self.elapsed_ms
        ended = []
        while self._exits and self._exits[0][0] <= elapsed_ms:
            if attempt := self._exiting(heapq.heappop(self._exits)):
                ended.append(attempt)
                self.outcomes[attempt.job].finished_ms = elapsed_ms
                del self._last_slot[attempt.allocation]
                if (job := self.outcomes[attempt.job].arrival.job).kind == "service":  # it would be restarted
                    cluster.apply(commands.StopJob(_NAMESPACE, job.name, "stop", cluster.now_ms))
        cluster.complete(ended)
        while len(self.outcomes) < len(self._arrivals) and self._arrivals[len(self.outcomes)].submit_ms <= elapsed_ms:
            self._submit(self._arrivals[len(self.outcomes)])
        cluster.settle()

    def _submit(self, arrival: Arrival) -> None:
        cluster = self.cluster
        outcome = self.outcomes[_id(arrival)] = Outcome(arrival)
        try:
            job = resolve_object(self.policy.job_file(arrival.job))
        except SkerryError as error:
            outcome.refusal = error.message
            return
        if not (result := cluster.apply(commands.SubmitJob(job, "submit", 0, cluster.now_ms))).ok:
            outcome.refusal = result.message
        elif not arrival.waits:
            cluster.settle()
            if outcome.started_ms is None:
                outcome.refusal = "it did not fit at once"
                cluster.apply(commands.StopJob(_NAMESPACE, arrival.job.name, "stop", cluster.now_ms))

    def _attempt_changed(self, attempt: Attempt, started: bool) -> None:
        outcome, sign, sample = self.outcomes[attempt.job], 1 if started else -1, self._meter.sample
        self._allocations[attempt.slot] += sign
        self._cpu_allocated += sign * attempt.cpu_millicores
        self._gpu_allocated += sign * attempt.gpu_thousandths
        if (column := self._column.get(attempt.job)) is None:
            self._steady_cpu[attempt.slot] += sign * attempt.cpu_millicores
        else:
            self._traced_slot[column], self._traced_cpu[column] = attempt.slot, started * attempt.cpu_millicores
        site: Site | None = self.description.sites.get(self.description.nodes[attempt.slot].facts.site or "")
        if site is not None and (latency_ms := site.latency_to(outcome.arrival.job.region)) is not None:
            self._latency_total_ms += sign * latency_ms
            self._latency_count += sign
        if not started:
            return
        sample.moves += self._last_slot.get(attempt.allocation, attempt.slot) != attempt.slot
        self._last_slot[attempt.allocation] = attempt.slot
        if outcome.started_ms is None:
            outcome.started_ms = self.elapsed_ms
            sample.started += 1
            sample.waited_s += (self.elapsed_ms - outcome.arrival.submit_ms) / 1000
        if (run_ms := outcome.arrival.run_ms) is not None:
            # A batch job starts its work again, but a move does not extend a service's lifetime.
            began_ms = outcome.started_ms if outcome.arrival.job.kind == "service" else self.elapsed_ms
            heapq.heappush(
                self._exits, (max(began_ms + run_ms, self.elapsed_ms + 1), attempt.allocation, attempt.epoch)
            )

    # --- Time between events ---

    def _traced_demand(self, elapsed_ms: int) -> Floats:
        if not self._column:
            return self._traced_cpu
        demand: Floats = self._traced_cpu * self._usage[elapsed_ms // self.description.workload.sample_period]
        return demand

    def _demand(self, traced: Floats) -> Floats:
        """Return the millicores that each node's allocations want."""
        return self._steady_cpu + np.bincount(self._traced_slot, traced, len(self._steady_cpu))

    def _wait(self, until_ms: int) -> None:
        """Advance to `until_ms`, or to the first time before it at which a controller has something to do."""
        cluster, start_ms = self.cluster, self.description.start_ms
        end_ms = min([start_ms + until_ms, *(controller.due_ms(cluster) for controller in self._controllers)])
        reserve = next_reserve(cluster.state.store, cluster.now_ms, end_ms, 1000 * self.policy.reservation_delay_s)
        self._advance((end_ms if reserve is None else reserve.time_ms) - start_ms)
        if reserve is not None:
            cluster.apply(reserve)

    def _advance(self, until_ms: int) -> None:
        cluster, meter, length_ms = self.cluster, self._meter, until_ms - self.elapsed_ms
        on = self._allocations > 0 if self.policy.power_off_idle else np.ones(len(self._allocations), dtype=bool)
        meter.add(cluster.now_ms, length_ms, self._demand(self._traced_demand(self.elapsed_ms)), on)
        # A mean over only the allocations whose latency is known would flatter a policy.
        total_ms = self._latency_total_ms if self._latency_count == len(cluster.running) else math.nan
        meter.add_latency(length_ms, total_ms, len(cluster.running))
        meter.sample.cpu_allocated += self._cpu_allocated * length_ms
        meter.sample.gpu_allocated += self._gpu_allocated * length_ms
        meter.sample.pending_jobs += len(cluster.state.store.jobs.pending) * length_ms
        cluster.now_ms += length_ms


def _id(arrival: Arrival) -> str:
    return job_id(_NAMESPACE, arrival.job.name)
