"""The result of a scenario run, and the run directory that stores it.

```
runs/20260102T030405-minority-leader-seed2/
    scenario.toml   the scenario's text, before parameters are substituted
    trace/*.jsonl   the trace
    report.html     the report
    history.*       with a ``[system]``: the clients' history, and in ``output/`` the allocations' logs
    traffic.pcapng  with a ``[system]``: the packets between its members
    evidence.json   what else the verdict rests on; see `RunEvidence`
    junit.xml       the verdict, for CI
    result.json     the `RunResult`; written last, so it exists only for finished runs
```
"""

from __future__ import annotations

import contextlib
import itertools
import shutil
import tempfile
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct, field
from msgspec.structs import replace

from chaos.checkers import Finding
from chaos.errors import RunDirectoryError
from chaos.history.jepsen import Verdict
from chaos.params import Value
from chaos.redaction import hide_in
from chaos.verdict.claims import Claim, decide, objections, why_cut_short
from cluster.errors import FormatTooNew
from cluster.runtime.files import replace_file
from cluster.runtime.links import check_output
from cluster.serialization.stored import StoredFormat

RUNS: Final = "runs"
SCENARIO_FILE: Final = "scenario.toml"
TRACE_DIRECTORY: Final = "trace"
REPORT_FILE: Final = "report.html"
JUNIT_FILE: Final = "junit.xml"
RESULT_FILE: Final = "result.json"
RESULT_BYTES_MAX: Final = 8 << 20


class RunResult(Struct, frozen=True):
    """The result of `skerry chaos run`.

    Attributes:
        verdict: "pass", "fail" or "unknown" (the cluster was never healthy, or evidence is missing).
        reasons: Why the verdict is not "pass".
        sometimes: Which coverage points were reached.
        metrics: By name; None if there was nothing to measure. A side's metrics are named ``METRIC.SIDE``.
        trace: The trace directory.
        run: The run's ID. It prefixes the IDs of the run's client operations (``RUN.``), faults and jobs (``RUN-``).
        started_s: When the load started, in Unix seconds on the trace's clock. The trace of a long-lived cluster also
            holds earlier events.
        ended_s: When the load stopped.
        sides: The replicas that each side's clients used.
        budget: The scenario's limits on metrics.
        report: The path of ``report.html``.
        history: What the model says about the history of the ``[clients]``.
        notes: Remarks that do not change the verdict, such as traffic that a fault could not reach.
        failed: The names of the violated claims that are not waived.
        injected: The faults that began, by ID, such as ``{"f1": "isolate n2"}``.
        claims: What the run had to show. `verdict`, `reasons` and `failed` follow from them.
        differences: How a Compose system ran differently from Docker, in ways that could affect the verdict.
        test_commands: How often each command of the ``[suite]`` ran.
        has_system: Whether the run tested a ``[system]``, which Skerry hosted.
        interrupted: Whether a signal or a closed output cut the run short. Such a run never passes.
        ended_by: The claim whose violation ended the run early, or "". The metrics cover only the run until then.
        slowest_member: The member whose first write after the last heal gave ``client_recovery_ms``.
        syncs: With ``system.count_syncs``, the number of syncs of each member that made any.
        summary: What happened, as sentences by topic, such as "Faults". It is empty if no report was written.
    """

    scenario: str
    verdict: str
    reasons: tuple[str, ...]
    invariants: tuple[Finding, ...]
    sometimes: dict[str, bool]
    metrics: dict[str, int | None]
    trace: str
    run: str = ""
    lesson: str = ""
    backend: str = ""
    seed: int = 0
    started_s: float | None = None
    ended_s: float | None = None
    sides: dict[str, tuple[str, ...]] = field(default_factory=dict)
    budget: dict[str, int] = field(default_factory=dict)
    params: dict[str, Value] = field(default_factory=dict)
    settings: dict[str, Value] = field(default_factory=dict)
    breaks: tuple[str, ...] = ()
    report: str = ""
    notes: tuple[str, ...] = ()
    history: Verdict | None = None
    failed: tuple[str, ...] = ()
    injected: dict[str, str] = field(default_factory=dict)
    claims: tuple[Claim, ...] = ()
    differences: tuple[str, ...] = ()
    test_commands: dict[str, int] = field(default_factory=dict)
    has_system: bool = False
    interrupted: bool = False
    ended_by: str = ""
    slowest_member: str = ""
    syncs: dict[str, int] = field(default_factory=dict)
    summary: dict[str, str] = field(default_factory=dict)

    @property
    def unmet_claims(self) -> list[Claim]:
        """The claims that did not hold. The best explanation of the verdict is first; those that do not count, last."""
        ignored = [claim for claim in self.claims if not claim.counts and claim.status != "held"]
        return [*objections(self.claims), *ignored]

    @property
    def why_cut_short(self) -> str:
        """Why the run did not reach its end, or ""."""
        return why_cut_short(self.ended_by, is_interrupted=self.interrupted)

    @property
    def conclusion(self) -> str:
        """What a pass shows about the clients' data, or ""."""
        return self.history.summary if self.verdict == "pass" and self.history and self.history.ok else ""

    def is_shown_apart(self, claim: Claim) -> bool:
        """Return whether `history` or `invariants` has the claim's evidence in a richer form."""
        is_history = self.history is not None and claim.summary == self.history.summary
        return is_history or any(finding.name == claim.name for finding in self.invariants)

    def without_secrets(self) -> RunResult:
        """Return the result as it may be printed and stored. See `chaos.redaction`."""
        params = {name: hide_in(value, is_free=True) for name, value in self.params.items()}
        settings = {key: hide_in(value, is_free=True) for key, value in self.settings.items()}
        return replace(hide_in(self), params=params, settings=settings, trace=self.trace, report=self.report)

    def with_claims(self, claims: Sequence[Claim]) -> RunResult:
        """Return the result with these claims, and with the verdict that follows from them."""
        unmet = objections(claims)
        return replace(
            self,
            claims=tuple(claims),
            verdict=decide(claims),
            reasons=tuple(claim.reason for claim in unmet),
            failed=tuple(dict.fromkeys(claim.name for claim in unmet if claim.status == "violated")),
        )


