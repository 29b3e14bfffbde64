"""Run a campaign: many seeds in one process, with progress, shrinking and a determinism check.

The results depend only on the arguments. Ctrl-C ends a campaign after the current seed and reports the results so far.
"""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from types import FrameType

from msgspec import Struct
from msgspec.structs import replace

from chaos.errors import ScenarioInvalid
from chaos.faults.steps import Step
from chaos.search.shrink import shrink
from chaos.simulation.fuzz.plan import Plan
from chaos.simulation.fuzz.report import DeterminismCheck, Report, ReportBuilder, SeedResult
from chaos.simulation.fuzz.seeds import plan_of_seed
from chaos.simulation.profile import Policy, Transport
from cluster.config.settings import Topology
from cluster.runtime.collector import gc_disabled

PROGRESS_S = 2.0
RunPlan = Callable[[Plan, bool], SeedResult]
"""Runs one plan. The flag requests the trace digest."""
Rerun = Callable[[list[int]], dict[int, str]]
"""Reruns seeds in another process and returns their trace digests."""
Progress = Callable[[str], None]


class Interruption:
    """Records whether Ctrl-C was pressed."""

    def __init__(self) -> None:
        self.requested = False

    def on_signal(self, number: int, frame: FrameType | None) -> None:
        """Handle SIGINT: record the first one, and raise KeyboardInterrupt on the second."""
        if self.requested:
            raise KeyboardInterrupt
        self.requested = True


@contextmanager
def defer_interrupt() -> Iterator[Interruption]:
    """Defer the first Ctrl-C, so that the current seed can finish. Has no effect outside the main thread.

    Otherwise simulated code could catch the KeyboardInterrupt and report it as its own failure.
    """
    state = Interruption()
    if threading.current_thread() is not threading.main_thread():
        yield state
        return
    before = signal.signal(signal.SIGINT, state.on_signal)
    try:
        yield state
    finally:
        signal.signal(signal.SIGINT, before)


class RunOptions(Struct, frozen=True, kw_only=True):
    """Command-line options that modify a seed's run: mutations, transport, faults, scheduling policy and topology."""

    breaks: tuple[str, ...] = ()
    transport: Transport | None = None
    faults: tuple[int, ...] | None = None
    policy: Policy | None = None
    available: bool | None = None
    topology: Topology | None = None

    def draw(self, seed: int) -> Plan:
        """Draw a seed's plan with all its faults."""
        return plan_of_seed(seed, self.transport, self.available)

    def apply(self, plan: Plan) -> Plan:
        """Return the plan with the selected faults, scheduling policy and topology.

        Raises:
            ScenarioInvalid: A fault index is out of range.
        """
        if self.faults is not None:
            out_of_range = [number for number in self.faults if number >= len(plan.faults)]
            if out_of_range:
                raise ScenarioInvalid(
                    f"seed {plan.seed} has no fault number {out_of_range[0]}",
                    hint=f"`skerry sim --seed {plan.seed} --plan` lists its {len(plan.faults)} faults, numbered from 0",
                )
            plan = plan.with_faults(tuple(plan.faults[number] for number in self.faults))
        if self.topology is not None:
            plan = plan.with_topology(self.topology)
        return plan.with_policy(self.policy) if self.policy is not None else plan

    def repro_command(self, seed: int) -> str:
        """Return the ``skerry sim`` command that reproduces this run."""
        arguments = ["skerry", "sim", "--seed", str(seed)]
        for name in self.breaks:
            arguments += ["--break", name]
        if self.transport is not None:
            arguments += ["--transport", self.transport]
        if self.faults is not None:
            arguments += ["--faults", ",".join(map(str, self.faults)) or "none"]
        if self.policy is not None:
            arguments += ["--policy", self.policy]
        if self.topology is not None:
            arguments += ["--topology", self.topology]
        if self.available is not None:
            arguments.append("--available" if self.available else "--no-available")
        return " ".join(arguments)


def parse_faults(text: str | None) -> tuple[int, ...] | None:
    """Parse the ``--faults`` option, such as ``0,3`` or ``none``. Raises ScenarioInvalid."""
    if text is None:
        return None
    if text == "none":
        return ()
    parts = text.split(",")
    if not all(part.isdecimal() for part in parts):
        raise ScenarioInvalid(f"{text!r} is not a list of fault numbers", hint="give numbers, such as 0,3, or none")
    return tuple(sorted({int(part) for part in parts}))


