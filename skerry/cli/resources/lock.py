"""``skerry lock``: acquire, renew, release and list distributed locks, or run a command under one."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import click
from msgspec import Struct

from agents.sandboxer.linux import syscalls
from cluster.config.quantities import duration
from scheduler.errors import LockLost
from scheduler.lock_client import Lock
from scheduler.model.commands import TTL_MS_MAX, TTL_MS_MIN
from skerry.cli.common import (
    Target,
    call,
    print_list,
    print_result,
    target_options,
    watch_option,
)
from skerry.cli.output import progress
from skerry.cli.resources import lock_supervisor
from skerry.errors import UsageError

STOP_SHARE: Final = 0.25
"""The fraction of the TTL that a command gets to shut down when the lock cannot be renewed."""
UPDATES_PER_TTL: Final = 20
"""How often the supervisor is sent the lock's deadline."""


class Duration(click.ParamType):  # type: ignore[type-arg]  # generic in the stubs alone
    """A duration such as ``10s``, ``500ms`` or ``2m``."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Convert the text to seconds."""
        if isinstance(value, float):
            return value
        try:
            return duration(value if value[-1:].isalpha() else f"{value}s", "ms") / 1000
        except ValueError as error:
            self.fail(str(error), param, ctx)


session_option = click.option(
    "--session", required=True, envvar="SKERRY_LOCK_SESSION", help="The session ID printed by `acquire`."
)


@click.group()
def lock() -> None:
    """Acquire, renew, release and list distributed locks.

    \b
    Examples:
      skerry lock acquire backup -- ./backup.sh
    """


@lock.command("acquire")
@click.argument("name")
@click.argument("command", nargs=-1, type=click.UNPROCESSED, metavar="[-- COMMAND...]")
@click.option("--ttl", "ttl_s", type=Duration(), default=10.0, help="Lifetime without a renewal.  [default: 10s]")
@click.option("--wait", "wait_s", type=Duration(), help="Maximum wait; 0 = do not wait.  [default: no limit]")
@target_options
def acquire_lock(target: Target, name: str, command: tuple[str, ...], ttl_s: float, wait_s: float | None) -> int:
    """Acquire the lock NAME, waiting if it is held.

    With a COMMAND, hold the lock until the command and all its child processes have exited, and return its exit code.
    The command gets the fencing token in SKERRY_LOCK_TOKEN, and is stopped if the lock is lost.

    Without a COMMAND, print the fencing token and the session ID needed by `renew` and `release`.

    \b
    Examples:
      skerry lock acquire backup -- ./backup.sh
    """
    if not TTL_MS_MIN <= ttl_s * 1000 <= TTL_MS_MAX:
        raise UsageError(f"--ttl {ttl_s:g}s is out of range", hint="use a TTL between 1s and 1h")
    if command:
        return call(
            target, lambda client: _run_under(client.locks.lock(name, ttl_s=ttl_s, wait_s=wait_s), command, ttl_s)
        )
    held = call(target, lambda client: _acquire_only(client.locks.lock(name, ttl_s=ttl_s, wait_s=wait_s)))
    return print_result(
        target,
        held,
        f"lock {name} is held for {held.left_s:.1f} s, token {held.token}, session {held.session}",
    )


@lock.command("renew")
@click.argument("name")
@session_option
@target_options
def renew_lock(target: Target, name: str, session: str) -> int:
    """Extend the lock NAME by another TTL.

    \b
    Examples:
      skerry lock renew deploy --session "$SESSION"
    """
    response = call(target, lambda client: client.locks.renew(name, session))
    return print_result(
        target, response, f"lock {name} is held for {response.ttl_ms / 1000:g} s, token {response.token}"
    )


@lock.command("release")
@click.argument("name")
@session_option
@target_options
def release_lock(target: Target, name: str, session: str) -> int:
    """Release the lock NAME.

    \b
    Examples:
      skerry lock release deploy --session "$SESSION"
    """
    response = call(target, lambda client: client.locks.release(name, session))
    return print_result(target, response, f"lock {name}: {response.state}")


@lock.command("ls")
@target_options
@watch_option
def list_locks(target: Target) -> int:
    """List held locks with their holders and waiters.

    \b
    Examples:
      skerry lock ls
    """
    response = call(target, lambda client: client.locks.list())
    rows = ([row.lock, row.client, row.token, row.waiting, row.session] for row in response.locks)
    return print_list(target, response, ("lock", "holder", "token", "waiting", "session"), rows)


class _Acquired(Struct, frozen=True):
    lock: str
    token: str
    session: str
    left_s: float


async def _acquire_only(held: Lock) -> _Acquired:
    """Acquire the lock without renewing it in the background, and return its details."""
    await held.acquire()
    held.stop_renewing()
    await held.renew()
    return _Acquired(lock=held.name, token=held.token, session=held.session, left_s=held.left_s)


async def _run_under(held: Lock, command: tuple[str, ...], ttl_s: float) -> int:
    """Hold the lock until the command's whole process tree has exited, and return the command's exit code."""
    await held.acquire()
    read_end, write_end = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)

    def notify(signal_number: int) -> None:
        with suppress(BlockingIOError):
            os.write(write_end, lock_supervisor.MESSAGE.pack(lock_supervisor.now_s() + held.left_s, signal_number))

    loop = asyncio.get_running_loop()
    try:
        syscalls.prctl(syscalls.PR_SET_CHILD_SUBREAPER, 1)  # inherit the tree if the supervisor is killed
        notify(0)
        for number in lock_supervisor.FORWARDED:
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # respect nohup
                loop.add_signal_handler(number, notify, number)
        names = {"SKERRY_LOCK": held.name, "SKERRY_LOCK_TOKEN": held.token, "SKERRY_LOCK_SESSION": held.session}
        supervisor = await asyncio.create_subprocess_exec(
            sys.executable,
            "-P",
            "-m",
            lock_supervisor.__name__,
            str(read_end),
            *command,
            env={**os.environ, **names},
            process_group=0,
            pass_fds=[read_end],
        )
        return await _guard(held, supervisor, notify, ttl_s)
    finally:
        await held.release()
        for number in lock_supervisor.FORWARDED:
            loop.remove_signal_handler(number)
        os.close(read_end)
        os.close(write_end)


async def _guard(
    held: Lock, supervisor: asyncio.subprocess.Process, notify: Callable[[int], None], ttl_s: float
) -> int:
    """Keep the supervisor's deadline current until it exits, and return the command's exit code.

    Raises:
        LockLost: The lock could not be renewed, so the command was stopped.
    """
    exited = asyncio.ensure_future(supervisor.wait())
    expiring = asyncio.ensure_future(held.wait_expiring(ttl_s * STOP_SHARE))
    while not exited.done() and not expiring.done():
        notify(0)
        await asyncio.wait({exited, expiring}, timeout=ttl_s / UPDATES_PER_TTL, return_when=asyncio.FIRST_COMPLETED)
    expiring.cancel()
    lost = not exited.done() or not held.left_s
    if lost:
        held.stop_renewing()
        notify(signal.SIGTERM)
        with suppress(OSError):  # a closed stderr must not release the lock early
            progress(f"the lock {held.name} cannot be renewed: stopping the command")
    if (returncode := await exited) < 0:
        lock_supervisor.kill_descendants()
    if lost:
        raise LockLost(f"the lock {held.name} was lost; the command was stopped", hint="see `skerry status`")
    return lock_supervisor.exit_code(returncode)
