"""``skerry exec``: run a command in a running allocation."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import termios
import threading
import tty
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any, TypeVar

import click

from skerry.cli.common import Target, call, namespaced_argument, target_options
from skerry.cli.completion import complete_jobs
from skerry.client.client import Client
from skerry.client.exec import CHUNK_BYTES, ExecSession

STDIN, STDOUT, STDERR = range(3)
DEFAULT_SIZE = (24, 80)

T = TypeVar("T")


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
