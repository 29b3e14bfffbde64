"""Print the result of a run: whether it passed, what happened, and where to look next."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from chaos.history.wording import COLUMNS, draw_cycles, operation_rows
from chaos.report.story.headlines import HOST
from chaos.scenario.results import RunResult
from chaos.trace.reader import CAPTURE_FILE
from chaos.trace.sentence import pluralise
from chaos.verdict.claims import Claim
from skerry.cli.common import print_findings
from skerry.cli.output import escape_controls, print_table


def print_result(result: RunResult, *, verbose: bool) -> None:
    """Print one run. Without `verbose`, the claims that held fold into one line, and the metrics are left out."""
    waived = ", ".join(claim.name for claim in result.claims if claim.waived)
    print(f"{result.scenario}: {result.verdict}" + (f" (waived: {waived})" if waived else ""))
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
    if (capture := Path(result.trace).parent / CAPTURE_FILE).is_file():
        _print_line(f"packets: {capture}")


def _print_metrics(result: RunResult) -> None:
    """Print the metrics of the whole run, then one line for each side of a partition, and one for each client.

    The three kinds are told apart by name: ``METRIC``, ``METRIC.SIDE`` and ``client_METRIC.ALLOCATION``.
    """
    measured = {name: value for name, value in result.metrics.items() if value is not None}
    for name, value in measured.items():
        if name == "client_recovery_ms":
            print(f"  {name} = {value} (slowest member: {result.slowest_member})")
        elif "." not in name:
            print(f"  {name} = {value}")

    for side, replicas in result.sides.items():
        of_side = {name.partition(".")[0]: value for name, value in measured.items() if name.endswith(f".{side}")}
        label = side if replicas == (side,) else f"{side} ({', '.join(replicas)})"
        print(f"  side {label}: {', '.join(f'{name} {value}' for name, value in of_side.items())}")

    clients: dict[str, list[str]] = {}
    for name, value in measured.items():
        metric, _, allocation = name.partition(".")
        if metric.startswith("client_") and allocation:
            clients.setdefault(allocation, []).append(f"{metric.removeprefix('client_')} {value}")
    for allocation, figures in clients.items():
        print(f"  client {allocation}: {', '.join(figures)}")
