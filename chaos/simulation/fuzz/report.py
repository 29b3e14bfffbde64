"""The result of one seed, and the campaign report that ``skerry sim`` prints as text or JSON."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Callable, Sequence

from msgspec import Struct

from chaos.simulation.profile import Transport

FAILURES_SHOWN = 10
WEAK_FROM_SEEDS = 100
"""Coverage gaps are reported only for campaigns with at least this many seeds."""


class Failure(Struct, frozen=True):
    """A violated checker. `refs` identifies the evidence as ``node/incarnation/sequence`` trace events."""

    checker: str
    detail: str
    refs: tuple[str, ...] = ()


class SeedResult(Struct, frozen=True):
    """The result of running one plan.

    Attributes:
        unknown: The checkers that were inconclusive.
        sometimes: Whether each coverage point was reached.
        steps: The number of callbacks that the event loop ran.
        digest: The hash of the trace, or "" if it was not requested.
    """

    seed: int
    transport: Transport
    failures: tuple[Failure, ...]
    unknown: tuple[str, ...]
    sometimes: dict[str, bool]
    events: int
    steps: int
    virtual_ms: int
    replicas: int
    agents: int
    jobs: int
    faults: int
    digest: str = ""

    @property
    def failed(self) -> bool:
        """Whether any checker was violated."""
        return bool(self.failures)


class FailedSeed(Struct, frozen=True):
    """A failing seed, its first violated checker and the command that reproduces it."""

    seed: int
    checker: str
    detail: str
    repro: str
    all: tuple[Failure, ...]
    shrunk: str = ""
    """The command for a smaller run that fails the same checker, or ""."""


class DeterminismCheck(Struct, frozen=True):
    """The determinism check: how many seeds were rerun in another process, and which produced a different trace."""

    seeds: int
    differing: tuple[int, ...]


class Report(Struct, frozen=True):
    """The results of a campaign."""

    seeds: int
    failures: tuple[FailedSeed, ...]
    unknown: dict[str, int]
    """The number of seeds in which each checker was inconclusive."""
    sometimes: dict[str, int]
    """The number of seeds that reached each coverage point."""
    weak: tuple[str, ...]
    """Coverage points that no seed reached."""
    events: int
    steps: int
    virtual_s: float
    wall_s: float
    medians: dict[str, float]
    ranges: dict[str, tuple[float, float]]
    transports: dict[str, int]
    compared: DeterminismCheck | None = None
    interrupted: bool = False

    @property
    def ok(self) -> bool:
        """Whether all seeds passed and all reruns produced the same trace."""
        return not self.failures and not (self.compared and self.compared.differing)

    @property
    def undecided(self) -> bool:
        """Whether the campaign passed but some checker was inconclusive."""
        return self.ok and bool(self.unknown)


class ReportBuilder:
    """Accumulate results during a campaign. It keeps no traces, so memory use stays small."""

    def __init__(self, repro: Callable[[SeedResult], str]) -> None:
        self._repro = repro
        self.failures: list[FailedSeed] = []
        self._unknown = Counter[str]()
        self._sometimes = Counter[str]()
        self._transports = Counter[str]()
        self._sizes: dict[str, list[float]] = {
            name: [] for name in ("virtual_s", "replicas", "agents", "jobs", "faults", "events")
        }
        self._steps = 0
        self.digests: dict[int, str] = {}

    @property
    def seeds(self) -> int:
        """The number of seeds so far."""
        return len(self._sizes["events"])

    def add(self, result: SeedResult) -> None:
        """Count one seed."""
        if result.failed:
            first = result.failures[0]
            repro = self._repro(result)
            self.failures.append(FailedSeed(result.seed, first.checker, first.detail, repro, result.failures))
        self._unknown.update(result.unknown)
        self._sometimes.update({name: int(reached) for name, reached in result.sometimes.items()})
        self._transports[result.transport] += 1
        for name, values in self._sizes.items():
            values.append(result.virtual_ms / 1000 if name == "virtual_s" else getattr(result, name))
        self._steps += result.steps
        if result.digest:
            self.digests[result.seed] = result.digest

    def report(self, wall_s: float, *, compared: DeterminismCheck | None = None, interrupted: bool = False) -> Report:
        """Build the report."""
        sizes = {name: values for name, values in self._sizes.items() if values}
        never = [name for name, count in sorted(self._sometimes.items()) if not count]
        return Report(
            seeds=self.seeds,
            failures=tuple(self.failures),
            unknown=dict(sorted(self._unknown.items())),
            sometimes=dict(sorted(self._sometimes.items())),
            weak=tuple(never) if self.seeds >= WEAK_FROM_SEEDS else (),
            events=int(sum(self._sizes["events"])),
            steps=self._steps,
            virtual_s=round(sum(self._sizes["virtual_s"]), 3),
            wall_s=round(wall_s, 3),
            medians={name: round(statistics.median(values), 3) for name, values in sizes.items()},
            ranges={name: (min(values), max(values)) for name, values in sizes.items()},
            transports=dict(sorted(self._transports.items())),
            compared=compared,
            interrupted=interrupted,
        )


def format_report(report: Report) -> list[str]:
    """Format the report as lines of text."""
    lines = [
        f"{report.seeds} seeds, {report.events} events, {report.virtual_s:.0f} virtual seconds "
        f"in {report.wall_s:.1f} s ({_speed(report)} times real time)"
    ]
    lines += [
        f"  {name}: median {report.medians[name]:g}, {low:g} to {high:g}" for name, (low, high) in report.ranges.items()
    ]
    lines.append("  transports: " + ", ".join(f"{name} {count}" for name, count in report.transports.items()))
    if report.compared is not None:
        same = report.compared.seeds - len(report.compared.differing)
        lines.append(f"  run twice, with another hash seed: {same} of {report.compared.seeds} the same, byte for byte")
    lines += ["sometimes (seeds that reached it):"] + [
        f"  {count:>6}  {name}" for name, count in report.sometimes.items()
    ]
    lines += [f"weak: no seed reached {name}" for name in report.weak]
    lines += [f"undecided: {name} in {count} seeds" for name, count in report.unknown.items()]
    lines += _failures(report.failures)
    if report.compared and report.compared.differing:
        lines.append(f"NOT DETERMINISTIC: seeds {', '.join(map(str, report.compared.differing))}")
    if report.interrupted:
        lines.append("interrupted: this is what was found so far")
    lines.append("no violation" if report.ok else "NOT ok")
    return lines


def _speed(report: Report) -> str:
    return f"{report.virtual_s / report.wall_s:.0f}" if report.wall_s > 0 else "?"


def _failures(failures: Sequence[FailedSeed]) -> list[str]:
    lines = []
    for failed in failures[:FAILURES_SHOWN]:
        lines += [f"FAIL seed {failed.seed}: {failed.checker}: {failed.detail}", f"     again: {failed.repro}"]
        if failed.shrunk:
            lines.append(f"     shrunk: {failed.shrunk}")
    if len(failures) > FAILURES_SHOWN:
        lines.append(f"… and {len(failures) - FAILURES_SHOWN} more failing seeds")
    return lines
