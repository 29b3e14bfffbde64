"""Run variants through ``skerry chaos run``, and compare each verdict with the store's own ground truth."""

from __future__ import annotations

import contextlib
import enum
import json
import os
import queue
import shutil
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from benchmarks.calibration.program.safety import stale_reads
from benchmarks.calibration.program.witness import MARKER
from benchmarks.calibration.variants import Variant, write_scenario
from chaos.verdict.claims import NO_CRASH
from cluster.serialization.stored import FORMAT_FIELD
from testbed.clusters.dev_cluster import CliCluster
from testbed.clusters.isolated_cluster import IsolatedCluster, isolated_cluster

RUNS_PER_CLUSTER = 6
"""Limits how many runs a damaged cluster can affect."""
RUN_TIMEOUT_S = 300
SPIN = "import os, sys\nwhile os.getppid() == int(sys.argv[1]): sum(range(100_000))"
"""A busy loop that ends with its parent, even after SIGKILL."""


class Score(enum.StrEnum):
    """How a verdict compares with the ground truth."""

    RIGHT = "right"
    FALSE_PASS = "false pass"  # noqa: S105
    FALSE_FAILURE = "false failure"
    UNKNOWN = "unknown"
    NOT_MANIFESTED = "not manifested"
    ERROR = "no result"


class Outcome(msgspec.Struct, frozen=True):
    """One run of a variant.

    Attributes:
        verdict: None if the run wrote no result, or if ``skerry chaos judge`` gives another one.
        damage: The store's ``BUG:`` lines.
        after_crash_s: The time from the first crash that violated `no-crash` until the command had exited.
    """

    name: str
    expected: str
    verdict: str | None
    reasons: list[str]
    failed: list[str]
    damage: list[str]
    elapsed_s: float
    after_crash_s: float | None = None

    @property
    def score(self) -> Score:
        """The run's score. A bug without proof of damage says nothing about the verdict, whichever that is."""
        if self.verdict is None:
            return Score.ERROR
        if self.expected == "fail" and not self.damage:
            return Score.NOT_MANIFESTED
        if self.verdict == "unknown":
            return Score.UNKNOWN
        if self.verdict == self.expected:
            return Score.RIGHT
        return Score.FALSE_PASS if self.verdict == "pass" else Score.FALSE_FAILURE

    @property
    def is_wrong(self) -> bool:
        """Whether the verdict is false or missing."""
        return self.score in (Score.FALSE_PASS, Score.FALSE_FAILURE, Score.ERROR)

    def __str__(self) -> str:
        details = self.failed if self.score == Score.RIGHT else [*self.failed, *self.reasons, *self.damage[:1]]
        if self.after_crash_s is not None:
            details = [*details, f"verdict {self.after_crash_s:.1f} s after the crash"]
        summary = f"{self.name:<27} {self.verdict or '-':<8} {self.score:<15} {self.elapsed_s:3.0f} s"
        return f"{summary}  {'; '.join(map(str, details))}".rstrip()


def calibration_cluster(directory: Path) -> contextlib.AbstractContextManager[IsolatedCluster]:
    """Run the smallest cluster for the variants. Faults also separate the workloads of a single node."""
    return isolated_cluster(directory, "--no-gateway", agents=1)


def run_variant(variant: Variant, cluster: CliCluster, directory: Path) -> Outcome:
    """Run one variant, from the thread that started `cluster`. Its files go to `directory`."""
    scenario = write_scenario(variant, directory / "scenario")
    run_directory = directory / "run"
    shutil.rmtree(run_directory, ignore_errors=True)
    command = [sys.executable, "-m", "skerry", "chaos", "run", str(scenario), "--out", str(run_directory)]
    console_path = directory / "console.log"
    started_s = time.monotonic()
    with console_path.open("w") as console:
        try:
            subprocess.run(command, stdout=console, stderr=console, env=cluster.environment, timeout=RUN_TIMEOUT_S)  # noqa: S603
        except subprocess.TimeoutExpired:
            print(f"the run did not end within {RUN_TIMEOUT_S} s", file=console)
    ended_unix_s, elapsed_s = time.time(), time.monotonic() - started_s
    try:
        result = json.loads((run_directory / "result.json").read_bytes())
    except FileNotFoundError:
        result = {"verdict": None, "reasons": console_path.read_text().splitlines()[-3:]}
    else:
        if difference := _judge_again(run_directory, result):
            result |= {"verdict": None, "reasons": [difference]}
    lines = [line for log in sorted(run_directory.glob("output/*.log")) for line in log.read_text().splitlines()]
    failures = {claim["name"]: claim for claim in result.get("claims", []) if claim["name"] in result["failed"]}
    return Outcome(
        name=variant.name,
        expected=variant.expected,
        verdict=result["verdict"],
        reasons=result.get("reasons", []),
        failed=result.get("failed", []),
        damage=[line[line.index(MARKER) :] for line in lines if MARKER in line] + stale_reads(lines),
        elapsed_s=round(elapsed_s, 1),
        after_crash_s=round(ended_unix_s - failures[NO_CRASH]["at_s"], 1) if NO_CRASH in failures else None,
    )


