"""Supervise the process tree of a command that runs under ``skerry lock acquire``.

The supervisor is a separate process between the CLI and the command. It is a child subreaper (see prctl(2)), so
descendants stay below it even if they daemonize, and it exits only after the last one has. The CLI sends the lock's
deadline over a pipe. The tree is killed when the pipe closes (the CLI died) or the deadline passes (the CLI is
suspended or cannot renew the lock).
"""

from __future__ import annotations

import os
import select
import signal
import struct
import subprocess
import sys
import time
from contextlib import suppress
from typing import Final

from agents.sandboxer.linux import syscalls

MESSAGE: Final = struct.Struct("di")
"""From the CLI: the lock's deadline in terms of `now_s`, and a signal to forward (0 for none)."""
FORWARDED: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
NOT_FOUND, NOT_EXECUTABLE, BY_SIGNAL = 127, 126, 128
"""Exit codes, as in shells."""
POLL_S: Final = 0.05


def now_s() -> float:
    """Read a clock that all processes share and that counts suspended time."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def exit_code(returncode: int) -> int:
    """Convert a `subprocess` return code to a shell exit code."""
    return returncode if returncode >= 0 else BY_SIGNAL - returncode


def signal_descendants(number: int) -> None:
    """Send a signal to every descendant of this process, parents first."""
    children: dict[int, list[int]] = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb") as stat:
            children.setdefault(int(stat.read().rpartition(b")")[2].split()[1]), []).append(int(name))
    pending = children.pop(os.getpid(), [])
    while pending:
        pid = pending.pop()
        pending += children.pop(pid, [])
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def kill_descendants() -> None:
    """Kill and reap all descendants of this subreaper, including any that are forked meanwhile."""
    with suppress(ChildProcessError):
        while True:
            if not os.waitpid(-1, os.WNOHANG)[0]:
                signal_descendants(signal.SIGKILL)
                time.sleep(POLL_S / 10)


def supervise(pipe: int, command: list[str]) -> int:
    """Run the command until its whole tree has exited or the lock has expired, and return its exit code."""
    syscalls.prctl(syscalls.PR_SET_CHILD_SUBREAPER, 1)
    cli_group = os.getpgid(os.getppid())
    deadline_s, signals = _receive(pipe, 0.0)
    if signals or deadline_s <= now_s():
        return BY_SIGNAL + (signals[0] if signals else signal.SIGKILL)
    for number in FORWARDED:  # a service manager may signal every process; the command still gets to clean up
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda *_: None)
    try:
        child = subprocess.Popen(command, process_group=0, preexec_fn=_die_with_parent)  # noqa: S603
    except OSError as error:
        print(f"error: {command[0]} cannot be run: {error.strerror}", file=sys.stderr)
        return NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE
    signal.signal(signal.SIGTTOU, signal.SIG_IGN)  # this process controls the terminal from the background
    _pass_terminal(cli_group, child.pid)
    try:
        while _reap(child) and (left_s := deadline_s - now_s()) > 0:
            try:
                os.killpg(child.pid, 0)
            except ProcessLookupError:  # only daemons are left: Ctrl-C reaches them through the CLI
                _pass_terminal(child.pid, cli_group)
            except PermissionError:  # a setuid command
                pass
            select.select([pipe], [], [], min(POLL_S, left_s))
            deadline_s, signals = _receive(pipe, deadline_s)
            for forwarded in signals:
                signal_descendants(forwarded)
        return BY_SIGNAL + signal.SIGKILL if _reap(child) else exit_code(child.returncode)
    finally:
        kill_descendants()
        _pass_terminal(child.pid, cli_group)


def _receive(pipe: int, deadline_s: float) -> tuple[float, list[int]]:
    """Read pending messages; return the latest deadline (0 if the CLI is gone) and the signals to forward."""
    signals = []
    with suppress(BlockingIOError):
        while data := os.read(pipe, MESSAGE.size):
            deadline_s, number = MESSAGE.unpack(data)
            if number:
                signals.append(number)
        deadline_s = 0.0
    return deadline_s, signals


def _reap(child: subprocess.Popen[bytes]) -> bool:
    """Reap exited descendants and return whether any are left."""
    try:
        while (exited := os.waitpid(-1, os.WNOHANG))[0]:
            if exited[0] == child.pid and child.returncode is None:
                child.returncode = os.waitstatus_to_exitcode(exited[1])
    except ChildProcessError:
        return False
    return True


def _pass_terminal(from_group: int, to_group: int) -> None:
    with suppress(OSError):  # stdin is not a terminal, or the group is gone
        if os.tcgetpgrp(0) == from_group:
            os.tcsetpgrp(0, to_group)
            os.killpg(to_group, signal.SIGCONT)  # it may have been stopped for reading too early


def _die_with_parent() -> None:
    syscalls.prctl(syscalls.PR_SET_PDEATHSIG, signal.SIGKILL)


if __name__ == "__main__":
    sys.exit(supervise(int(sys.argv[1]), sys.argv[2:]))
