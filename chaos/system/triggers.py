"""Start faults at a member's log line or sync, and count the members' syncs.

The sync gate does not kill. It holds the Nth sync and all later ones, under a lease, while the engine injects an
ordinary fault. So the harness's latency cannot move the fault past that sync, and ``keep_majority``, the fault's proof
and the attribution of exits need no special case.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from random import Random
from typing import Final

from agents.faults.protocol import ProcessFault
from agents.faults.syncs.protocol import HeldSync
from chaos.backends.protocols import Workloads
from chaos.errors import ChaosError
from chaos.faults.engine import Engine
from chaos.faults.members import MemberWatcher
from chaos.faults.selectors import in_namespace, is_sample, job_selectors, parts_of
from chaos.faults.steps import ScheduledFault, Step
from chaos.faults.triggers import COUNT_MAX, LOG, Firing, selector_of
from chaos.redaction import hide
from chaos.system.logs import LogCollector
from chaos.trace.members import member_name
from chaos.verdict.crash_logs import matches
from scheduler.model.responses.logs import Line

SYNC_POLL_S: Final = 0.025
DEATH_TIMEOUT_S: Final = 5.0
SHOWN_LENGTH_MAX: Final = 200


class SystemTriggers:
    """Implements `MemberTriggers`.

    Attributes:
        syncs: The result of `count_syncs`, by the name of each member that synced.
    """

    def __init__(self, workloads: Workloads, members: MemberWatcher, logs: LogCollector, run: str, seed: int) -> None:
        self.syncs: dict[str, int] = {}
        self._workloads = workloads
        self._members = members
        self._logs = logs
        self._run = run
        self._rng = Random(f"triggers:{seed}")  # noqa: S311

    async def count_syncs(self, stop: asyncio.Event) -> None:
        """Count each member's syncs until `stop` is set. Syncs that cannot be intercepted are not counted."""
        name = f"{self._run}-syncs"
        try:
            with contextlib.suppress(ChaosError):
                await self._arm(name, await self._select("job:*"), COUNT_MAX)
                await stop.wait()
        finally:
            evidence = await self._workloads.heal(name)
        self.syncs = {member_name(member): count for member, count in evidence.counts.items() if count}

    @contextlib.asynccontextmanager
    async def waiting(
        self, fault: ScheduledFault, engine: Engine, armed: asyncio.Event
    ) -> AsyncIterator[Firing | None]:
        """See `MemberTriggers.waiting`. Raises ChaosError if the members cannot be found or watched."""
        step, problems = fault.step, engine.untriggered
        if step.on == LOG:
            yield await self._wait_for_line(fault, armed, problems)
            return
        watched = await self._select(step.watched)
        name, count = f"{self._run}-{fault.id}-sync", step.count or 1
        try:
            await self._arm(name, watched, count)
            armed.set()
            sync = await self._wait_for_sync(name, watched, fault.wait_s, is_waiting=True)
            yield None if sync is None else _at_sync(step, sync, watched)
            # An injection may return before the process is dead, and releasing the sync then would let it run.
            is_exact = True
            if sync is not None and fault.id in engine.proofs:
                is_exact = bool(await self._wait_for_sync(name, [sync.allocation], DEATH_TIMEOUT_S, is_waiting=False))
        finally:
            evidence = await self._workloads.heal(name)
        if evidence.lapsed or not is_exact:
            problems.append(f"{step.fault} may have missed sync {count}: syncs were not counted and held throughout")
        elif sync is None:
            highest = max(evidence.counts.values(), default=0)
            problems.append(fault.never_began(f"no member waited in sync {count} (the highest count was {highest})"))

    async def _select(self, selector: str) -> list[str]:
        selector = in_namespace(selector, self._run)
        await self._members.wait_for([selector])
        return [member.id for member in self._members.select(selector, self._rng)]

    async def _arm(self, name: str, allocations: Sequence[str], count: int) -> None:
        await self._workloads.impair_disks(name, ProcessFault("disk", tuple(allocations), holds_from_sync=count))

    async def _wait_for_sync(
        self, name: str, allocations: Sequence[str], timeout_s: float, *, is_waiting: bool
    ) -> HeldSync | None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while True:
                    for sync in await self._workloads.held_syncs(name):
                        if sync.allocation in allocations and sync.is_waiting == is_waiting:
                            return sync
                        if is_waiting:  # something else ended the process, and its successor must be able to sync
                            return None
                    await asyncio.sleep(SYNC_POLL_S)
        return None

    async def _wait_for_line(self, fault: ScheduledFault, armed: asyncio.Event, problems: list[str]) -> Firing | None:
        pattern, count = fault.step.pattern or "", fault.step.count or 1
        counts: Counter[str] = Counter()
        watched = await self._select(fault.step.watched)

        def is_awaited(allocation: str, line: Line) -> bool:
            counts[allocation] += matches(pattern, line.text)
            return counts[allocation] == count

        try:
            async with asyncio.timeout(fault.wait_s):
                allocation, line = await self._logs.wait_for_line(watched, is_awaited, armed)
        except TimeoutError:
            times = f" {count} times" if count > 1 else ""
            problem = fault.never_began(f'no member was seen to log "{pattern}"{times}')
            problems.append(f"{problem}; only * is special in a pattern, and a program may buffer its output")
            return None
        text = "".join(filter(str.isprintable, hide(line.text)[:SHOWN_LENGTH_MAX]))
        return Firing(selector_of(allocation), f'{member_name(allocation)} logged "{text}"', line.t)


def _at_sync(step: Step, sync: HeldSync, watched: Sequence[str]) -> Firing:
    call = hide(sync.call)[:SHOWN_LENGTH_MAX]
    clause = f"{member_name(sync.allocation)} was held at sync {step.count or 1} ({call})"
    # Resolving a role or a sample again could choose another member, and a probe could wait for the held sync.
    may_change = any(map(is_sample, parts_of(step.watched))) or any(term.role for term in job_selectors([step.watched]))
    target = "+".join(map(selector_of, watched)) if may_change and not step.names_subject else ""
    return Firing(selector_of(sync.allocation), clause, sync.at_s, target, step.count or 1)
