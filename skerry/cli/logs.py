"""``skerry logs`` and ``skerry exec``."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import termios
import threading
import tty
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from datetime import UTC, datetime
from typing import Any, TypeVar

import click

from scheduler.model.responses.logs import Line, LogPage
from skerry.cli.common import Target, call, namespaced_argument, note_provisional, target_options
from skerry.cli.completion import complete_jobs
from skerry.cli.output import escape_controls, print_json, progress
from skerry.client.client import Client
from skerry.client.exec import CHUNK_BYTES, ExecSession
from skerry.errors import ApiError, UsageError

NO_LOGS = "the attempt did not start, or its node has deleted the output; see `skerry job show`"
CONTINUES = " [line continues]"
FOLLOW_WAIT_MS = 750
"""Shorter than the first restart backoff, so a quiet allocation does not hide the restart of another."""
LINES_MAX = 10_000
MISSING_PAUSE_S = 0.5
STDIN, STDOUT, STDERR = range(3)
DEFAULT_SIZE = (24, 80)

T = TypeVar("T")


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

    call(
        target,
        lambda client: _read(
            client,
            target_name,
            follow,
            tail,
            _write_raw if raw else show,
            container=container,
            previous=previous,
            raw=raw,
        ),
    )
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
    cursor = ""
    past: list[Line] = []
    missing: dict[str, str] = {}
    while True:
        wait_ms = FOLLOW_WAIT_MS if follow and tail is None else 0
        try:
            response = await client.allocations.logs(
                name, cursor=cursor, lines_max=LINES_MAX, wait_ms=wait_ms, **options
            )
        except ApiError as error:
            if not (follow and cursor and error.retryable):
                raise
            response = LogPage(lines=[], cursor=cursor, ended=False, current=False, errors={name: error.code})
        if not cursor and response.cursor:
            note_provisional(response)
        cursor, new, ended = response.cursor, response.lines, response.ended
        all_read = not new or ended or response.current  # a busy allocation always has new lines
        for allocation, reason in response.errors.items():
            if missing.get(allocation) != reason:
                progress(f"output of {allocation} is missing: {NO_LOGS if reason == 'no-logs' else reason}")
        missing = response.errors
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


@click.command("exec")
@namespaced_argument("target_name", "ALLOCATION|JOB", shell_complete=complete_jobs)
@click.argument("command", metavar="-- COMMAND...", nargs=-1, required=True)
@click.option("-c", "--container", metavar="NAME", help="Run it in this container.  [default: the main one]")
@click.option("-i", "--stdin", "has_input", is_flag=True, help="Pass standard input.  [default: with a terminal]")
@click.option(
    "-t/-T",
    "--tty/--no-tty",
    "has_tty",
    default=None,
    help="Give the command a terminal.  [default: if standard input and output are terminals]",
)
@target_options
def exec_command(
    target: Target,
    target_name: str,
    command: tuple[str, ...],
    container: str | None,
    has_input: bool,
    has_tty: bool | None,
) -> int:
    """Run COMMAND in an allocation, or in the first ready allocation of a job.

    The command has the workload's files, network, user, environment and resource limits. It is killed when this client
    exits. The exit code is the command's, or 128 plus the number of the signal that killed it.

    \b
    Examples:
      skerry exec web -- cat /etc/hosts
      skerry exec -it web.0 -- sh
    """
    has_tty = os.isatty(STDIN) and os.isatty(STDOUT) if has_tty is None else has_tty
    is_interactive = has_tty and os.isatty(STDIN)

    async def run(client: Client) -> int:
        size = _terminal_size() if has_tty else None
        async with client.allocations.exec(target_name, command, size=size, container=container) as session:
            with _raw_mode() if is_interactive else contextlib.nullcontext():
                try:
                    async with asyncio.TaskGroup() as tasks:
                        helpers = [tasks.create_task(_send_input(session, has_input or is_interactive))]
                        helpers += [tasks.create_task(_send_sizes(session))] if is_interactive else []
                        status = await _print_output(session)
                        for helper in helpers:
                            helper.cancel()
                except ExceptionGroup as group:
                    raise group.exceptions[0] from None
        return status

    return call(target, run)


async def _print_output(session: ExecSession) -> int:
    """Copy the command's output and return its exit code, or the code of a signal that ends this process first."""
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task is not None, "a coroutine runs in a task"
    received: list[int] = []

    def terminate(number: int) -> None:
        received.append(number)
        task.cancel()

    for number in (signal.SIGTERM, signal.SIGHUP):
        loop.add_signal_handler(number, terminate, number)
    try:
        async for stdout, stderr in session.output():
            await _in_thread(_write_all, stdout, stderr)
    except BrokenPipeError:
        return 128 + signal.SIGPIPE
    except asyncio.CancelledError:
        if not received:
            raise
        task.uncancel()
        return 128 + received[0]
    assert session.status is not None, "the output ends with the exit status"
    return session.status


def _write_all(stdout: bytes, stderr: bytes) -> None:
    for fd, data in ((STDOUT, stdout), (STDERR, stderr)):
        written = 0
        while written < len(data):
            written += os.write(fd, data[written:])


async def _send_input(session: ExecSession, has_input: bool) -> None:
    with contextlib.suppress(OSError):  # unreadable input counts as its end
        while has_input and (data := await _in_thread(os.read, STDIN, CHUNK_BYTES)):
            await session.write(data)
    await session.close_stdin()


async def _send_sizes(session: ExecSession) -> None:
    resized = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGWINCH, resized.set)
    while True:
        resized.clear()
        await session.resize(_terminal_size())
        await resized.wait()


def _terminal_size() -> tuple[int, int]:
    return termios.tcgetwinsize(STDIN) if os.isatty(STDIN) else DEFAULT_SIZE


@contextlib.contextmanager
def _raw_mode() -> Iterator[None]:
    """Pass every key, including Ctrl-C, to the remote terminal."""
    before = termios.tcgetattr(STDIN)
    tty.setraw(STDIN, termios.TCSADRAIN)
    try:
        yield
    finally:
        with contextlib.suppress(termios.error):  # the terminal may have hung up
            termios.tcsetattr(STDIN, termios.TCSADRAIN, before)


async def _in_thread(function: Callable[..., T], *arguments: Any) -> T:
    """Like `asyncio.to_thread`, but in a daemon thread: a blocked read or write must not delay the exit."""
    future: Future[T] = Future()

    def run() -> None:
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(function(*arguments))
            except OSError as error:
                future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return await asyncio.wrap_future(future)