class Campaign:
    """Run a sequence of seeds and collect the results in a report.

    Args:
        run: Runs one plan.
        options: Overrides from the command line.
        say: Called with each line of progress.
        shrink_trials: Maximum number of extra runs for shrinking the first failure. 0 disables shrinking.
        fail_fast: Stop at the first failing seed.
    """

    def __init__(
        self, run: RunPlan, options: RunOptions, *, say: Progress, shrink_trials: int = 0, fail_fast: bool = False
    ) -> None:
        self._run = run
        self._options = options
        self._say = say
        self._trials = shrink_trials
        self._fail_fast = fail_fast
        self._report = ReportBuilder(lambda result: options.repro_command(result.seed))
        self._last_progress_s = 0.0
        self._interrupted = Interruption()

    def run_seeds(self, seeds: Iterable[int], *, twice: Iterable[int] = (), again: Rerun | None = None) -> Report:
        """Run all seeds. The seeds in `twice` are also rerun by `again`, and their digests are compared."""
        start, sample = time.perf_counter(), frozenset(twice)
        compared = None
        self._last_progress_s = start
        with defer_interrupt() as self._interrupted:
            for seed in seeds:
                result = self.run_seed(seed, digest=seed in sample)
                self._report.add(result, self._shrink(result) if result.failed else "")
                self._progress(start, result)
                if self._interrupted.requested or (result.failed and self._fail_fast):
                    break
            if again is not None and self._report.digests and not self._interrupted.requested:
                compared = self._compare(again)
            interrupted = self._interrupted.requested
        return self._report.report(
            time.perf_counter() - start, compared=None if interrupted else compared, interrupted=interrupted
        )

    def run_seed(self, seed: int, *, digest: bool = False) -> SeedResult:
        """Run one seed with the garbage collector disabled."""
        plan = self._options.apply(self._options.draw(seed))
        return without_gc(lambda: self._run(plan, digest))

    def _compare(self, again: Rerun) -> DeterminismCheck:
        first = self._report.digests
        second = again(sorted(first))
        return DeterminismCheck(len(first), tuple(seed for seed in sorted(first) if second.get(seed) != first[seed]))

    def _shrink(self, result: SeedResult) -> str:
        """Shrink the first failure and return the command that reproduces it, or "" if there is no smaller plan."""
        if self._trials <= 0 or self._report.failures:
            return ""
        plan = self._options.apply(self._options.draw(result.seed))
        self._say(f"seed {result.seed} fails {result.failures[0].checker}; shrinking its {len(plan.faults)} faults")
        checker = result.failures[0].checker
        found = shrink_plan(plan, lambda candidate: self._still_fails(candidate, checker), self._trials)
        smaller = replace(
            self._options,
            faults=_fault_indexes(self._options.draw(result.seed).faults, found.faults),
            policy=found.profile.policy if found.profile.policy != plan.profile.policy else self._options.policy,
        )
        return smaller.repro_command(result.seed) if found != plan else ""

    def _still_fails(self, plan: Plan, checker: str) -> bool:
        """Return whether a plan still violates `checker`. Always False after Ctrl-C."""
        if self._interrupted.requested:
            return False
        return any(failure.checker == checker for failure in without_gc(lambda: self._run(plan, False)).failures)

    def _progress(self, start: float, last: SeedResult) -> None:
        now = time.perf_counter()
        if last.failed:
            failure = last.failures[0]
            self._say(f"seed {last.seed} FAILS {failure.checker}: {failure.detail}")
        if now - self._last_progress_s >= PROGRESS_S:
            self._last_progress_s = now
            rate = self._report.seeds / (now - start)
            failed = len(self._report.failures)
            self._say(f"{self._report.seeds} seeds, {failed} failing, {rate:.1f} seeds/s")


def without_gc(run: Callable[[], SeedResult]) -> SeedResult:
    """Call `run` with the garbage collector disabled, so that finalisers cannot run in mid-simulation."""
    with gc_disabled():
        return run()


def shrink_plan(plan: Plan, fails: Callable[[Plan], bool], trials_max: int) -> Plan:
    """Return a plan that still fails, with as few faults as possible and FIFO scheduling if that suffices."""
    faults = shrink(plan.faults, lambda kept: fails(plan.with_faults(kept)), trials_max)
    smaller = plan.with_faults(faults)
    plain = smaller.with_policy("fifo")
    return plain if plain != smaller and fails(plain) else smaller


def _fault_indexes(drawn: tuple[Step, ...], kept: tuple[Step, ...]) -> tuple[int, ...]:
    """Return the indexes of the kept faults in the seed's original schedule."""
    numbers: list[int] = []
    for fault in kept:
        start = numbers[-1] + 1 if numbers else 0
        numbers.append(drawn.index(fault, start))
    return tuple(numbers)
