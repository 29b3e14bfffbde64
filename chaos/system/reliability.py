"""The last part of a recovery: repeat each operation until it succeeds about as often as before the faults."""

from __future__ import annotations

import asyncio
import itertools
import math
from bisect import bisect_left
from typing import Final, NamedTuple

from chaos.system.generators.base import Generator, KeyProbe
from chaos.system.pool import DEFECTS_MAX, PROBE_RETRY_S, READ_ATTEMPTS, ClientPool, Process, Sample
from chaos.system.waiting import Obstacle, Wait, is_set_within
from chaos.trace.members import member_name
from chaos.verdict.stalls import StallMeter, now_s
from chaos.verdict.success_rates import DISTINCT, LARGE_SAMPLE, RUN_MIN, Baseline, Tally, baselines, since_first_success

OVERTIME_S: Final = 60.0
"""The limit on the last sample, which begins at the deadline. Earlier failures may have been part of the recovery."""
LAST_SAMPLE_MIN: Final = 20
CHECK_S: Final = 0.1
PAUSE_S_MAX: Final = 1.0
RECENT_FAILURE_S: Final = 3.0
KEY_RUN_MIN: Final = 4
"""The number of operations that clear a key if they are as good as before. After a failure, it takes `RUN_MIN`."""
_CHANCE: Final = "that may be chance; start the first fault later, or raise clients.rate"


class _Shortfall(NamedTuple):
    """A baseline that no member has reached yet, with the member that is closest to it."""

    function: str
    baseline: Baseline
    allocation: str


