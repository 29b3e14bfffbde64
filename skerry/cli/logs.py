"""``skerry logs``."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import click

from skerry.cli.common import Target, call, target_options
from skerry.cli.output import escape_controls, print_json, progress
from skerry.client.client import Client
from skerry.errors import ApiError

FOLLOW_WAIT_MS = 750
"""Shorter than the first restart backoff, so a quiet allocation does not hide the restart of another."""
LINES_MAX = 10_000
MISSING_PAUSE_S = 0.5


@click.command()
@click.argument("target_name", metavar="ALLOCATION|JOB")
@click.option("-f", "--follow", is_flag=True, help="Keep printing, across restarts, until the job ends or is stopped.")
@click.option("--tail", type=click.IntRange(min=0), help="Start with this many of each allocation's last lines.")
@click.option("--times", is_flag=True, help="Print the time of each line.")
@click.option("-c", "--container", metavar="NAME", help="Print the output of this init container.")
@target_options
def logs(target: Target, target_name: str, follow: bool, tail: int | None, times: bool, container: str | None) -> int:
    """Print the logs of one allocation, or of all allocations of a job.

    With -o json, prints one object, or one object per line when following.
    """
    as_json = target.output == "json"
    collected: list[dict[str, Any]] = []

    def show(lines: list[dict[str, Any]]) -> None:
        if as_json and not follow:
            collected.extend(lines)
            return
        for line in lines:
            print_json(line) if as_json else _print_line(line, times)
        sys.stdout.flush()

    call(target, lambda client: _read(client, target_name, follow, tail, show, container))
    if as_json and not follow:
        print_json({"lines": collected})
    return 0


async def _read(
    client: Client,
    name: str,
    follow: bool,
    tail: int | None,
    show: Callable[[list[dict[str, Any]]], None],
    container: str | None = None,
) -> None:
    cursor = ""
    past: list[dict[str, Any]] = []
    missing: dict[str, str] = {}
    while True:
        wait_ms = FOLLOW_WAIT_MS if follow and tail is None else 0
        try:
            response = await client.logs(name, cursor=cursor, lines_max=LINES_MAX, wait_ms=wait_ms, container=container)
        except ApiError as error:
            if not (follow and cursor and error.retryable):
                raise
            response = {"cursor": cursor, "lines": [], "ended": False, "errors": {name: error.code}}
        cursor, new, ended = response["cursor"], response["lines"], response["ended"]
        all_read = not new or ended or response.get("current", False)  # a busy allocation always has new lines
        for allocation, reason in response["errors"].items():
            if missing.get(allocation) != reason:
                progress(f"output of {allocation} is missing: {reason}")
        missing = response["errors"]
        if tail is None:
            show(new)
        else:
            past = _last(past + new, tail)
            if all_read:
                show(past)
                tail = None
        if (follow and ended and not new) or (not follow and all_read):
            return
        if missing and not new:  # the node is unreachable, but the workload may still be running
            await asyncio.sleep(MISSING_PAUSE_S)


def _last(lines: list[dict[str, Any]], number: int) -> list[dict[str, Any]]:
    """Return the last `number` lines of each allocation."""
    seen: Counter[str] = Counter()
    kept = []
    for line in reversed(lines):
        seen[line["allocation"]] += 1
        if seen[line["allocation"]] <= number:
            kept.append(line)
    return kept[::-1]


def _print_line(line: dict[str, Any], times: bool) -> None:
    prefix = f"[{line['allocation']}] "
    if times:
        prefix = datetime.fromtimestamp(line["t"], UTC).isoformat(timespec="milliseconds") + " " + prefix
    file = sys.stderr if line["stream"] == "stderr" else sys.stdout
    print(prefix + (escape_controls(line["text"]) if file.isatty() else line["text"]), file=file)
