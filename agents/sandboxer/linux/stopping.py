"""Stop and continue a changing set of processes with signals, where no cgroup freezer can be used."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterable
from typing import Final

from agents.sandboxer.linux import syscalls

STOP_TIMEOUT_S: Final = 2.0
POLL_S: Final = 0.001


def thread_states(pid: int) -> set[str]:
    """Return the states (proc(5)) of a process's live threads. They can outlive its main thread."""
    try:
        threads = os.listdir(f"/proc/{pid}/task")
    except OSError:
        return set()
    stats = (syscalls.process_stat(f"{pid}/task/{thread}") for thread in threads)
    return {stat.state for stat in stats if stat is not None and not stat.zombie}


def list_stopped(pids: Iterable[int]) -> bytes:
    """Return the processes that are stopped already, for `continue_all`. The result is never empty."""
    return b" ".join([b"stopped:", *(b"%d" % pid for pid in pids if thread_states(pid) == {"T"})])


def stop_all(members: Callable[[], list[int]]) -> None:
    """Send SIGSTOP until no thread of any member runs, and no new member appears. Raises OSError."""
    deadline_s = time.monotonic() + STOP_TIMEOUT_S
    stopped: set[int] = set()
    while running := _oldest_first(pid for pid in members() if pid not in stopped):
        _signal_all(running, signal.SIGSTOP)
        time.sleep(POLL_S)
        # A thread in an uninterruptible wait (D) stops before it returns from the kernel. In vfork, it stays there.
        stopped.update(pid for pid in running if thread_states(pid) <= {"T", "t", "D"})
        if time.monotonic() > deadline_s and not stopped.issuperset(running):
            raise OSError(f"its processes did not stop within {STOP_TIMEOUT_S:g} s")


def continue_all(pids: Iterable[int], stay_stopped: bytes) -> None:
    """Send SIGCONT, except to the result of `list_stopped`."""
    wanted = (pid for pid in pids if b"%d" % pid not in stay_stopped.split())
    # Children come first, because a parent such as a shell would react to a stopped child.
    _signal_all(reversed(_oldest_first(wanted)), signal.SIGCONT)


def _oldest_first(pids: Iterable[int]) -> list[int]:
    stats = filter(None, map(syscalls.process_stat, pids))
    return [stat.pid for stat in sorted(stats, key=lambda stat: (stat.start_ticks, stat.pid))]


def _signal_all(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