def _judge_again(run_directory: Path, saved: dict[str, object]) -> str:
    """Describe how a new judgement of a run differs from its saved result, or return ""."""
    command = [sys.executable, "-m", "skerry", "chaos", "judge", str(run_directory), "-o", "json"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=RUN_TIMEOUT_S)  # noqa: S603
    again = json.loads(done.stdout or "{}")
    # The format number belongs to the file, and is not printed.
    changed = [field for field in saved if field != FORMAT_FIELD and again.get(field) != saved[field]]
    return f"judging it again changed {', '.join(changed)}: {done.stderr.strip()}" if changed else ""


def run_bench(
    variants: Sequence[Variant], out: Path, *, busy: int, parallel: int, say: Callable[[str], None]
) -> list[Outcome]:
    """Run every variant once, on `parallel` clusters at a time and beside `busy` spinning processes."""
    pending: queue.SimpleQueue[Variant] = queue.SimpleQueue()
    for variant in variants:
        pending.put(variant)
    outcomes: dict[str, Outcome] = {}
    stopping = threading.Event()

    def use_cluster(cluster: CliCluster) -> None:
        for _ in range(RUNS_PER_CLUSTER):
            if stopping.is_set():
                return
            try:
                variant = pending.get_nowait()
            except queue.Empty:
                return
            outcome = run_variant(variant, cluster, out / variant.name)
            outcomes[variant.name] = outcome
            say(str(outcome))
            if outcome.verdict is None:
                return  # the run may have left its system behind

    def work() -> None:
        while not pending.empty() and not stopping.is_set():
            with TemporaryDirectory(prefix="skerry-calib-") as place, calibration_cluster(Path(place)) as cluster:
                use_cluster(cluster)

    with _busy_processes(busy), ThreadPoolExecutor(parallel) as pool:
        try:
            workers = [pool.submit(work) for _ in range(min(parallel, len(variants)))]
            for worker in workers:
                worker.result()
        finally:
            stopping.set()
    return [outcomes[variant.name] for variant in variants]


@contextlib.contextmanager
def _busy_processes(count: int) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for _ in range(count):
            process = stack.enter_context(subprocess.Popen([sys.executable, "-c", SPIN, str(os.getpid())]))  # noqa: S603
            stack.callback(process.kill)
        yield


def markdown_table(outcomes: Sequence[Outcome]) -> str:
    """Count the runs with each score, and name the variants whose verdict was not right."""
    lines = ["| Score | Bugs | Correct variants | Names |", "| --- | ---: | ---: | --- |"]
    for score in Score:
        scored = [outcome for outcome in outcomes if outcome.score == score]
        bugs = sum(outcome.expected == "fail" for outcome in scored)
        names = "" if score == Score.RIGHT else ", ".join(outcome.name for outcome in scored)
        lines.append(f"| {score.capitalize()} | {bugs} | {len(scored) - bugs} | {names} |")
    if delays_s := [outcome.after_crash_s for outcome in outcomes if outcome.after_crash_s is not None]:
        figures = f"median {statistics.median(delays_s):.1f} s, maximum {max(delays_s):.1f} s"
        lines += ["", f"From the crash to the verdict, in {len(delays_s)} runs: {figures}."]
    return "\n".join(lines)