class ReliabilityCheck:
    """Probe until each member's baseline is reached by a member. After a failover, that may be a different one.

    Args:
        faults_s: When the first fault began, and when the last one was healed.
    """

    def __init__(
        self, pool: ClientPool[Generator], wait: Wait, stalls: StallMeter, faults_s: tuple[float, float]
    ) -> None:
        self._pool = pool
        self._wait = wait
        self._stalls = stalls
        self._first_fault_s, self._healed_s = faults_s
        self._began_s = now_s()
        self._overtime_began_s = math.inf
        self._done = asyncio.Event()
        self._allocations = list(dict.fromkeys(process.allocation for process in pool.processes))
        self._baselines = {function: self._baselines_of(function) for function in pool.serving}
        self._reached = {function: dict.fromkeys(self._allocations, 0.0) for function in pool.serving}
        """By function and allocation, the rate of the highest baseline that was reached."""

    def _baselines_of(self, function: str) -> list[Baseline]:
        tallies = []
        for allocation in list(self._pool.samples[function]):
            before = self._outcomes(function, allocation, -math.inf, self._first_fault_s)
            tallies.append(Tally.of(since_first_success(before)))
        return baselines(tallies, min(self._pool.serving[function], len(self._allocations)))

    def _samples(self, function: str, allocation: str, since_s: float) -> list[Sample]:
        samples = self._pool.samples[function][allocation]
        return samples[bisect_left(samples, since_s, key=lambda sample: sample.ended_s) :]

    def _outcomes(self, function: str, allocation: str, since_s: float, until_s: float = math.inf) -> list[bool]:
        samples = self._samples(function, allocation, since_s)
        if since_s > -math.inf and self._pool.generator.uses_keys:  # a failover may have split the keys
            keys = {sample.key for sample in samples}
            moved = {key for key in keys if self._pool.is_standby_for(function, key, allocation, self._healed_s)}
            samples = [sample for sample in samples if sample.key not in moved] or samples
        return [sample.failure is None for sample in samples if sample.ended_s < until_s]

    def _relapses(self, function: str, allocation: str) -> int:
        return since_first_success(self._outcomes(function, allocation, self._healed_s, self._began_s)).count(False)

    async def run(self) -> Obstacle | None:
        """Return why the system does not work as well as before, or None if it does."""
        async with asyncio.TaskGroup() as tasks:
            probes = [tasks.create_task(self._probe(process)) for process in self._pool.processes]
            obstacle = await self._decide()
            self._done.set()
            # A cancelled operation has an unknown outcome, which weakens the model's check.
            await asyncio.wait(probes, timeout=self._pool.timeout_s)
            for probe in probes:
                probe.cancel()
        return obstacle or await self._check_keys()

    # The operations.

    async def _probe(self, process: Process) -> None:
        pool, allocation = self._pool, process.allocation
        while not self._done.is_set() and not pool.is_full and process.defects < DEFECTS_MAX:
            wanted = [function for function in self._baselines if self._is_wanted(function, allocation)]
            for function, feeder in pool.generator.fed_by.items():
                if function in self._baselines and self._highest_open_rate(function):
                    wanted += [feeder] if allocation in pool.working[feeder] else []
            began_s = now_s()
            performed = await pool.generator.sample(process, wanted, self._wait) if wanted else []
            for function in performed:
                self._update(function, allocation)
            if not performed:
                await is_set_within(self._done, PROBE_RETRY_S)
            elif not all(self._may_hurry(function, allocation) for function in performed):
                # At the pace of the load, and out of step, the system has no new reason to refuse a request.
                pause_s = min(pool.period_s, PAUSE_S_MAX) * len(performed) * pool.rng.uniform(0.5, 1.5)
                await is_set_within(self._done, began_s + pause_s - now_s())
            await asyncio.sleep(0)

    def _highest_open_rate(self, function: str) -> float:
        """Return the rate of the highest baseline that too few members have reached, or 0."""
        pairs = zip(self._baselines[function], sorted(self._reached[function].values(), reverse=True), strict=False)
        return next((baseline.rate for baseline, rate in pairs if rate < baseline.rate), 0)

    def _is_wanted(self, function: str, allocation: str) -> bool:
        if self._reached[function][allocation] >= self._highest_open_rate(function):
            return False
        # A standby may block each request while the other clients wait for their turn, so ask it only if necessary.
        serving = [other for other in self._allocations if self._is_serving(function, other)]
        return allocation in serving or len(serving) < len(self._baselines[function])

    def _is_serving(self, function: str, allocation: str) -> bool:
        latest = self._pool.samples[function][allocation][-READ_ATTEMPTS:]
        return allocation in self._pool.working[function] and any(sample.failure is None for sample in latest)

    def _may_hurry(self, function: str, allocation: str) -> bool:
        """Return whether nothing suggests that a quick run of operations could fall between two outages."""
        since_s = max(self._healed_s, self._began_s - RECENT_FAILURE_S)
        if self._relapses(function, allocation) or not all(self._outcomes(function, allocation, since_s)):
            return False
        return len(self._samples(function, allocation, self._began_s)) <= RUN_MIN

    # The decision.

    def _update(self, function: str, allocation: str) -> None:
        outcomes = self._outcomes(function, allocation, self._began_s)
        last = Tally.of(self._outcomes(function, allocation, self._overtime_began_s))
        for baseline in dict.fromkeys(self._baselines.get(function, ())):
            if baseline.rate <= self._reached[function][allocation]:
                return
            # A slow client cannot produce a long run, so its shorter one must be as good as before the faults.
            is_slow_but_good = self._is_out_of_time and last.total >= READ_ATTEMPTS and last.rate >= baseline.rate
            is_good_at_last = is_slow_but_good or (last.total >= LARGE_SAMPLE and baseline.is_comparable(last))
            if is_good_at_last or baseline.is_reached(outcomes, self._relapses(function, allocation)):
                self._reached[function][allocation] = baseline.rate

    def _shortfalls(self, function: str) -> list[_Shortfall]:
        for allocation in self._allocations:
            self._update(function, allocation)
        reached = self._reached[function]

        def rank(allocation: str) -> tuple[float, float]:
            return reached[allocation], Tally.of(self._outcomes(function, allocation, self._judged_since_s)).rate

        ranked = sorted(self._allocations, key=rank, reverse=True)
        pairs = zip(self._baselines[function], ranked, strict=False)
        return [_Shortfall(function, baseline, member) for baseline, member in pairs if reached[member] < baseline.rate]

    @property
    def _judged_since_s(self) -> float:
        return self._began_s if math.isinf(self._overtime_began_s) else self._overtime_began_s

    @property
    def _is_out_of_time(self) -> bool:
        return now_s() >= self._overtime_began_s + OVERTIME_S

    async def _decide(self) -> Obstacle | None:
        while shortfalls := [shortfall for function in self._baselines for shortfall in self._shortfalls(function)]:
            if self._pool.is_full:
                return self._describe(shortfalls[0], "the history grew too large")
            if any(process.defects >= DEFECTS_MAX for process in self._pool.processes):
                return self._describe(shortfalls[0], "a client does not work")
            if obstacle := next(filter(None, map(self._judge, shortfalls)), None):
                return obstacle
            self._wait.report(self._describe(shortfalls[0]))
            if self._wait.deadline.has_passed:
                self._overtime_began_s = min(self._overtime_began_s, now_s())
            await asyncio.sleep(CHECK_S)
        return None

    def _judge(self, shortfall: _Shortfall) -> Obstacle | None:
        """Return the final obstacle, or None if further operations may change the result."""
        function, baseline, allocation = shortfall
        last = Tally.of(self._outcomes(function, allocation, self._overtime_began_s))
        is_dead = last.total >= READ_ATTEMPTS and allocation not in self._pool.working[function]
        if (is_dead or last.total >= LAST_SAMPLE_MIN or self._is_out_of_time) and baseline.is_missed(last):
            samples = self._samples(function, allocation, self._overtime_began_s)
            return self._describe(shortfall, self._excuse(function, baseline, samples, self._overtime_began_s))
        if self._is_out_of_time or last.total >= LARGE_SAMPLE:
            return self._describe(shortfall, _CHANCE)
        return None

    def _excuse(self, function: str, baseline: Baseline, samples: list[Sample], since_s: float) -> str:
        """Name a cause outside the system, if the rate is not too low without the failures that it explains."""
        if baseline.rate < 1 and self._pool.generator.may_refuse_by_design(function):
            return "it also failed before the faults, and may depend on the data"
        successes = sum(sample.failure is None for sample in samples)
        # Starvation makes some requests time out. It explains neither refusals, nor that nothing succeeds.
        stall = self._stalls.describe_if_severe(since_s, now_s()) if successes else ""
        excuses = [sample.failure.excuse or (stall if sample.is_slow else "") for sample in samples if sample.failure]
        if baseline.is_missed(Tally(successes, successes + excuses.count(""))):
            return ""
        return next(filter(None, excuses))

    def _describe(self, shortfall: _Shortfall, excuse: str = "") -> Obstacle:
        function, baseline, allocation = shortfall
        samples = self._samples(function, allocation, self._judged_since_s)
        failures = [sample.failure for sample in samples if sample.failure]
        text = f"{function} succeeded {baseline.tally} times before the faults, and now "
        text += f"{Tally(len(samples) - len(failures), len(samples))} times in {member_name(allocation)}"
        text += f"; the last failure, {failures[-1].text}" if failures else ", which is too few to tell"
        return Obstacle(text, excuse, allocation)

    # The keys. One shard in eight that mostly fails hardly lowers the rate of any member.

    async def _check_keys(self) -> Obstacle | None:
        probes = self._pool.generator.key_probes()
        try:
            for probe in probes:
                if obstacle := await self._check_key(probe):
                    return obstacle
            return None
        finally:
            extra = [process for probe in probes for process in probe.processes if process not in self._pool.processes]
            await asyncio.gather(*map(self._pool.disconnect, extra))

    async def _check_key(self, probe: KeyProbe) -> Obstacle | None:
        """Repeat an operation on one key until it works as well as before. Otherwise, return why it does not."""
        if not self._baselines.get(probe.function):
            return None
        pool, own, lowest = self._pool, self._key_tally_before(probe), self._baselines[probe.function][-1]
        # A key has had few operations, so it gets the members' lowest baseline unless it did worse than that.
        baseline = Baseline(own.cautious_rate, own) if own.cautious_rate < lowest.rate else lowest
        if not baseline.tally.successes:
            return None
        began_s, overtime_began_s = now_s(), math.inf
        while not self._has_key_recovered(probe, baseline, began_s):
            if self._wait.deadline.has_passed:
                overtime_began_s = min(overtime_began_s, now_s())
            process = await self._try_key(probe)
            if pool.is_full or process.defects >= DEFECTS_MAX:
                return Obstacle(f"{probe.key} could not be probed", process.excuse or "the history grew too large")
            samples = self._key_samples(probe, overtime_began_s)
            last = Tally.of(_outcomes_of(samples))
            is_final = last.total >= LARGE_SAMPLE or now_s() >= overtime_began_s + OVERTIME_S
            if is_final and baseline.is_comparable(last):
                break
            # The other keys do not show that this one ever worked better.
            is_missed = baseline.is_missed(last) and own.chance_of(last) <= DISTINCT
            if is_final or (is_missed and last.total >= LAST_SAMPLE_MIN):
                # A longer load does not help with an operation that the load does not perform.
                chance = f"that may be chance, as it succeeded {own} times on this key before; repeat the run"
                excuse = chance if probe.before else _CHANCE
                if is_missed:
                    excuse = self._excuse(probe.function, baseline, samples, overtime_began_s)
                text = f"{probe.function} succeeded {baseline.tally} times before the faults, and now {last} times"
                return Obstacle(f"{text} on one key: {self._wait.obstacle.text}", excuse, process.allocation)
        return None

    async def _try_key(self, probe: KeyProbe) -> Process:
        """Make one attempt, and pause unless it succeeds. Return the process whose turn it was."""
        pool, began_s = self._pool, now_s()
        if probe.prepare:
            await probe.prepare(self._wait)
        process = max(probe.processes, key=lambda process: self._rank_for_key(probe, process.allocation))
        if probe.new_step:
            # No deadline shortened the timeouts of `before`, so a slow client needs the same ones now.
            await pool.probe_once(process, probe.new_step(), None if probe.before else self._wait)
        samples = (sample for sample in pool.latest[probe.function, probe.key].values() if sample.ended_s >= began_s)
        last = max(samples, key=lambda sample: sample.ended_s, default=None)
        if last and last.failure:
            text = f"{probe.function} on {probe.key} often fails; the last time, {last.failure.text}"
            self._wait.report(Obstacle(text, member=last.failure.member))
        if not last or last.failure:
            await asyncio.sleep(min(pool.period_s, PAUSE_S_MAX))
        return process

    def _key_tally_before(self, probe: KeyProbe) -> Tally:
        outcomes = list(probe.before)
        for samples in self._pool.samples[probe.function].values():
            before = [sample for sample in samples if sample.ended_s < self._first_fault_s]
            while_serving = itertools.dropwhile(lambda sample: sample.failure, before)
            outcomes += [sample.failure is None for sample in while_serving if sample.key == probe.key]
        return Tally.of(outcomes)

    def _has_key_recovered(self, probe: KeyProbe, baseline: Baseline, probed_since_s: float) -> bool:
        for since_s, needed in ((self._began_s, KEY_RUN_MIN), (probed_since_s, RUN_MIN)):
            outcomes = _outcomes_of(self._key_samples(probe, since_s))
            if len(outcomes) >= needed and Tally.of(outcomes).rate >= baseline.rate:
                return True
        return baseline.is_reached(outcomes)

    def _key_samples(self, probe: KeyProbe, since_s: float) -> list[Sample]:
        """Leave out the members that only refused the key while another one served it."""
        members = []
        for allocation in self._allocations:
            samples = self._samples(probe.function, allocation, since_s)
            members.append([sample for sample in samples if sample.key == probe.key])
        serving = [samples for samples in members if any(_outcomes_of(samples))] or members
        return sorted((sample for samples in serving for sample in samples), key=lambda sample: sample.ended_s)

    def _rank_for_key(self, probe: KeyProbe, allocation: str) -> tuple[bool, bool, float]:
        """Prefer the members that have just served the key, and then those that serve any. Equals take turns."""
        samples = self._samples(probe.function, allocation, self._began_s)
        latest = [sample for sample in samples if sample.key == probe.key][-READ_ATTEMPTS:]
        idle_s = now_s() - latest[-1].ended_s if latest else math.inf
        return any(_outcomes_of(latest)), self._is_serving(probe.function, allocation), idle_s


def _outcomes_of(samples: list[Sample]) -> list[bool]:
    return [sample.failure is None for sample in samples]
