"""Collect from the nodes what their kernels saw of crashes of the members' child processes."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from typing import Final

from chaos.backends.protocols import Workloads
from chaos.errors import ChaosError
from chaos.system.waiting import is_set_within
from chaos.verdict.crash_evidence import CrashEvidence

POLL_S: Final = 3.0


class CrashCollector:
    """Keeps every node watching a namespace, and adds their reports to `evidence`."""

    def __init__(self, workloads: Workloads, namespace: str, evidence: CrashEvidence) -> None:
        self._workloads = workloads
        self._namespace = namespace
        self._evidence = evidence
        self._reports = Counter[str]()
        self._reading = defaultdict[str, asyncio.Lock](asyncio.Lock)
        self._gaps: dict[str, str] = {}
        self._following: list[asyncio.Task[None]] = []
        self._is_finishing = asyncio.Event()

    async def start(self) -> None:
        """Call this before deploying the system, because a node must see each fork."""
        nodes = list(self._workloads.nodes)
        await asyncio.gather(*(self._read(node, is_required=True) for node in nodes))
        self._following = [asyncio.create_task(self._follow(node)) for node in nodes]

    async def finish(self) -> None:
        """Read the last reports. The watches then expire."""
        self._is_finishing.set()
        await asyncio.gather(*self._following)

    async def catch_up(self) -> None:
        """Read now."""
        await asyncio.gather(*(self._read(node, is_required=False) for node in self._workloads.nodes))
        self._evidence.kernel_gaps |= {node: self._gaps.get(node, "") for node in self._workloads.nodes}

    def stop(self) -> None:
        """Stop reading, also if the run ends without `finish`."""
        for task in self._following:
            task.cancel()

    async def _follow(self, node: str) -> None:
        while not await is_set_within(self._is_finishing, POLL_S):
            await self._read(node, is_required=False)
        await self._read(node, is_required=True)
        self._evidence.kernel_gaps[node] = self._gaps.get(node, "")

    async def _read(self, node: str, *, is_required: bool) -> None:
        try:
            async with self._reading[node]:  # reports that overtook each other would look like a gap
                report = await self._workloads.read_crashes(node, self._namespace)
        except ChaosError:
            if is_required:  # otherwise the next report's number shows whether anything was lost
                self._gaps.setdefault(node, "its agent did not respond")
            return
        if report.gap or report.number != self._reports[node]:
            self._gaps.setdefault(node, report.gap or "its agent was interrupted")
        self._reports[node] += 1
        for crash in report.crashes:
            self._evidence.add_crash(crash)
