"""Track the commands that clients run inside workloads, such as probes, ``skerry exec`` and migration steps."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from agents.sandboxer import events
from agents.sandboxer.spec import Key

if TYPE_CHECKING:
    from agents.sandboxer.interfaces import EventLoop, Kernel

EXECS_MAX: Final = 512
EXECS_PER_ATTEMPT_MAX: Final = 16
RESULT_BYTES_MAX: Final = 8192


class Execs:
    """The running commands, by the request that started them. Each request gets one response through `notify`."""

    def __init__(self, loop: EventLoop, kernel: Kernel, notify: Callable[[events.Reply | events.Reject], None]) -> None:
        self._loop = loop
        self._kernel = kernel
        self._notify = notify
        self._running: dict[events.Caller, tuple[Key, int]] = {}

    def start(
        self, caller: events.Caller, key: Key, launch: Callable[[], int], ended: Callable[[bool], None] = lambda _: None
    ) -> None:
        """Start a command, unless too many are running.

        `launch` behaves like `Driver.exec`. Unless it raises, `ended` learns whether it ran, before the response.
        """
        own = sum(other == key for other, _ in self._running.values())
        # The rule of `scheduler.model.shares`, which the sandboxer cannot import.
        prefix = key[0].partition("/")[0] + "/"
        in_namespace = sum(other[0].startswith(prefix) for other, _ in self._running.values())
        is_within_share = in_namespace < EXECS_MAX - len(self._running)
        if own >= EXECS_PER_ATTEMPT_MAX or not is_within_share or caller in self._running:
            message = f"{own} commands already run in {key[0]}, and {in_namespace} of its namespace on this node"
            self._notify(events.Reject(caller, events.TOO_MANY_EXECS, message, "wait for one to finish", True))
            return
        try:
            fd = launch()
        except OSError as error:
            self._fail(caller, str(error))
            return
        self._running[caller] = (key, fd)
        self._loop.add_reader(fd, lambda: self._finished(caller, fd, ended))

    def cancel(self, selected: Callable[[events.Caller, Key], bool]) -> None:
        """Kill the selected commands. Their requests are answered as soon as they have died."""
        for caller, (key, fd) in self._running.items():
            if selected(caller, key):
                self._kernel.shutdown(fd)

    def _finished(self, caller: events.Caller, fd: int, ended: Callable[[bool], None]) -> None:
        result = json.loads(self._kernel.read(fd, RESULT_BYTES_MAX) or b'{"why": "its monitor was killed"}')
        del self._running[caller]
        self._loop.remove(fd)
        self._kernel.close(fd)
        ended("why" not in result)
        if "why" in result:
            self._fail(caller, result["why"], result.get("exec_error", ""))
        else:
            self._notify(events.Reply(caller, result))

    def _fail(self, caller: events.Caller, reason: str, exec_error: str = "") -> None:
        self._notify(events.Reject(caller, events.EXEC_FAILED, reason, "check the command", False, exec_error))
