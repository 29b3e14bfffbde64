"""Turn the trace of an experiment by hand into a run directory.

Usage: ``python -m skerry.dashboard.record TRACE DIRECTORY RUN SINCE_S UNTIL_S``.
"""

from __future__ import annotations

import sys
from pathlib import Path

from chaos.checkers.runner import check_trace, without_other_namespaces
from chaos.report.pages.page import write_report
from chaos.scenario.judging.expectations import invariant_claims
from chaos.scenario.metrics import metrics
from chaos.scenario.results import REPORT_FILE, SCENARIO_FILE, TRACE_DIRECTORY, RunResult, write_result
from chaos.trace.clients.writes import load_note
from chaos.trace.events import Trace
from chaos.trace.excerpt.checkpoint import Checkpoint, advance, write_trace
from chaos.trace.excerpt.compaction import compact
from chaos.trace.reader import read_trace
from cluster.errors import SkerryError
from cluster.telemetry.trace import hybrid_floor
from cluster.trace_codes import NoteCode


def record(source: Path, directory: Path, run: str, since_s: float, until_s: float) -> None:
    """Copy the trace in `source` between two Unix times, check it, and write the report and the result.

    `run` is the ID of the load to which the plots and metrics are limited, or "" to plot the whole trace.
    """
    (directory / SCENARIO_FILE).unlink(missing_ok=True)
    copy = directory / TRACE_DIRECTORY
    cut_hlc = hybrid_floor(int(since_s * 1e9))
    # Processes flush at different moments, so the ends of their files have effects that lack their causes.
    whole = Trace(event for event in advance(Checkpoint(), source, cut_hlc).events if event.ms <= until_s * 1000)
    own_run = run or "dashboard"  # without an ID, the logs of other runs would be kept
    write_trace(without_other_namespaces(compact(whole, cut_hlc, run=own_run), own_run, ["default"]), copy)
    trace = read_trace(copy)
    checked = check_trace(trace)
    started = load_note(trace, run, NoteCode.LOAD_STARTED)
    result = RunResult(
        scenario="dashboard",
        verdict="unknown",
        reasons=(),
        invariants=checked.invariants,
        sometimes={},
        metrics=metrics(trace, run) if run else {},
        trace=str(copy),
        run=run,
        lesson="Faults injected by hand. The verdict covers the invariants only.",
        backend="proxy",
        started_s=None if started is None else started.t,
        report=str(directory / REPORT_FILE),
    ).with_claims(invariant_claims(checked) if checked.ok or checked.violated else ())
    write_report(trace, result, directory / REPORT_FILE)
    write_result(directory, result)


if __name__ == "__main__":
    try:
        record(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3], float(sys.argv[4]), float(sys.argv[5]))
    except (SkerryError, OSError) as error:
        sys.exit(str(error))
