"""Follow the ancestry of processes, to tell whose process crashed. No I/O.

A cgroup cannot tell, because clients, probes and commands join their member's. But they do not descend from its
main process.
"""

from __future__ import annotations

import signal
from collections import deque
from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from agents.faults.crashes.kernel import ProcessEvent

DEPTH_MAX: Final = 32
"""Only the oldest ancestors are kept. A main process is a few forks away from its sandboxer."""
SIGNALS_KEPT: Final = 256
DELIVERY_NS: Final = 5 * 10**9
"""A process that survives a signal for this long has handled it."""

Lineage = tuple[int, ...]
"""The ancestors of a process from the oldest on, and then the process itself."""


class Death(Struct, frozen=True):
    """A process died of a crash signal. `sender` is set if another process had sent it."""

    at_ns: int
    signal: int
    lineage: Lineage
    sender: Lineage = ()

    def is_deliberate(self, main_pid: int) -> bool:
        """Return whether the signal came from outside its container's own processes, or a master aborted it."""
        return bool(self.sender) and (main_pid not in self.sender or self.signal == signal.SIGABRT)


class _Process(Struct):
    lineage: Lineage
    threads: int = 1


class ProcessTree:
    """The living processes whose fork was seen. An orphan keeps its ancestors."""

    def __init__(self) -> None:
        self._processes: dict[int, _Process] = {}
        self._sent = deque[tuple[ProcessEvent, Lineage]](maxlen=SIGNALS_KEPT)

    def apply(self, events: Iterable[ProcessEvent]) -> list[Death]:
        """Take the next events, and return the deaths among them."""
        deaths = []
        for event in events:
            process = self._processes.get(event.pid)
            if event.kind == "sent":
                self._sent.append((event, self._lineage(event.pid)))
            elif event.kind == "fork" and event.pid != event.parent:
                self._processes[event.pid] = _Process((*self._lineage(event.parent)[:DEPTH_MAX], event.pid))
            elif process is None:
                continue
            elif event.kind == "died":
                deaths.append(Death(event.at_ns, event.signal, process.lineage, self._sender(event)))
                del self._processes[event.pid]  # several of its threads may have faulted
            else:
                process.threads += 1 if event.kind == "fork" else -1
                if not process.threads:
                    del self._processes[event.pid]
        return deaths

    def adopt(self, ancestor: int, main_pid: int) -> None:
        """Make the living descendants of a process those of a main process."""
        for pid, process in self._processes.items():
            if ancestor in process.lineage[:-1]:
                process.lineage = (main_pid, pid)

    def _lineage(self, pid: int) -> Lineage:
        return self._processes[pid].lineage if pid in self._processes else (pid,)

    def _sender(self, died: ProcessEvent) -> Lineage:
        for sent, lineage in self._sent:
            is_same = (sent.receiver, sent.signal) == (died.receiver, died.signal)
            if is_same and sent.pid != died.pid and died.at_ns - sent.at_ns < DELIVERY_NS:
                return lineage
        return ()
