"""``skerry trace check|explain|fetch|view``."""

from __future__ import annotations

from pathlib import Path

import click
import msgspec

from skerry.cli.common import (
    REFS_SHOWN,
    Target,
    output_option,
    print_findings,
    print_json,
    progress,
    target_options,
    verbose_option,
)
from skerry.errors import FAILED, OK, UsageError


@click.group()
def trace() -> None:
    """Check, explain and view a recorded run (a directory of *.jsonl files)."""


@trace.command()
@click.argument("directory", type=click.Path(path_type=Path))
@output_option
@verbose_option
def check(directory: Path, output: str, verbose: bool) -> int:
    """Check the trace in DIRECTORY against every invariant.

    Exits 1 when an invariant is violated or none could be checked. An invariant without evidence is counted as
    "not checked", never as passed. A trace without faults or operations is reported as weak.
    """
    from chaos.checkers.runner import check_directory

    result = check_directory(directory)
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
@click.option(
    "--out", required=True, type=click.Path(path_type=Path, file_okay=False), help="Directory to download into."
)
@target_options
def fetch(target: Target, out: Path) -> int:
    """Download the trace of a remote cluster through its API.

    Files that were partly downloaded before are resumed.
    """
    import asyncio

    from skerry.client.trace_fetch import fetch_trace

    found = asyncio.run(fetch_trace(target.addresses, token=target.token, out=out))
    for url in found.unreachable:
        progress(f"{url} is unreachable; its files are missing unless another replica has them")
    if target.output == "json":
        print_json(msgspec.to_builtins(found))
    else:
        print(f"{found.trace}: {found.files} files, {found.new_bytes} new bytes")
    return OK if not found.unreachable else FAILED


@trace.command()
@click.argument("directory", type=click.Path(path_type=Path))
@output_option
@verbose_option
def explain(directory: Path, output: str, verbose: bool) -> int:
    """Summarize the trace in DIRECTORY in plain sentences.

    With --verbose, each sentence lists the IDs of its events.
    """
    from chaos.explain.summary import explain_directory

    sentences = explain_directory(directory)
    if output == "json":
        print_json({"sentences": msgspec.to_builtins(sentences)})
        return OK
    for sentence in sentences:
        more = f" +{len(sentence.refs) - REFS_SHOWN}" if len(sentence.refs) > REFS_SHOWN else ""
        print(f"{sentence.text}  [{', '.join(sentence.refs[:REFS_SHOWN])}{more}]" if verbose else sentence.text)
    if not sentences:
        progress("the trace has no notable events")
    return OK


@trace.command()
@click.argument("directory", type=click.Path(path_type=Path))
@click.option("--out", type=click.Path(path_type=Path, dir_okay=False), required=True, help="The HTML file to write.")
@output_option
def view(directory: Path, out: Path, output: str) -> int:
    """Render the trace in DIRECTORY as an HTML timeline.

    The page shows messages, faults and their causes. It is self-contained and works offline.
    """
    from chaos.view.page import view_directory

    try:
        size_bytes = view_directory(directory, out)
    except OSError as error:
        raise UsageError(f"cannot write {out}: {error.strerror or error}", hint="pass another --out") from None
    if output == "json":
        print_json({"path": str(out.absolute()), "bytes": size_bytes})
    else:
        print(f"{out} ({size_bytes / 1000:.0f} kB): open it in a browser")
    return OK
