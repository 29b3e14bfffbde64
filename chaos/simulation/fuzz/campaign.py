"""Run a campaign: many seeds, with progress, shrinking and a determinism check.

The results depend only on the arguments, and not on where or when each seed runs.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import islice

from msgspec import Struct
from msgspec.structs import replace

from chaos.errors import ScenarioInvalid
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
Progress = Callable[[str], None]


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


class SeedRun(Struct, frozen=True):
    """One run of a seed.

    Attributes:
        has_digest: Whether the result has the digest of the trace.
        is_rerun: It must run with another PYTHONHASHSEED, to expose a dependence on set order or object addresses.
    """

    seed: int
    options: RunOptions
    has_digest: bool = False
    is_rerun: bool = False

    def run(self, run_plan: RunPlan) -> SeedResult:
        """Run it in this process."""
        plan = self.options.apply(self.options.draw(self.seed))
        return without_gc(lambda: run_plan(plan, self.has_digest))


Execute = Callable[[SeedRun, Iterable[SeedRun]], SeedResult]
"""Returns the result of a run. It also gets those that will probably follow, and may raise KeyboardInterrupt."""


class Campaign:
    """Run a sequence of seeds and collect the results in a report.

    Args:
        execute: Runs one seed.
        options: Overrides from the command line.
        say: Called with each line of progress.
        time_left: Returns the end of a line of progress, given the number of runs that remain.
        shrink_trials: Maximum number of extra runs for shrinking the first failure. 0 disables shrinking.
        fail_fast: Stop at the first failing seed.
    """

    def __init__(
        self,
        execute: Execute,
        options: RunOptions,
        *,
        say: Progress,
        time_left: Callable[[int], str] = lambda _: "",
        shrink_trials: int = 0,
        fail_fast: bool = False,
    ) -> None:
        self._execute = execute
        self._options = options
        self._say = say
        self._time_left = time_left
        self._trials = shrink_trials
        self._fail_fast = fail_fast
        self._report = ReportBuilder(lambda result: options.repro_command(result.seed))
        self._last_progress_s = 0.0

    def run_seeds(self, seeds: Sequence[int], *, twice: Iterable[int] = ()) -> Report:
        """Run all seeds, and then those in `twice` again to compare their digests. An interruption ends it early."""
        self._last_progress_s = start = time.perf_counter()
        try:
            self._run_all(seeds, frozenset(twice))
            compared = self._compare() if self._report.digests else None
        except KeyboardInterrupt:
            return self._report.report(time.perf_counter() - start, interrupted=True)
        return self._report.report(time.perf_counter() - start, compared=compared)

    def _run_all(self, seeds: Sequence[int], twice: frozenset[int]) -> None:
        def runs_from(position: int) -> Iterable[SeedRun]:
            return (SeedRun(seed, self._options, has_digest=seed in twice) for seed in seeds[position:])

        for done, run in enumerate(runs_from(0), 1):
            result = self._execute(run, runs_from(done))
            self._report.add(result)
            if result.failed:
                failure = result.failures[0]
                self._say(f"seed {result.seed} FAILS {failure.checker}: {failure.detail}")
                if self._trials and len(self._report.failures) == 1:
                    # The next seeds keep the other workers busy meanwhile.
                    self._shrink(result, partial(runs_from, len(seeds) if self._fail_fast else done))
                if self._fail_fast:
                    break
            failed = len(self._report.failures)
            self._progress(f"{done}/{len(seeds)} seeds, {failed} failing", len(seeds) - done + len(twice))

    def _compare(self) -> DeterminismCheck:
        digests = self._report.digests
        reruns = [SeedRun(seed, self._options, has_digest=True, is_rerun=True) for seed in digests]
        differing = []
        for done, run in enumerate(reruns, 1):
            if self._execute(run, islice(reruns, done, None)).digest != digests[run.seed]:
                differing.append(run.seed)
            self._progress(f"{done}/{len(reruns)} seeds run twice", len(reruns) - done)
        return DeterminismCheck(len(digests), tuple(differing))

    def _shrink(self, result: SeedResult, upcoming: Callable[[], Iterable[SeedRun]]) -> None:
        """Report the command with the fewest faults that fails the same checker, with FIFO scheduling if possible."""
        plan, checker = self._options.apply(self._options.draw(result.seed)), result.failures[0].checker
        self._say(f"shrinking the {len(plan.faults)} faults of seed {result.seed}")

        def fails(options: RunOptions) -> bool:
            failures = self._execute(SeedRun(result.seed, options), upcoming()).failures
            has_failed = any(failure.checker == checker for failure in failures)
            if has_failed:  # at once, so that an interruption keeps it
                self._report.failures[0] = replace(self._report.failures[0], shrunk=options.repro_command(result.seed))
            return has_failed

        kept = shrink(range(len(plan.faults)), lambda kept: fails(replace(self._options, faults=kept)), self._trials)
        if plan.profile.policy != "fifo":
            fails(replace(self._options, faults=kept, policy="fifo"))

    def _progress(self, line: str, remaining: int) -> None:
        if time.perf_counter() - self._last_progress_s >= PROGRESS_S:
            self._last_progress_s = time.perf_counter()
            self._say(line + self._time_left(remaining))


def without_gc(run: Callable[[], SeedResult]) -> SeedResult:
    """Call `run` with the garbage collector disabled, so that finalisers cannot run in mid-simulation."""
    with gc_disabled():
        return run()
