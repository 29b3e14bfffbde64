"""Record the crashes of child processes in a namespace, for as long as a harness keeps asking for them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final

from agents.faults.crashes.kernel import ProcessEvents
from agents.faults.crashes.tree import Death, ProcessTree
from agents.faults.protocol import ChildCrash, CrashReport
from agents.sandboxer.messages import WorkloadRecord
from agents.sandboxer.protocol import MAIN, join_name, split_name
from cluster.errors import SkerryError, TooManyRequests

POLL_S: Final = 0.1
LIST_TIMEOUT_S: Final = 5.0
LEASE_S: Final = 30.0
WATCHES_MAX: Final = 256
CRASHES_MAX: Final = 1000
"""The most crashes that are recorded for a namespace between two requests."""
PID_REUSE_S: Final = 10.0
"""How long after a main process has exited its PID is taken to be still its own."""


class _Watch:
    def __init__(self) -> None:
        self.crashes: list[ChildCrash] = []
        self.gap = ""
        self.reports = 0
        self.expires_s = 0.0


class CrashWatches:
    """The watched namespaces of one node. `records` lists the sandboxer's workloads."""

    def __init__(self, records: Callable[[], Awaitable[list[WorkloadRecord]]]) -> None:
        self._records = records
        self._watches: dict[str, _Watch] = {}
        self._events: ProcessEvents | None = None
        self._tree = ProcessTree()
        self._lock = asyncio.Lock()
        self._is_open = asyncio.Event()

    async def read(self, namespace: str) -> CrashReport:
        """Begin or renew a watch, and return the crashes since the last call. Raises TooManyRequests."""
        # A cancelled request would release the lock while its thread still reads the buffers.
        return await asyncio.shield(self._read(namespace))

    async def _read(self, namespace: str) -> CrashReport:
        async with self._lock:
            if namespace not in self._watches and len(self._watches) >= WATCHES_MAX:
                raise TooManyRequests(f"the node watches {WATCHES_MAX} namespaces", hint="run fewer scenarios at once")
            if self._events is None:
                try:
                    self._events = await asyncio.to_thread(ProcessEvents)
                except OSError as error:
                    return CrashReport(gap=f"it needs root and the kernel's tracepoints ({error.strerror})")
                self._is_open.set()
            await self._poll()
            watch = self._watches.setdefault(namespace, _Watch())
            report = CrashReport(watch.reports, tuple(watch.crashes), watch.gap)
            watch.crashes.clear()
            watch.reports += 1
            watch.expires_s = time.monotonic() + LEASE_S
            return report

    async def adopt_daemons(self, allocation: str, command_pid: int) -> None:
        """Watch the processes that a command has left running, as if the member had started them."""
        await asyncio.shield(self._adopt_daemons(allocation, command_pid))

    async def _adopt_daemons(self, allocation: str, command_pid: int) -> None:
        async with self._lock:
            if allocation.partition("/")[0] not in self._watches:
                return
            await self._poll()
            running = {main.allocation: pid for pid, main in (await self._mains()).items() if main.exit is None}
            if main_pid := running.get(join_name(allocation, MAIN)) or running.get(allocation):
                self._tree.adopt(command_pid, main_pid)

    async def run(self) -> None:
        """Keep the kernel's buffers empty, and free them after the last watch has expired."""
        while await self._is_open.wait():
            await asyncio.sleep(POLL_S)
            async with self._lock:
                await self._poll()
                now_s = time.monotonic()
                self._watches = {name: watch for name, watch in self._watches.items() if watch.expires_s > now_s}
                if not self._watches and self._events is not None:
                    await asyncio.to_thread(self._events.close)
                    self._events, self._tree = None, ProcessTree()
                    self._is_open.clear()

    async def _poll(self) -> None:
        events = self._events
        assert events is not None, "the caller has opened the buffers"
        # In a thread, because a burst of forks anywhere on the machine must not delay a heartbeat.
        deaths = await asyncio.to_thread(lambda: self._tree.apply(events.read()))
        if events.has_overflowed:
            events.has_overflowed = False
            self._record_gap("the kernel dropped events")
        mains = await self._mains() if deaths else {}
        for death in deaths:
            # The sandboxer reports the death of a main process itself.
            for pid in mains.keys() & death.lineage[:-1]:
                self._record(death, mains[pid])

    async def _mains(self) -> dict[int, WorkloadRecord]:
        try:
            async with asyncio.timeout(LIST_TIMEOUT_S):
                records = await self._records()
        except (SkerryError, OSError):
            self._record_gap("its sandboxer did not respond")
            return {}
        return {record.pid: record for record in records if _owns_pid(record)}

    def _record(self, death: Death, main: WorkloadRecord) -> None:
        watch = self._watches.get(main.allocation.partition("/")[0])
        if watch is None:
            return
        if len(watch.crashes) >= CRASHES_MAX:
            watch.gap = "too many processes died"
            return
        allocation, container = split_name(main.allocation)
        at = time.time() - (time.monotonic_ns() - death.at_ns) / 1e9
        watch.crashes.append(ChildCrash(allocation, container, death.signal, at, death.is_deliberate(main.pid)))

    def _record_gap(self, why: str) -> None:
        for watch in self._watches.values():
            watch.gap = why


def _owns_pid(record: WorkloadRecord) -> bool:
    ended_s = (record.started_unix_ms + record.ran_ms) / 1000
    return bool(record.pid) and (record.exit is None or time.time() - ended_s < PID_REUSE_S)
