"""Follow the assertions of a system's members on all nodes."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from typing import Final

from agents.faults.assertions.records import AssertionReport
from chaos.backends.protocols import NoResponse, NotSent, Workloads
from chaos.errors import ChaosError
from chaos.system.assertions import catalog
from chaos.system.suites.templates import PREFIXES
from chaos.system.waiting import is_set_within
from chaos.trace.members import member_name
from chaos.verdict.assertions import Assertions
from chaos.verdict.stalls import now_s

POLL_S: Final = 0.5
RETRY_S: Final = 0.2
DRAIN_TIMEOUT_S: Final = 10.0
SCAN_TIMEOUT_S: Final = 20.0
SCAN_FILES_MAX: Final = 50


class AssertionCollector:
    """Reads the nodes' reports into `evidence`.

    Attributes:
        setup_complete: Set as soon as any member has reported ``antithesis_setup`` as complete.
    """

    def __init__(self, workloads: Workloads, namespace: str) -> None:
        self.evidence = Assertions()
        self.setup_complete = asyncio.Event()
        self._workloads = workloads
        self._namespace = namespace
        self._reports: dict[str, AssertionReport] = {}
        self._known: dict[str, int] = {}
        self._python_members: set[str] = set()
        self._scanned_jobs: set[str] = set()
        self._tasks: list[asyncio.Task[None]] = []
        self._is_finishing = asyncio.Event()

    def start(self) -> None:
        """Begin to poll the nodes."""
        self._tasks = [asyncio.create_task(self._follow(node)) for node in self._workloads.nodes]

    def stop(self) -> None:
        """Stop polling, also if the run ends without `finish`."""
        self._is_finishing.set()
        for task in self._tasks:
            task.cancel()

    async def finish(self) -> None:
        """Read the rest. Call this before removing the system, which may violate assertions as its members stop."""
        self.stop()
        if not self._tasks:
            return
        nodes = self._workloads.nodes
        gaps = await asyncio.gather(*map(self._drain, nodes))
        if self._python_members:
            await asyncio.gather(*map(self._scan, sorted(self._python_members)))
            gaps = await asyncio.gather(*map(self._drain, nodes))
        for gap in gaps:
            self.evidence.add_gap(gap)
        unscanned = {_job(member) for member in self._python_members} - self._scanned_jobs
        self.evidence.without_catalog = sorted(unscanned)
        for report in self._reports.values():
            self.evidence.uncollected += [member_name(name) for name, works in report.members.items() if not works]

    async def _follow(self, node: str) -> None:
        spent_s = 0.0
        # A flood, or very many files, must not take most of an agent's time.
        while not await is_set_within(self._is_finishing, max(POLL_S, 2 * spent_s)):
            began_s = now_s()
            spent_s = now_s() - began_s if await self._read(node) else 0

    async def _drain(self, node: str) -> str:
        """Read until a node has nothing left. Otherwise return what it has left."""
        deadline_s = now_s() + DRAIN_TIMEOUT_S
        while True:
            if (report := await self._read(node)) is not None:
                gap = report.backlog
            else:
                gap = f"the agent on {node} did not respond" if await self._has_had_members(node) else ""
            if not gap or now_s() > deadline_s:
                return gap
            await asyncio.sleep(RETRY_S)

    async def _has_had_members(self, node: str) -> bool:
        if node in self._reports and self._reports[node].members:
            return True
        allocations = await self._workloads.allocations()
        return any(member.node == node and member.id.startswith(f"{self._namespace}/") for member in allocations)

    async def _read(self, node: str) -> AssertionReport | None:
        earlier, known = self._reports.get(node, AssertionReport()), self._known.get(node, 0)
        try:
            report = await self._workloads.read_assertions(node, self._namespace, earlier.reader, known)
        except ChaosError:
            return None
        self._reports[node] = report
        self._known[node] = len(report.records) + (known if report.reader == earlier.reader else 0)
        for record in report.records:
            self.evidence.add(record)
        self.evidence.add_gap(report.gap)
        if report.is_setup_complete:
            self.setup_complete.set()
        if not self._is_finishing.is_set():  # a member may no longer run at the end
            for member in sorted(report.python_members - self._python_members):
                self._tasks.append(asyncio.create_task(self._scan(member)))
        self._python_members |= report.python_members
        return report

    async def _scan(self, member: str) -> None:
        """Make a member declare the assertions in its Python files, including those that it has not reached."""
        files = {record.file for record in self.evidence.records.values() if record.file.endswith(".py")}
        command = ("python3", "-I", "-", ",".join(PREFIXES), *sorted(filter(str.isprintable, files))[:SCAN_FILES_MAX])
        script = inspect.getsource(catalog).encode()
        with contextlib.suppress(NotSent, NoResponse):
            done = await self._workloads.run(member, command, stdin=script, timeout_s=SCAN_TIMEOUT_S)
            if done.code == 0:
                self._scanned_jobs.add(_job(member))


def _job(member: str) -> str:
    return member_name(member).rpartition(".")[0]
