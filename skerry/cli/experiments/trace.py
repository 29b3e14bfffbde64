"""``skerry trace check|diff|explain|export|fetch|view``."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from pathlib import Path

import click
import msgspec

from chaos.checkers.runner import check_trace
from chaos.errors import TraceUnreadable
from chaos.report.follow.lives import find_life, writes_in_doubt
from chaos.report.pages.page import view_directory
from chaos.report.story.diff import ComparedRun, diff_runs, format_diff
from chaos.report.story.headlines import headlines
from chaos.report.story.summary import explain_trace
from chaos.scenario.results import TRACE_DIRECTORY, read_result
from chaos.trace.clock import run_clock, run_since_s
from chaos.trace.events import Trace
from chaos.trace.export import FORMATS
from chaos.trace.reader import damage, read_trace, unexplained_truncations
from chaos.trace.sentence import Sentence, pluralise
from skerry.cli.common import REFS_SHOWN, Target, output_option, print_findings, target_options, verbose_option
from skerry.cli.output import echo, print_json, progress
from skerry.cli.paths import OUTPUT_DIRECTORY, OUTPUT_FILE
from skerry.client.trace_fetch import fetch_trace
from skerry.errors import FAILED, OK, TraceTruncated, UsageError

WARNINGS_SHOWN = 10


@click.group()
def trace() -> None:
    """Check, explain, view, compare and export recorded runs.

    DIRECTORY is a run directory, or a directory of *.jsonl files. A truncated trace causes a warning, and a corrupt or
    empty one an error.

    \b
    Examples:
      skerry trace explain skerry-dev/trace
    """


def _read(directory: Path) -> Trace:
    """Read a trace, and warn on standard error about missing events."""
    found = read_trace(directory)
    if not found.events:
        raise TraceUnreadable(f"the trace in {directory} has no events", hint="its files are empty or truncated")
    warnings = damage(found)
    for warning in warnings[:WARNINGS_SHOWN]:
        progress(f"warning: {directory}: {warning}")
    if len(warnings) > WARNINGS_SHOWN:
        progress(f"warning: {directory}: {len(warnings) - WARNINGS_SHOWN} more parts of the trace are missing")
    return found


@trace.command()
@click.argument("directory", type=click.Path(path_type=Path))
@output_option
@verbose_option
def check(directory: Path, output: str, verbose: bool) -> int:
    """Check the trace in DIRECTORY against every invariant.

    Exits 1 when an invariant is violated or none could be checked. An invariant without evidence is counted as
    "not checked", never as passed. A trace without faults or operations is reported as weak. Exits 6 when
    nothing is violated but a file is truncated, unless a crash of its process explains that.

    \b
    Examples:
      skerry trace check skerry-dev/trace
    """
    found = _read(directory)
    result = check_trace(found)
    if not result.violated and (truncated := unexplained_truncations(found)):
        raise TraceTruncated(
            f"the rest of the trace violates no invariant, but {truncated[0]} is truncated",
            hint="copy or fetch the trace again, after the cluster has stopped",
        )
    if output == "json":
        print_json(msgspec.to_builtins(result))
        return OK if result.ok else FAILED
    print(f"{result.events} events of {directory}")
    print_findings(result.invariants, verbose=verbose)
    for reason in result.weak:
        print(f"weak: {reason}")
    problem = "an invariant is violated" if result.violated else "the trace has no cluster activity to check"
    print("every invariant that could be checked holds" if result.ok else f"NOT ok: {problem}")
    return OK if result.ok else FAILED


@trace.command()
@click.option("--out", required=True, type=OUTPUT_DIRECTORY, help="Directory to download into.")
@target_options
def fetch(target: Target, out: Path) -> int:
    """Download the trace of a remote cluster through its API.

    Files that were partly downloaded before are resumed.

    \b
    Examples:
      skerry trace fetch --out out/trace
    """
    found = asyncio.run(fetch_trace(target.addresses, token=target.token, out=out, connection=target.connection()))
    for url in found.unreachable:
        progress(f"{url} is unreachable; its files are missing unless another replica has them")
    if target.output == "json":
        print_json(msgspec.to_builtins(found))
    else:
        print(f"{found.trace}: {found.files} files, {found.new_bytes} new bytes")
    return OK if not found.unreachable else FAILED


@trace.command()
@click.argument("directory", type=click.Path(path_type=Path))
@click.option("--skerry", "with_skerry", is_flag=True, help="In a run with a [system], also tell Skerry's own story.")
@click.option("--follow", metavar="NAME", help="Tell only the life of this node, allocation or request ID.")
@click.option("--in-doubt", is_flag=True, help="List the writes whose clients got no outcome, or a provisional one.")
@output_option
@verbose_option
def explain(directory: Path, with_skerry: bool, follow: str | None, in_doubt: bool, output: str, verbose: bool) -> int:
    """Summarize the trace in DIRECTORY in a few lines, then tell the whole run in plain sentences.

    The story states every fault and outage. It names a cause only if the trace supports it. With --verbose, each
    sentence lists the IDs of its events.

    \b
    Examples:
      skerry trace explain skerry-dev/trace
      skerry trace explain skerry-dev/trace --follow web.0
    """
    if follow is not None and in_doubt:
        raise UsageError("--follow and --in-doubt cannot be combined", hint="list the writes first, then follow one")
    found = _read(directory)
    result = read_result(directory.parent if directory.name == TRACE_DIRECTORY else directory)
    run, started_s = ("", None) if result is None else (result.run, result.started_s)
    if follow is not None:
        return _follow(found, run, follow, output, verbose=verbose)
    if in_doubt:
        return _list_doubts(found, run, output)
    history, claims = (None, ()) if result is None else (result.history, result.claims)
    summary = headlines(found, since_s=run_since_s(found, run, started_s), run=run, history=history)
    sentences = [
        sentence for sentence in explain_trace(found, run, history, claims) if with_skerry or not sentence.is_background
    ]
    if output == "json":
        print_json(msgspec.to_builtins({"summary": summary, "sentences": sentences}))
        return OK
    for line in summary:
        echo(f"{line.label + ':':<13} {line.text}")
    print()
    _print_sentences(sentences, verbose=verbose)
    return OK


def _follow(found: Trace, run: str, name: str, output: str, *, verbose: bool) -> int:
    life = find_life(found, name)
    if life is None:
        hint = "name a node such as a1, an allocation such as web.0, or a request ID from --in-doubt"
        raise UsageError(f"the trace has no node, allocation or write named {name!r}", hint=hint)
    zero_ms = _zero_ms(found, run)
    sentences = [
        Sentence(step.text, (step.event.ref,), step.event.ms / 1000, offset_s=(step.event.ms - zero_ms) / 1000)
        for step in life.steps
    ]
    if output == "json":
        followed = {"kind": life.kind, "id": life.id, "outcome": life.outcome, "sentences": sentences}
        print_json(msgspec.to_builtins(followed))
        return OK
    echo(f"{life.kind.capitalize()} {life.id}{': ' if life.outcome else ''}{life.outcome}")
    _print_sentences(sentences, verbose=verbose)
    return OK


def _list_doubts(found: Trace, run: str, output: str) -> int:
    doubts, zero_ms = writes_in_doubt(found, run), _zero_ms(found, run)
    rows = [
        {
            "id": doubt.life.id,
            "job": doubt.attempt.sent.text("key"),
            "offset_s": (doubt.attempt.sent.ms - zero_ms) / 1000,
            "answer": doubt.answer,
            "outcome": doubt.life.outcome,
        }
        for doubt in doubts
    ]
    if output == "json":
        print_json({"writes": rows})
        return OK
    for row in rows:
        echo("{offset_s:8.3f} s  {id} ({job}): the client got {answer}; {outcome}".format_map(row))
    echo(f"{pluralise(len(rows), 'write was', 'writes were').capitalize()} in doubt.")
    return OK


def _zero_ms(found: Trace, run: str) -> int:
    clock = run_clock(found, run)
    return (found.first if clock is None else clock.zero).ms


def _print_sentences(sentences: Sequence[Sentence], *, verbose: bool) -> None:
    for sentence in sentences:
        more = f" +{len(sentence.refs) - REFS_SHOWN}" if len(sentence.refs) > REFS_SHOWN else ""
        evidence = ", ".join(sentence.refs[:REFS_SHOWN])
        echo(f"{sentence.line}  [{evidence}{more}]" if evidence and verbose else sentence.line)


@trace.command()
@click.argument("directory", type=click.Path(path_type=Path))
@click.option("--out", type=OUTPUT_FILE, required=True, help="The HTML file to write.")
@output_option
def view(directory: Path, out: Path, output: str) -> int:
    """Render the trace in DIRECTORY as an HTML report.

    The page has a summary, plots, a playback of the run, and a timeline of messages, faults and their causes. For a
    run directory of `chaos run`, it also has the verdict. It is self-contained and works offline.

    \b
    Examples:
      skerry trace view skerry-dev/trace --out run.html
    """
    try:
        size_bytes = view_directory(directory, out, _read)
    except OSError as error:
        raise UsageError(f"cannot write {out}: {error.strerror or error}", hint="pass another --out") from None
    if output == "json":
        print_json({"path": str(out.absolute()), "bytes": size_bytes})
    else:
        print(f"{out} ({size_bytes / 1000:.0f} kB): open it in a browser")
    return OK


@trace.command()
@click.argument("a", type=click.Path(path_type=Path))
@click.argument("b", type=click.Path(path_type=Path))
@output_option
def diff(a: Path, b: Path, output: str) -> int:
    """Show how the runs in the directories A and B differ.

    Prints the first divergence, then the faults, leaders, outages and metrics of both. Lines of A start with "-", and
    lines of B with "+". Run directories also contribute their verdicts. Exits 0 whether or not the runs differ.

    \b
    Examples:
      skerry trace diff runs/first runs/second
    """
    found = diff_runs(_compared(a), _compared(b))
    if output == "json":
        print_json(msgspec.to_builtins(found))
    else:
        print("\n".join([f"--- A: {a}", f"+++ B: {b}", "", *format_diff(found)]))
    return OK


def _compared(directory: Path) -> ComparedRun:
    found = _read(directory)
    result = read_result(directory.parent if directory.name == TRACE_DIRECTORY else directory)
    if result is None:
        return ComparedRun(found)
    since_s = run_since_s(found, result.run, result.started_s)
    return ComparedRun(found, since_s, {"verdict": result.verdict, "seed": result.seed, **result.metrics})


@trace.command()
@click.argument("directory", type=click.Path(path_type=Path))
@click.option(
    "--format", "format_", type=click.Choice(["perfetto", "shiviz", "csv"]), required=True, help="The file format."
)
@click.option("--out", type=OUTPUT_FILE, help="The file to write.  [default: standard output]")
def export(directory: Path, format_: str, out: Path | None) -> int:
    """Convert the trace in DIRECTORY for another tool.

    perfetto is JSON for the Perfetto UI, with roles, faults, outages, writes and message arrows. shiviz is a log with
    vector clocks, to upload to ShiViz. csv has one row per event.

    \b
    Examples:
      skerry trace export skerry-dev/trace --format perfetto --out run.json
    """
    found = _read(directory)
    if out is None:
        FORMATS[format_](found, sys.stdout)
        return OK
    try:
        with out.open("w", encoding="utf-8", newline="") as file:
            FORMATS[format_](found, file)
    except OSError as error:
        raise UsageError(f"cannot write {out}: {error.strerror or error}", hint="pass another --out") from None
    progress(f"wrote {len(found.events)} events to {out}")
    return OK
