"""``skerry chaos judge``, and printing a result: whether it passed, what happened, and where to look next."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import click
import msgspec
from msgspec.structs import replace

from chaos.history.wording import COLUMNS, draw_cycles, operation_rows
from chaos.report.pages.report import run_headlines
from chaos.report.story.headlines import HOST
from chaos.scenario.judging.judgement import judge_directory
from chaos.scenario.results import REPORT_FILE, RunResult
from chaos.trace.reader import CAPTURE_FILE
from chaos.trace.sentence import pluralise
from chaos.verdict.claims import Claim
from skerry.cli.common import describe_lacking, output_option, print_findings, verbose_option
from skerry.cli.output import escape_controls, print_json, print_table, progress
from skerry.errors import FAILED, OK, UNKNOWN

EXIT_BY_VERDICT = {"pass": OK, "fail": FAILED, "unknown": UNKNOWN}


@click.command("judge")
@click.argument("directory", type=click.Path(path_type=Path))
@verbose_option
@output_option
def judge_saved_run(directory: Path, verbose: bool, output: str) -> int:
    """Decide the verdict of the run in DIRECTORY again, without a cluster.

    It applies this version's rules to the saved trace, history and evidence, and says if the verdict differs from the
    saved one. It changes no file, and does not run the scenario's check again. In a run of an older version, a claim
    that cannot be decided again keeps its saved result.

    Exit codes: 0 all claims held; 1 one was violated; 6 one could not be decided.

    \b
    Examples:
      skerry chaos judge runs/20260102T030405-minority-leader-seed2
    """
    result, trace, remarks = judge_directory(directory.absolute())
    summary = {line.label: line.text for line in run_headlines(trace, result, result.invariants)}
    report = directory.absolute() / REPORT_FILE
    result = replace(result, summary=summary, report=str(report) if report.is_file() else "")
    if output == "json":
        print_json(msgspec.to_builtins(result))
    else:
        print_result(result, verbose=verbose)
    if output == "json" or not verbose:  # --verbose lists them with the other invariants
        remarks += describe_lacking(result.invariants)
    for remark in remarks:
        progress(remark)
    return EXIT_BY_VERDICT[result.verdict]


def print_result(result: RunResult, *, verbose: bool) -> None:
    """Print one run. Without `verbose`, the claims that held fold into one line, and the metrics are left out."""
    waived = ", ".join(claim.name for claim in result.claims if claim.waived)
    print(escape_controls(f"{result.scenario}: {result.verdict}" + (f" (waived: {waived})" if waived else "")))
    # After an early end, most claims are undecided for one reason, and would bury the violation.
    folded = [claim for claim in result.claims if claim.is_cut_short and result.ended_by and not verbose]
    _print_claims(result, [claim for claim in result.unmet_claims if not (folded and claim.is_cut_short)])
    if folded:
        _print_line(f"{pluralise(len(folded), 'claim')} could not be decided, because the run ended early.")
    if result.conclusion:
        _print_line(result.conclusion)
    for label, text in result.summary.items():
        if verbose or label != HOST:
            _print_line(f"{label}: {text}")
    if (history := result.history) is not None:
        for line in draw_cycles(history.cycles):
            print(escape_controls(line))
        if history.operations:
            print_table(COLUMNS, operation_rows(history.operations))
    # A difference from Docker may explain a failure. After a pass, its count is enough.
    folds_differences = result.verdict == "pass" and not verbose
    _print_remarks(result, () if folds_differences else result.differences)

    held = [claim for claim in result.claims if claim.status == "held"]
    if verbose:
        _print_claims(result, held)
        _print_details(result)
    elif held:
        others = "other " if result.unmet_claims else ""
        listed = "all claims and metrics"
        if folds_differences and result.differences:
            listed += f", and {pluralise(len(result.differences), 'difference')} from Docker"
        _print_line(f"{pluralise(len(held), f'{others}claim')} held. --verbose lists {listed}.")
    if result.report or result.trace:  # a run that passes on another machine returns neither
        _print_line(f"report: {result.report}" if result.report else f"trace: {result.trace}")


def _print_line(text: str) -> None:
    print(f"  {escape_controls(text)}")


def _print_claims(result: RunResult, claims: Sequence[Claim]) -> None:
    width = max((len(claim.label) for claim in claims), default=0)
    for claim in claims:
        text = claim.summary if claim.summary.startswith(claim.name) else f"{claim.name}: {claim.summary}"
        _print_line(f"{claim.label:{width}}  {text}")
        for line in () if result.is_shown_apart(claim) else claim.evidence:
            _print_line(f"{'':{width}}    {line}")


def _print_remarks(result: RunResult, differences: Sequence[str]) -> None:
    """Print what weakens the verdict."""
    if result.breaks:
        _print_line(f"note: this run had a deliberate bug switched on: --break {', '.join(result.breaks)}")
    for claim in result.claims:
        for line in claim.warning_lines:
            _print_line(line)
    for note in result.notes:
        _print_line(f"note: {note}")
    if differences:
        _print_line("differences from Docker:")
    for difference in differences:
        _print_line(f"  {difference}")


def _print_details(result: RunResult) -> None:
    if (history := result.history) is not None:
        _print_line(f"history: {', '.join(f'{name} {count}' for name, count in history.counts.items())}")
    # These invariants say nothing about the user's software.
    label = "Skerry's own invariants" if result.has_system else "invariants"
    print_findings(result.invariants, "  ", verbose=True, label=label)
    _print_metrics(result)
    if result.report:
        _print_line(f"trace: {result.trace}")
    if result.trace and (capture := Path(result.trace).parent / CAPTURE_FILE).is_file():
        _print_line(f"packets: {capture}")


def _print_metrics(result: RunResult) -> None:
    """Print the metrics of the whole run, then one line for each side of a partition, and one for each client.

    The three kinds are told apart by name: ``METRIC``, ``METRIC.SIDE`` and ``client_METRIC.ALLOCATION``.
    """
    measured = {name: value for name, value in result.metrics.items() if value is not None}
    for name, value in measured.items():
        if name == "client_recovery_ms":
            _print_line(f"{name} = {value} (slowest member: {result.slowest_member})")
        elif "." not in name:
            _print_line(f"{name} = {value}")

    for side, replicas in result.sides.items():
        of_side = {name.partition(".")[0]: value for name, value in measured.items() if name.endswith(f".{side}")}
        label = side if replicas == (side,) else f"{side} ({', '.join(replicas)})"
        _print_line(f"side {label}: {', '.join(f'{name} {value}' for name, value in of_side.items())}")

    clients: dict[str, list[str]] = {}
    for name, value in measured.items():
        metric, _, allocation = name.partition(".")
        if metric.startswith("client_") and allocation:
            clients.setdefault(allocation, []).append(f"{metric.removeprefix('client_')} {value}")
    for allocation, figures in clients.items():
        _print_line(f"client {allocation}: {', '.join(figures)}")
