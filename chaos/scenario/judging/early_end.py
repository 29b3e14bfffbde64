"""Notice during a run that its verdict is certain, so that the run need not wait for anything else.

The verdict's own rules judge the evidence so far, with the worst assumed about each excuse that is still to come. What
they call violated even then is proven. The watch only ends the run: the verdict is decided afterwards, as always.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from chaos.backends.protocols import failed_starts
from chaos.faults.proof import Proof
from chaos.faults.steps import ScheduledFault
from chaos.history.jepsen import Op
from chaos.scenario.judging.system import judge_system
from chaos.system.evidence import SystemEvidence
from chaos.system.experiment import SystemExperiment
from chaos.system.recent_crashes import SETTLE_S
from chaos.trace.clients.writes import load_note
from chaos.trace.events import Event, Trace
from chaos.verdict.assertions import is_waived
from chaos.verdict.child_crashes import REPORT_DELAY_S
from chaos.verdict.exits import DAMAGE_NOTICED_S
from chaos.verdict.foreign_faults import foreign_fault
from chaos.verdict.stalls import now_s
from cluster.trace_codes import NoteCode

POLL_S: Final = 1.0
CPU_SHARE_MAX: Final = 0.02
"""The share of one core that the watch may use. A long history or log is therefore judged less often."""
_ASSUMED: Final = "this may yet happen"
_WORST_STEP: Final = {"status": "failed", "text": _ASSUMED, "lasted_ms": 10**15}
"""The outcome of a step that began before anything else, and has only just failed."""


class ViolationWatch:
    """Watches a system for a violation of a safety claim that is not waived.

    Args:
        schedule: The scenario's faults.
        proofs: The engine's own table of the faults that have begun.
    """

    def __init__(
        self,
        system: SystemExperiment,
        run: str,
        schedule: Sequence[ScheduledFault],
        proofs: Mapping[str, Proof],
        waivers: Collection[str],
        load_ended: asyncio.Event,
    ) -> None:
        self._system = system
        self._run = run
        self._proofs = proofs
        self._waivers = waivers
        self._load_ended = load_ended
        # A step that fails, or a disk that a member refuses, excuses what goes wrong in other members too.
        self._may_excuse = [fault.id for fault in schedule if fault.step.is_admin or fault.step.definition.on_disks]
        self._cpu_s = 0.0

    async def wait(self) -> str:
        """Return the name of the first claim whose violation is certain."""
        while True:
            pause_s, self._cpu_s = max(POLL_S, self._cpu_s / CPU_SHARE_MAX), 0
            await asyncio.sleep(pause_s)
            if not (suspected := await self._violations()):
                continue
            # What explains an exit can reach the trace or the log just after it. Only a suspicion costs requests.
            await asyncio.sleep(SETTLE_S)
            if await self._system.catch_up():
                for violation in await self._violations():
                    if violation in suspected:
                        return violation[0]

    async def _violations(self) -> list[tuple[str, float | None]]:
        """Return the name and the time of each claim that the evidence so far violates."""
        events = await self._system.recent_crashes.events()
        now = events[-1]
        events.append(Event(0, "", "", 0, 0, "note", {"code": NoteCode.WATCH_BEGAN, "run": self._run}))
        events.append(replace(now, raw={"code": NoteCode.WATCH_ENDED, "run": self._run}))
        if any(map(self._is_pending, self._may_excuse)):
            events.append(replace(now, k="admin", raw={"run": self._run, **_WORST_STEP}))
        evidence = self._system.evidence()
        # A later exit, or the kernel, may still explain a death that only a log has reported.
        signs = (sign for sign in evidence.crashes.signs if sign.source != "log" or sign.at < now.t - REPORT_DELAY_S)
        evidence = replace(evidence, crashes=replace(evidence.crashes, signs=tuple(signs)))
        unstarted = "".join(failed_starts(proof.down) for proof in self._proofs.values())
        # A history can take seconds to check, in which the clients must go on and the faults' leases be renewed.
        return await asyncio.to_thread(self._judge, evidence, self._system.history, events, unstarted)

    def _is_pending(self, fault: str) -> bool:
        if (proof := self._proofs.get(fault)) is None:
            return not self._load_ended.is_set()  # by then it was skipped, or its trigger never fired
        return now_s() < (proof.healed_s or math.inf) + DAMAGE_NOTICED_S

    def _judge(
        self, evidence: SystemEvidence, ops: list[Op], events: list[Event], unstarted: str
    ) -> list[tuple[str, float | None]]:
        began_s = time.thread_time()
        trace = Trace(events)
        # Without the start of the load, the exits of the deployment would count.
        if load_note(trace, self._run, NoteCode.LOAD_STARTED) is None or foreign_fault(trace, self._run):
            return []
        _, claims = judge_system(evidence, ops, trace, self._run, stall=_ASSUMED, unhealed=unstarted)
        self._cpu_s += time.thread_time() - began_s
        violated = (claim for claim in claims if (claim.kind, claim.status) == ("safety", "violated"))
        return [(claim.name, claim.at_s) for claim in violated if not is_waived(claim.name, self._waivers)]