RESULT_FORMAT: Final = StoredFormat(RunResult, 1)


def worst_verdict(results: Sequence[RunResult], planned: int = 0) -> str:
    """Return "fail" if any run failed, "pass" if all `planned` runs took place and passed, and otherwise "unknown"."""
    verdicts = {result.verdict for result in results}
    if "fail" in verdicts:
        return "fail"
    return "pass" if verdicts == {"pass"} and len(results) >= planned else "unknown"


def new_run_directory(runs: Path, label: str) -> Path:
    """Create and return ``RUNS/TIME-LABEL``, with a numeric suffix if that exists. See `prepare_run_directory`."""
    name = f"{time.strftime('%Y%m%dT%H%M%S')}-{label}"
    for number in itertools.count(1):
        directory = runs / (name if number == 1 else f"{name}-{number}")
        if not directory.exists():
            return prepare_run_directory(directory)
    raise AssertionError("the count has no end")


def prepare_run_directory(directory: Path) -> Path:
    """Create a run directory and return its absolute path.

    Raises:
        RunDirectoryError: The directory is not writable, or already holds a run.
        UnsafePath: See `check_output`.
    """
    check_output(directory)
    hint = "pass another --out"
    if any(next(directory.glob(pattern), None) for pattern in ("*.jsonl", "*/*.jsonl", f"*/{RESULT_FILE}")):
        raise RunDirectoryError(f"{directory} already contains a trace", hint=f"{hint}, or remove it first")
    try:
        directory.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=directory).close()
    except OSError as error:
        raise RunDirectoryError(f"cannot write to {directory}: {error.strerror or error}", hint=hint) from None
    return directory.absolute()


def write_result(directory: Path, result: RunResult) -> None:
    """Write ``result.json`` atomically."""
    replace_file(directory / RESULT_FILE, RESULT_FORMAT.encode_indented(result))


def publish_results(files: Iterable[Path], runs: Path, label: str, *, is_private_volume: bool = False) -> None:
    """Copy the files that exist to a new directory under a dashboard's `runs`. Raise OSError or a SkerryError."""
    copy = new_run_directory(runs, label)
    copy.chmod(0o755)
    for file in filter(Path.exists, files):
        target = copy / file.name
        target.touch(file.stat().st_mode & 0o666)  # files with payloads are private
        shutil.copyfile(file, target)
        if is_private_volume:  # the dashboard of the Compose cluster is another user, and the volume keeps others out
            target.chmod(0o644)


def read_result(directory: Path) -> RunResult | None:
    """Return the result in a run directory, or None if it has no readable one. Raises FormatTooNew."""
    if not (directory / RESULT_FILE).is_file():  # opening a FIFO would block
        return None
    try:
        with (directory / RESULT_FILE).open("rb") as file:
            return RESULT_FORMAT.decode(file.read(RESULT_BYTES_MAX), file.name)
    except (OSError, ValueError, RecursionError, msgspec.MsgspecError):
        return None


def list_runs(runs: Path, limit: int = 200) -> list[tuple[Path, RunResult]]:
    """Return the latest finished runs directly under `runs` as (directory, result), newest first."""
    directories = sorted((file.parent for file in runs.glob(f"*/{RESULT_FILE}")), reverse=True)[:limit]
    found = []
    for directory in directories:
        with contextlib.suppress(FormatTooNew):  # one such run must not hide the others
            if (result := read_result(directory)) is not None:
                found.append((directory, result))
    return found
