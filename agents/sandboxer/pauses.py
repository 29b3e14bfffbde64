"""Freeze workloads for the chaos harness.

Each pause has a deadline here, in the sandboxer, so that it ends even if the agent is dead. Deadlines are not saved:
a new sandboxer thaws every workload that it adopts.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from agents.sandboxer.cgroups.base import CgroupBackend

if TYPE_CHECKING:
    from agents.sandboxer.interfaces import EventLoop

CHECK_S: Final = 0.1


class Pauses:
    """The frozen cgroups, by name. Their deadlines are on `true_ns`, which no clock fault changes."""

    def __init__(self, loop: EventLoop, backend: CgroupBackend, true_ns: Callable[[], int]) -> None:
        self._true_ns = true_ns
        self._loop = loop
        self._backend = backend
        self._deadlines_ns: dict[str, int] = {}
        self._is_checking = False

    def __contains__(self, name: str) -> bool:
        return name in self._deadlines_ns

    def pause(self, name: str, duration_ms: int) -> None:
        """Freeze a cgroup until `duration_ms` from now. Raises OSError."""
        self._deadlines_ns[name] = self._true_ns() + duration_ms * 1_000_000
        try:
            # Also at a renewal: without a freezer, a command that was just entering the workload is still running.
            self._backend.set_frozen(name, True)
        except OSError:
            self.resume(name)
            raise
        if not self._is_checking:
            self._check()

    def resume(self, name: str, *, adopted: bool = False) -> None:
        """Thaw a cgroup if it is frozen, or if an earlier sandboxer may have frozen it."""
        if self._deadlines_ns.pop(name, None) is not None or adopted:
            with contextlib.suppress(OSError):  # the cgroup is gone, or the node has no freezer
                self._backend.set_frozen(name, False)

    def resume_all(self) -> None:
        """Thaw every cgroup."""
        for name in list(self._deadlines_ns):
            self.resume(name)

    def _check(self) -> None:
        for name, deadline_ns in list(self._deadlines_ns.items()):
            if deadline_ns <= self._true_ns():
                self.resume(name)
        self._is_checking = bool(self._deadlines_ns)
        if self._is_checking:
            self._loop.call_later(CHECK_S, self._check)
