"""Run a campaign: many seeds in one process, with progress, shrinking and a determinism check.

The results depend only on the arguments. Ctrl-C ends a campaign after the current seed and reports the results so far.
"""

from __future__ import annotations

import gc
import time
from collections.abc import Callable, Iterable

from chaos.sim.swarm.interruption import Interruption, interruption
from chaos.sim.swarm.kinds import Fault
from chaos.sim.swarm.plan import Plan, draw_plan
from chaos.sim.swarm.report import Compared, Report, Tally
from chaos.sim.swarm.repro import Wanted
from chaos.sim.swarm.result import SeedResult
from chaos.sim.swarm.shrink import shrink

PROGRESS_S = 2.0
Run = Callable[[Plan, bool], SeedResult]
"""Runs one plan. The flag requests the trace digest."""
Again = Callable[[list[int]], dict[int, str]]
"""Reruns seeds in another process and returns their trace digests."""
Say = Callable[[str], None]


class Campaign:
    """Run a sequence of seeds and collect the results in a report.

    Args:
        run: Runs one plan.
        options: Overrides from the command line.
        say: Called with each line of progress.
        shrink_trials: Maximum number of extra runs for shrinking the first failure. 0 disables shrinking.
        fail_fast: Stop at the first failing seed.
    """

    def __init__(self, run: Run, wanted: Wanted, *, say: Say, shrink_trials: int = 0, fail_fast: bool = False) -> None:
        self._run = run
        self._wanted = wanted
        self._say = say
        self._trials = shrink_trials
        self._fail_fast = fail_fast
        self._tally = Tally(lambda result: wanted.line(result.seed))
        self._told = 0.0
        self._interrupted = Interruption()

    def carry_out(self, seeds: Iterable[int], *, twice: Iterable[int] = (), again: Again | None = None) -> Report:
        """Run all seeds. Those in `twice` are also rerun by `again`, and their digests are compared."""
        start, sample = time.perf_counter(), frozenset(twice)
        compared = None
        self._told = start
        with interruption() as self._interrupted:
            for seed in seeds:
                result = self.run_seed(seed, digest=seed in sample)
                self._tally.add(result, self._shrunk(result) if result.failed else "")
                self._progress(start, result)
                if self._interrupted.asked or (result.failed and self._fail_fast):
                    break
            if again is not None and self._tally.digests and not self._interrupted.asked:
                compared = self._compare(again)
            interrupted = self._interrupted.asked
        return self._tally.report(
            time.perf_counter() - start, compared=None if interrupted else compared, interrupted=interrupted
        )

    def run_seed(self, seed: int, *, digest: bool = False) -> SeedResult:
        """Run one seed with the garbage collector disabled."""
        plan = self._wanted.applied(draw_plan(seed, self._wanted.transport))
        return quietly(lambda: self._run(plan, digest))

    def _compare(self, again: Again) -> Compared:
        mine = self._tally.digests
        theirs = again(sorted(mine))
        return Compared(len(mine), tuple(seed for seed in sorted(mine) if theirs.get(seed) != mine[seed]))

    def _shrunk(self, result: SeedResult) -> str:
        """Shrink the first failure and return the command that reproduces it, or "" if there is no smaller plan."""
        if self._trials <= 0 or self._tally.failures:
            return ""
        plan = self._wanted.applied(draw_plan(result.seed, self._wanted.transport))
        self._say(f"seed {result.seed} fails {result.failures[0].checker}; shrinking its {len(plan.faults)} faults")
        checker = result.failures[0].checker
        found = shrink_plan(plan, lambda each: self._fails_alike(each, checker), self._trials)
        smaller = Wanted(
            breaks=self._wanted.breaks,
            transport=self._wanted.transport,
            faults=_numbers(draw_plan(result.seed, self._wanted.transport).faults, found.faults),
            policy=found.profile.policy if found.profile.policy != plan.profile.policy else self._wanted.policy,
        )
        return smaller.line(result.seed) if found != plan else ""

    def _fails_alike(self, plan: Plan, checker: str) -> bool:
        """Return whether a plan still violates `checker`. Always False after Ctrl-C."""
        if self._interrupted.asked:
            return False
        return any(failure.checker == checker for failure in quietly(lambda: self._run(plan, False)).failures)

    def _progress(self, start: float, last: SeedResult) -> None:
        now = time.perf_counter()
        if last.failed:
            failure = last.failures[0]
            self._say(f"seed {last.seed} FAILS {failure.checker}: {failure.detail}")
        if now - self._told >= PROGRESS_S:
            self._told = now
            rate = self._tally.seeds / (now - start)
            failed = len(self._tally.failures)
            self._say(f"{self._tally.seeds} seeds, {failed} failing, {rate:.1f} seeds/s")


def quietly(run: Callable[[], SeedResult]) -> SeedResult:
    """Call `run` with the garbage collector disabled, so that finalisers cannot run in mid-simulation."""
    enabled = gc.isenabled()
    gc.disable()
    try:
        return run()
    finally:
        if enabled:
            gc.enable()


def shrink_plan(plan: Plan, fails: Callable[[Plan], bool], trials_max: int) -> Plan:
    """Return a plan that still fails, with as few faults as possible and FIFO scheduling if that suffices."""
    faults = shrink(plan.faults, lambda kept: fails(plan.with_faults(kept)), trials_max)
    smaller = plan.with_faults(faults)
    plain = smaller.with_policy("fifo")
    return plain if plain != smaller and fails(plain) else smaller


def _numbers(drawn: tuple[Fault, ...], kept: tuple[Fault, ...]) -> tuple[int, ...]:
    """Return the indexes of the kept faults in the seed's original schedule."""
    numbers: list[int] = []
    for fault in kept:
        start = numbers[-1] + 1 if numbers else 0
        numbers.append(drawn.index(fault, start))
    return tuple(numbers)
