"""Command output: tables, JSON, live views and progress.

Piped output is plain and complete. On a terminal, tables are coloured and fit the width. rich is imported only when a
table has to be wrapped or a view is redrawn, because importing it would double the time of a simple command.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import re
import shutil
import sys
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from typing import IO, Any

import click
import msgspec
from rich.cells import cell_len
from rich.console import Console
from rich.live import Live
from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn
from rich.table import Column, Table
from rich.text import Text

from cluster.errors import SkerryError
from scheduler.model.types import NetworkRule, Requirement

WATCH_INTERVAL_S = 1.0
GAP = 2
"""Spaces between columns."""
WORD_WIDTH_MAX = 24
"""Only words longer than this may be split to fit a table to the terminal."""

_CONTROL_CHARACTERS = re.compile(r"(\x1b\[[0-9;]*m|\t)|[\x00-\x1f\x7f-\x9f]")
_UNESCAPED_BY_JSON = re.compile(r"[\x7f-\x9f]")
_STATE_COLUMNS = ("STATE", "ROLE", "RESULT")
_COLOURS = {
    **dict.fromkeys(("running", "ready", "complete", "leader", "ok"), "green"),
    **dict.fromkeys(
        ("pending", "placed", "restarting", "stopping", "cordoned", "draining", "provisional", "warning"), "yellow"
    ),
    **dict.fromkeys(
        ("failed", "crash-looping", "quarantined", "lost", "unknown", "unhealthy", "disconnected", "unreachable"), "red"
    ),
}
_spinner_text: ContextVar[Callable[[str], None] | None] = ContextVar("spinner_text", default=None)


def print_json(value: msgspec.Struct | dict[str, Any]) -> None:
    """Print one JSON object, adding the output format version."""
    text = json.dumps({"v": 1, **msgspec.to_builtins(value, enc_hook=str)}, ensure_ascii=False, default=str)
    print(_UNESCAPED_BY_JSON.sub(lambda found: f"\\u{ord(found[0]):04x}", text))


def echo(text: str = "", *, file: IO[str] | None = None, flush: bool = False) -> None:
    """Print lines that may contain text from a job or a node. Control characters other than colours are escaped."""
    print("\n".join(map(escape_controls, text.split("\n"))), file=file, flush=flush)


def escape_controls(text: str, *, keep_colours: bool = True) -> str:
    """Escape terminal control characters in untrusted text. By default, colours and tabs are kept.

    A workload could otherwise write to the reader's clipboard or forge another workload's lines.
    """
    return _CONTROL_CHARACTERS.sub(lambda found: found[0] if found[1] and keep_colours else ascii(found[0])[1:-1], text)


def format_age(since_ms: int | None, now_ms: float | None = None) -> str | None:
    """Format the time since a Unix time in its largest unit, such as ``45s``, ``7m``, ``3h`` or ``12d``."""
    if not since_ms:
        return None
    seconds = max(0, int(((now_ms or time.time() * 1000) - since_ms) / 1000))
    for unit, length_s in (("d", 86_400), ("h", 3_600), ("m", 60)):
        if seconds >= 2 * length_s:
            return f"{seconds // length_s}{unit}"
    return f"{seconds}s"


# --- Tables ---


def print_table(columns: Sequence[str], rows: Sequence[Sequence[Any]], *, hide: Collection[str] = ()) -> None:
    """Print aligned columns, except the columns in `hide`. On a terminal, long cells wrap and are never cut off."""
    shown = [number for number, column in enumerate(columns) if column not in hide]
    header = [columns[number].upper() for number in shown]
    cells = [[_cell(row[number]) for number in shown] for row in rows]
    widths = [max(map(len, column)) for column in zip(header, *cells, strict=True)]
    terminal = is_terminal(sys.stdout)
    if terminal and (_total_width(widths) > _width() or not all(map(str.isascii, map("".join, cells)))):
        _print_wrapped(header, cells)
        return
    for row in (header, *cells):
        line = ""
        for column, cell, width in zip(header, row, widths, strict=True):
            line += (styled_state(cell) if column in _STATE_COLUMNS else cell) + " " * (width - len(cell) + GAP)
        print(click.style(line.rstrip(), bold=True) if row is header and _use_colour() else line.rstrip())


def styled_state(state: str) -> str:
    """Colour a state such as ``running`` or ``failed``, if standard output is a terminal and NO_COLOR is not set."""
    colour = _colour("STATE", state)
    return click.style(state, fg=colour) if colour and _use_colour() else state


def _use_colour() -> bool:
    return is_terminal(sys.stdout) and not os.environ.get("NO_COLOR")


def _cell(value: Any) -> str:
    return "-" if value is None or value == "" else escape_controls(str(value), keep_colours=False)


def _colour(column: str, cell: str) -> str | None:
    return _COLOURS.get(cell.partition(",")[0]) if column in _STATE_COLUMNS else None


def _print_wrapped(header: list[str], cells: list[list[str]]) -> None:
    """Print a table whose widest columns wrap. If even that does not fit, print each row as a block of fields."""
    console = _console(sys.stdout)
    columns = list(zip(header, *cells, strict=True))
    full = [max(map(cell_len, column)) for column in columns]
    least = [min(WORD_WIDTH_MAX, max(map(cell_len, " ".join(column).split()), default=0)) for column in columns]
    heading = "" if console.no_color else "bold"
    # Unlike a str, a Text is never read as markup.
    rows = [[Text(cell, _colour(name, cell) or "") for name, cell in zip(header, row, strict=True)] for row in cells]
    for cap in range(console.width, 0, -1):
        widths = [max(low, min(high, cap)) for low, high in zip(least, full, strict=True)]
        if _total_width(widths) <= console.width:
            specs = (Column(Text(name), width=n, overflow="fold") for name, n in zip(header, widths, strict=True))
            table = Table(*specs, box=None, padding=(0, GAP, 0, 0), pad_edge=False, header_style=heading)
            for row in rows:
                table.add_row(*row)
            break
    else:
        table = Table.grid(Column(style=heading, no_wrap=True), Column(overflow="fold"), padding=(0, GAP, 0, 0))
        for row in rows:
            if table.rows:
                table.add_row()
            for name, cell in zip(header, row, strict=True):
                table.add_row(Text(name), cell)
    console.print(table)


def _total_width(widths: Sequence[int]) -> int:
    return sum(widths) + GAP * (len(widths) - 1)


def print_note(text: str) -> None:
    """Print one paragraph of untrusted text. On a terminal, it wraps between words."""
    text = _cell(text)
    print(click.wrap_text(text, _width(), subsequent_indent="  ") if is_terminal(sys.stdout) else text)


def is_terminal(stream: IO[str]) -> bool:
    """Return whether `stream` is a terminal that understands escape sequences."""
    return stream.isatty() and os.environ.get("TERM") != "dumb"


def _width() -> int:
    return shutil.get_terminal_size().columns


def _console(stream: IO[str]) -> Console:
    return Console(file=stream, force_terminal=True, markup=False, emoji=False, highlight=False)


# --- Live views ---


class _Frame(io.StringIO):
    """Collects output that is formatted for the real standard output."""

    def __init__(self) -> None:
        super().__init__()
        self._terminal = sys.stdout.isatty()

    def isatty(self) -> bool:
        return self._terminal


def watch(show: Callable[[], object], *, redraw: bool) -> None:
    """Call `show` every second until interrupted. While it raises retryable errors, its last output stays.

    With `redraw`, its output replaces the previous one on a terminal. Otherwise it is appended whenever it changes.
    """
    frames = _frames(show)
    if not (redraw and is_terminal(sys.stdout)):
        last_frame, last_problem = "", ""
        for frame, problem in frames:
            if problem and not last_problem:
                progress(problem)
            if frame != last_frame:
                print("\n" * bool(last_frame and redraw) + frame, end="", flush=True)
            last_frame, last_problem = frame, problem
        return
    console = _console(sys.stdout)
    with Live(console=console, auto_refresh=False, redirect_stdout=False) as live:
        for frame, problem in frames:
            live.update(Text(problem and f"{problem}\n") + Text.from_ansi(frame.rstrip("\n")), refresh=True)


def _frames(show: Callable[[], object]) -> Iterator[tuple[str, str]]:
    """Yield the latest output of `show`, and why it is out of date or ""."""
    frame = ""
    while True:
        problem = ""
        try:
            with contextlib.redirect_stdout(_Frame()) as collected:
                show()
            frame = collected.getvalue()
        except SkerryError as error:
            if not error.retryable:
                raise
            problem = f"out of date, retrying: {_cell(error.message)}"
        yield frame, problem
        time.sleep(WATCH_INTERVAL_S)


# --- Progress ---


def progress(text: str) -> None:
    """Print a progress message to standard error."""
    echo(text, file=sys.stderr, flush=True)


@contextlib.contextmanager
def spinner(text: str, *, shown: bool = True) -> Iterator[None]:
    """On a terminal, show `text` with a spinner and the elapsed time below the `progress` messages of the block."""
    if not (shown and is_terminal(sys.stderr)):
        yield
        return
    console = _console(sys.stderr)
    columns = (SpinnerColumn(), TimeElapsedColumn(), TextColumn("{task.description}", markup=False))
    with Progress(*columns, console=console, transient=True, redirect_stdout=False) as display:
        task = display.add_task(_cell(text))
        token = _spinner_text.set(lambda text: display.update(task, description=_cell(text)))
        try:
            yield
        finally:
            _spinner_text.reset(token)


def update_spinner(text: str) -> None:
    """Replace the text of the enclosing `spinner`, if it is shown."""
    if update := _spinner_text.get():
        update(text)


def format_selector(labels: Mapping[str, str], expressions: Iterable[Requirement]) -> str:
    """Format a label selector as kubectl does, such as ``app=web,tier in (a,b),!canary``."""
    terms = [f"{key}={value}" for key, value in labels.items()]
    for requirement in expressions:
        key, operator = requirement.key, requirement.operator
        if operator in ("Exists", "DoesNotExist"):
            terms.append(key if operator == "Exists" else f"!{key}")
        else:
            terms.append(f"{key} {operator.lower()} ({','.join(requirement.values)})")
    return ",".join(terms)


def format_network_rules(ingress: Sequence[NetworkRule] | None, egress: Sequence[NetworkRule] | None) -> list[str]:
    """Return a line for each ingress and egress rule of a job or network policy."""
    lines = []
    for direction, preposition, rules in (("ingress", "from", ingress), ("egress", "to", egress)):
        if rules is not None:
            lines += [f"{direction}: {preposition} {_format_rule(rule)}" for rule in rules]
            lines += [] if rules else [f"{direction}: none allowed"]
    return lines


def _format_rule(rule: NetworkRule) -> str:
    if rule.cidr:
        peers = rule.cidr + (f" except {', '.join(rule.excluded)}" if rule.excluded else "")
    else:
        peers = "all namespaces" if rule.namespace == "*" else f"namespace {rule.namespace}"
        if selector := format_selector(rule.labels, rule.expressions):
            peers += f" with {selector}"
    return f"{peers} on {', '.join(map(str, rule.ports)) or 'all ports'}"
