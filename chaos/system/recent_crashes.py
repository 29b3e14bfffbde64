"""Find the crashes of a system while it runs, so that each of several tests answers only for its own."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Final

from msgspec.structs import asdict

from chaos.backends.protocols import LiveBackend
from chaos.system.crashes import CrashCollector
from chaos.system.deployment import Deployment
from chaos.system.evidence import SystemEvidence
from chaos.system.logs import LogCollector
from chaos.trace.events import FLUSH_MS, Event, Trace
from chaos.trace.members import job_of
from chaos.verdict.claims import Claim
from chaos.verdict.crash_evidence import CrashEvidence
from chaos.verdict.exits import LOG_DELAY_S

SETTLE_S: Final = FLUSH_MS / 1000 + LOG_DELAY_S
"""How long after an exit its events and its last lines may arrive."""
_KINDS: Final = ("run", "note", "fault", "heal", "admin", "member", "job")
"""The events that `MemberExits` reads, apart from the members' output."""
_END_OF_TIME: Final = 1 << 62


class RecentCrashes:
    """Applies the verdict's own rules to the evidence so far. It reads the trace only after a sign of an exit."""

    def __init__(
        self,
        backend: LiveBackend,
        deployment: Deployment,
        logs: LogCollector,
        crashes: CrashCollector,
        evidence: CrashEvidence,
        run: str,
    ) -> None:
        assert backend.workloads is not None, "a system needs them"
        self._backend = backend
        self._workloads = backend.workloads
        self._deployment = deployment
        self._logs = logs
        self._crashes = crashes
        self._evidence = evidence
        self._run = run
        self._events: list[Event] = []
        self._signs: object = None
        self._judged_until_s = 0.0

    async def start(self) -> None:
        """Begin to follow the trace. Call this before deploying the system."""
        assert self._backend.events is not None, "a live backend has a trace"
        self._read_events = await self._backend.events.tail(*_KINDS)

    async def has_changed(self) -> bool:
        """Return whether a process has started or died since the last call, or a log has reported a crash."""
        await asyncio.gather(self._logs.catch_up(), self._crashes.catch_up())
        # The exits come last, so that one which the test's last request has caused has the most time to happen.
        attempts = {
            (attempt.id, attempt.epoch, attempt.exits)
            for listed in (await self._workloads.by_node()).values()
            for attempt in listed or ()
            if job_of(attempt.id) in self._deployment.jobs
        }
        before, self._signs = self._signs, (attempts, self._evidence.signs)
        return before != self._signs

    async def events(self) -> list[Event]:
        """Return the trace so far, as `MemberExits` needs it. It ends with an empty note that marks the present."""
        self._events += await self._read_events()
        output = [Event(0, "", "", 0, line.at, "output", asdict(line)) for line in self._logs.lines()]
        return [*self._events, *output, Event(_END_OF_TIME, "", "", 0, time.time(), "note", {})]

    async def claim(self, stall: str, evidence: Callable[[], SystemEvidence]) -> Claim | None:
        """Return the claim `no-crash` if a death since the last call keeps it from holding."""
        await asyncio.sleep(SETTLE_S)
        await self._logs.catch_up()
        exits = evidence().exits(Trace(await self.events()), self._run)
        claim = exits.crash_claim(stall, since_s=self._judged_until_s)
        self._judged_until_s = exits.last_death_s
        return claim
