"""``skerry logs``: print or follow the output of allocations."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import click

from scheduler.model.responses.logs import Line, LogPage
from skerry.cli.common import Target, call, namespaced_argument, note_provisional, target_options
from skerry.cli.completion import complete_jobs
from skerry.cli.output import escape_controls, print_json, progress
from skerry.client.client import Client
from skerry.errors import ApiError, UsageError

NO_LOGS = "the attempt did not start, or its node has deleted the output; see `skerry job show`"
CONTINUES = " [line continues]"
FOLLOW_WAIT_MS = 750
"""Shorter than the first restart backoff, so a quiet allocation does not hide the restart of another."""
LINES_MAX = 10_000
MISSING_PAUSE_S = 0.5


@click.command()
@namespaced_argument("target_name", "ALLOCATION|JOB", shell_complete=complete_jobs)
@click.option("-f", "--follow", is_flag=True, help="Keep printing, across restarts, until the job ends or is stopped.")
@click.option("--tail", type=click.IntRange(min=0), help="Start with this many of each allocation's last lines.")
@click.option("--times", is_flag=True, help="Print when each line was written. <TIME means at some point before TIME.")
@click.option("-c", "--container", metavar="NAME", help="Print the output of this container.  [default: the main one]")
@click.option("-p", "--previous", is_flag=True, help="Print the output from before the last restart.")
@click.option("--raw", is_flag=True, help="Reproduce one allocation's stdout and stderr byte for byte.")
@target_options
def logs(
    target: Target,
    target_name: str,
    follow: bool,
    tail: int | None,
    times: bool,
    container: str | None,
    previous: bool,
    raw: bool,
) -> int:
    """Print the logs of one allocation, or of all allocations of a job.

    Lines longer than 16 KiB are split, and each part but the last ends with "[line continues]".
    With -o json, prints one object, or one object per line when following.

    \b
    Examples:
      skerry logs web --follow --tail 20
      skerry logs web.0 --previous
    """
    as_json = target.output == "json"
    if raw and (as_json or times or tail is not None):
        raise UsageError("--raw cannot be combined with --tail, --times or -o json", hint="pipe it into another tool")
    collected: list[Line] = []

    def show(lines: list[Line]) -> None:
        if as_json and not follow:
            collected.extend(lines)
            return
        for line in lines:
            print_json(line) if as_json else _print_line(line, times)
        sys.stdout.flush()

    write = _write_raw if raw else show
    options = {"container": container, "previous": previous, "raw": raw}
    call(target, lambda client: _read(client, target_name, follow, tail, write, **options))
    if as_json and not follow:
        print_json({"lines": collected})
    return 0


async def _read(
    client: Client,
    name: str,
    follow: bool,
    tail: int | None,
    show: Callable[[list[Line]], None],
    **options: Any,
) -> None:
    """Page through the logs of a job or allocation, and pass the lines to `show`.

    Without `follow`, this returns once it has caught up. With it, it long-polls until the output has ended. Logs can
    only be read forwards, so `tail` reads the whole backlog first and keeps the last lines of each allocation.
    """
    cursor = ""
    backlog: list[Line] = []
    missing: dict[str, str] = {}
    while True:
        wait_ms = FOLLOW_WAIT_MS if follow and tail is None else 0
        try:
            response = await client.allocations.logs(
                name, cursor=cursor, lines_max=LINES_MAX, wait_ms=wait_ms, **options
            )
        except ApiError as error:
            # Once following has begun, a temporary error, such as an election, counts as an empty page.
            if not (follow and cursor and error.retryable):
                raise
            response = LogPage(lines=[], cursor=cursor, ended=False, current=False, errors={name: error.code})
        if not cursor and response.cursor:  # only on the first page
            note_provisional(response)
        cursor, new_lines = response.cursor, response.lines
        # Waiting for an empty page is not enough, because a busy allocation always has new lines.
        caught_up = not new_lines or response.ended or response.current
        _report_missing(response.errors, already_reported=missing)
        missing = response.errors

        if tail is None:
            show(new_lines)
        else:
            backlog = _last(backlog + new_lines, tail)
            if caught_up:
                show(backlog)
                tail = None  # from now on, lines are shown as they arrive

        is_done = (response.ended and not new_lines) if follow else caught_up
        if is_done:
            return
        if missing and not new_lines:  # the node is unreachable, but the workload may still be running
            await asyncio.sleep(MISSING_PAUSE_S)


def _report_missing(reasons: dict[str, str], *, already_reported: dict[str, str]) -> None:
    """Say why the output of allocations is missing, without repeating it on every poll."""
    for allocation, reason in reasons.items():
        if already_reported.get(allocation) != reason:
            progress(f"output of {allocation} is missing: {NO_LOGS if reason == 'no-logs' else reason}")


def _last(lines: list[Line], number: int) -> list[Line]:
    """Return the last `number` lines of each allocation."""
    seen: Counter[str] = Counter()
    kept = []
    for line in reversed(lines):
        seen[line.allocation] += 1
        if seen[line.allocation] <= number:
            kept.append(line)
    return kept[::-1]


def _print_line(line: Line, times: bool) -> None:
    prefix = f"[{line.allocation}] "
    if times:
        written = datetime.fromtimestamp(line.t, UTC).isoformat(timespec="milliseconds")
        prefix = f"{'' if line.earliest is None else '<'}{written} {prefix}"
    text = line.text + (CONTINUES if line.partial else "")
    file = sys.stderr if line.stream == "stderr" else sys.stdout
    print(prefix + (escape_controls(text) if file.isatty() else text), file=file)


def _write_raw(pieces: list[Line]) -> None:
    for piece in pieces:
        if piece.skipped:
            progress(f"warning: {piece.skipped} older bytes of the {piece.stream} of {piece.allocation} were trimmed")
        file = sys.stderr if piece.stream == "stderr" else sys.stdout
        file.buffer.write(piece.data)
        file.buffer.flush()
