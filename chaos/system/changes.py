"""Apply changed files to a running system, and keep its clients and observers in step with its members.

A step only follows its rollout, so that the load lasts as long. Whether the new version works is decided afterwards,
by the claim `recovered`, when no fault and no load can be the cause.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from pathlib import PurePath

from chaos.faults.activity import OtherFaults, Outcome, Status
from chaos.faults.members import MemberWatcher
from chaos.faults.resolution import list_names
from chaos.faults.selectors import job_selector, parts_of
from chaos.system.deployment import READY_POLL_S, Deployment
from chaos.system.generators.base import Generator
from chaos.system.logs import LogCollector
from chaos.system.pool import ClientPool
from chaos.system.waiting import Obstacle, Wait
from chaos.trace.members import job_of, member_name
from chaos.verdict.stalls import now_s
from scheduler.jobspec.manifest import Bundle
from scheduler.model.containers.task import GRACE_DEFAULT_S


class Changes:
    """Implements `SystemChanges`.

    Args:
        bundles: The contents of each file that a step applies.
        per: The selector of the allocations that have clients.
        new_wait: Starts a wait for ``system.timeout`` plus some seconds.

    Attributes:
        added: The allocations that the files have added.
        disturbed_rollouts: For each job, another fault that was in effect during its last rollout.
    """

    def __init__(
        self,
        bundles: Mapping[str, Bundle],
        deployment: Deployment,
        members: MemberWatcher,
        logs: LogCollector,
        pool: ClientPool[Generator] | None,
        per: str,
        new_wait: Callable[[float], Wait],
    ) -> None:
        self.added: set[str] = set()
        self.disturbed_rollouts: dict[str, str] = {}
        self._bundles = bundles
        self._deployment = deployment
        self._members = members
        self._logs = logs
        self._pool = pool
        # As in a fault, whole jobs gain members, while a role or a sample is fixed.
        terms = filter(None, map(job_selector, parts_of(per)))
        self._client_terms = [term for term in terms if not term.role and not term.node]
        self._new_wait = new_wait
        self._turn = asyncio.Lock()
        self._last_jobs: list[str] = []
        self._has_failed = False

    def expect_exits(self, allocations: Collection[str], *, for_good: bool) -> None:
        """See `SystemChanges.expect_exits`."""
        (self._deployment.removed if for_good else self._deployment.shut_down).update(allocations)
        if for_good and self._pool is not None:
            self._pool.retire(allocations)

    async def apply(self, file: str, others: OtherFaults, report: Callable[[Outcome], None]) -> None:
        """See `SystemChanges.apply`."""
        name, deployment = PurePath(file).name, self._deployment

        def fail(status: Status, text: str) -> None:
            self._has_failed = True
            report(Outcome("apply", status, text))

        # Otherwise a downgrade would hide that the version before it never worked.
        async with self._turn:
            if self._has_failed:
                return fail("unfinished", f"{name} was not applied, because the update before it did not succeed")
            if obstacle := await self._wait_until_ready(self._last_jobs, others):
                return fail("unfinished", f"{name} was not applied, as the update before it was not ready: {obstacle}")
            await self._logs.catch_up()
            before, began_s = deployment.allocations, now_s()
            jobs, error = await deployment.update(self._bundles[file])
            added = sorted(deployment.allocations - before)
            self._note_members(added, before - deployment.allocations)
            if jobs:
                text = f"the file {name} changed {list_names([member_name(job) for job in jobs])}"
                report(Outcome("apply", "ok", text, jobs=tuple(jobs), added=tuple(added)))
            if error:
                return fail("failed", f"the file {name} {error}")
            self._last_jobs = jobs
            obstacle = await self._follow_rollout(jobs, others) or await self._add_clients(added, others)
            await self._members.refresh(probe=False)  # or the next update could replace a member unseen
            faults = (fault.description for fault in others.during(began_s))
            self.disturbed_rollouts |= dict.fromkeys(jobs, next(faults, ""))
            if obstacle:
                return fail("unfinished", f"the update to {name} did not finish: {obstacle}")
            return report(Outcome("apply", "ok", f"the update to {name} finished after {now_s() - began_s:.1f} s"))

    def _note_members(self, added: Collection[str], dropped: Collection[str]) -> None:
        self.added.update(added)
        self._deployment.removed.difference_update(added)
        self._members.add_jobs(self._deployment.jobs)
        self.expect_exits(dropped, for_good=True)

    async def _follow_rollout(self, jobs: Collection[str], others: OtherFaults) -> str:
        """Wait until the jobs run their new versions. Return why they do not, or ""."""
        rollouts = self._deployment.rollouts
        specs = [self._deployment.jobs[job] for job in jobs]
        replacement_s = (
            spec.get("terminationGracePeriodSeconds", GRACE_DEFAULT_S) + (spec.get("minReadySeconds") or 0)
            for spec in specs
        )
        began_s, crash_loop = now_s(), ""

        async def check() -> Obstacle | None:
            nonlocal crash_loop
            obstacle = await rollouts.why_unfinished(jobs)
            # Waiting would only let the restart backoff grow, and with it the time to the verdict.
            if (crashing := rollouts.crashing.intersection(jobs)) and not others.during(began_s):
                crash_loop = f"the new version of {member_name(min(crashing))} keeps exiting"
            return None if crash_loop else obstacle

        obstacle = await self._wait(check, others, max(replacement_s, default=0)) or crash_loop
        return obstacle or next(iter(rollouts.rolled_back.values()), "") or rollouts.why_ineffective(jobs)

    async def _add_clients(self, added: Collection[str], others: OtherFaults) -> str:
        """Start clients in the new members, once these are ready. Return why that failed, or ""."""
        selected = [name for name in added if any(term.names(name) for term in self._client_terms)]
        if self._pool is None or not selected:
            return ""
        return await self._wait_until_ready({job_of(name) for name in selected}, others) or self._pool.add(selected)

    async def _wait_until_ready(self, jobs: Collection[str], others: OtherFaults) -> str:
        return await self._wait(lambda: self._deployment.why_not_ready(jobs=jobs), others) if jobs else ""

    async def _wait(
        self, check: Callable[[], Awaitable[Obstacle | None]], others: OtherFaults, extra_s: float = 0
    ) -> str:
        """Repeat a check until it passes, or else return its obstacle.

        The time starts again if an allocation was replaced meanwhile, or if another fault may have been in the way.
        """

        async def passes(wait: Wait) -> bool:
            while obstacle := await check():
                wait.report(obstacle)
                await asyncio.sleep(READY_POLL_S)
            return True

        while True:
            wait, began_s, replaced = self._new_wait(extra_s), now_s(), self._deployment.rollouts.replaced
            async with self._deployment.pausing(wait):
                if await wait.deadline.wait_for(passes(wait)):
                    return ""
            if self._deployment.rollouts.replaced == replaced and not others.during(began_s):
                return wait.obstacle.text
