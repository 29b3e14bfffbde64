"""Watch the allocations of the system under test, and detect their roles with the user's probes.

Skerry cannot know which allocation of a user's program leads. A probe is a shell command that runs inside each
allocation, and exit code 0 means that the allocation has the role. Any other outcome means that it has not, so an
allocation that is paused or too slow to answer has no role.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Mapping, Sequence
from itertools import count
from random import Random
from typing import Final

from msgspec.structs import asdict

from chaos.backends.protocols import Allocation, Emitter, Workloads
from chaos.errors import SelectorUnresolved
from chaos.faults.selectors import JobSelector, Member, Roles, job_of, job_selectors, resolve
from skerry.base.errors import SkerryError

INTERVAL_S: Final = 1.0
"""The pause between two rounds of probes. Probes compete with the system under test for CPU."""
RETRY_S: Final = 0.25
PROBE_TIMEOUT_S: Final = 2.0
PROBES_CONCURRENT_MAX: Final = 8
MATCH_TIMEOUT_S: Final = 5.0
"""How long a fault waits for its selectors to match, for example during an election."""
STDERR_SHOWN_MAX: Final = 200


class MemberWatcher:
    """Track allocations and their roles, and trace a `member` event for each change.

    Args:
        workloads: The cluster's workloads.
        jobs: The system under test, as ``NAME`` or ``NAMESPACE/NAME``. Jobs that a fault selects are watched too.
        probes: A shell command for each role.
        tracer: Receives the events.
        run: The run's ID.
    """

    def __init__(
        self, workloads: Workloads, jobs: Iterable[str], probes: Mapping[str, str], tracer: Emitter, run: str
    ) -> None:
        self.jobs = frozenset(job if "/" in job else f"default/{job}" for job in jobs)
        self._workloads = workloads
        self._probes = dict(probes)
        self._tracer = tracer
        self._run = run
        self._watched = set(self.jobs)
        self._allocations: list[Allocation] = []
        self._roles: dict[str, tuple[int, tuple[int, int], tuple[str, ...]]] = {}
        """The latest probes of each allocation: their round, the incarnation that they ran in, and the roles found."""
        self._failures: dict[str, dict[str, str]] = {role: {} for role in probes}
        """Why the latest probe failed, by role and allocation."""
        self._traced: dict[str, Member] = {}
        self._rounds = count()
        self._slots = asyncio.Semaphore(PROBES_CONCURRENT_MAX)

    @property
    def members(self) -> tuple[Member, ...]:
        """The watched allocations at the last refresh. Without `jobs`, also all others that have not exited."""
        return tuple(
            self._member(allocation)
            for allocation in self._allocations
            if job_of(allocation.id) in self._watched or (not self.jobs and allocation.state != "exited")
        )

    def select(self, selector: str) -> tuple[Member, ...]:
        """Return the members that a ``job:`` selector matched at the last refresh. Raise SelectorUnresolved if none."""
        self.watch([selector])
        members = {member.id: member for member in self.members}
        roles = Roles(None, (), (), members=tuple(members.values()))
        return tuple(members[id] for id in resolve(selector, roles, Random(self._run)))  # noqa: S311

    def watch(self, selectors: Iterable[str]) -> None:
        """Watch the jobs that these selectors name. Raise SelectorUnresolved if one names a role without a probe."""
        for selector in job_selectors(selectors):
            if selector.role and selector.role not in self._probes:
                raise SelectorUnresolved(
                    f"no probe detects the role {selector.role!r} of {selector.text}",
                    hint=f"set roles.{selector.role} in [system], or pass --role {selector.role}=COMMAND",
                )
            self._watched.add(selector.job)

    async def refresh(self, *, probe: bool = True) -> None:
        """List the allocations and, with `probe`, run every probe in each one that is watched and running."""
        number = next(self._rounds)
        self._allocations = await self._workloads.allocations()
        running = [each for each in self._allocations if job_of(each.id) in self._watched and each.state == "running"]
        probed = running if probe and self._probes else []
        # A new allocation is first traced with its roles, so that its lane does not begin with a change of role.
        self._trace(each for each in self._allocations if each.id in self._traced or each not in probed)
        await asyncio.gather(*(self._detect_roles(allocation, number) for allocation in probed))

    async def run(self, stop: asyncio.Event) -> None:
        """Refresh periodically until `stop` is set."""
        while not stop.is_set():
            with contextlib.suppress(SkerryError, ConnectionError):  # a fault that needs the members reports this
                await self.refresh()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(stop.wait(), INTERVAL_S)

    async def wait_for(self, selectors: Sequence[str]) -> None:
        """Refresh until each ``job:`` part of the selectors matches. Raise SelectorUnresolved after a few seconds."""
        self.watch(selectors)
        wanted = job_selectors(selectors)
        unmatched = wanted
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(MATCH_TIMEOUT_S):
                while True:
                    await self.refresh(probe=any(selector.role for selector in wanted))
                    members = self.members
                    unmatched = [selector for selector in wanted if not any(map(selector.matches, members))]
                    if not unmatched:
                        return
                    await asyncio.sleep(RETRY_S)
        message = f"{unmatched[0].text} matched no allocation within {MATCH_TIMEOUT_S:g} s"
        raise SelectorUnresolved(message, hint=self._explain(unmatched[0]))

    def _explain(self, selector: JobSelector) -> str:
        members = [member for member in self.members if job_of(member.id) == selector.job]
        if not members:
            return f"no node runs the job {selector.job}; `skerry job ls` lists the jobs"
        failures = self._failures.get(selector.role, {})
        return "; ".join(
            f"{member.id} is {member.state} on {member.node}{failures.get(member.id, '')}" for member in members[:3]
        )

    async def _detect_roles(self, allocation: Allocation, number: int) -> None:
        answers = await asyncio.gather(*(self._probe(allocation.id, role) for role in self._probes))
        # Rounds overlap, because a fault does not wait for the periodic round. A slow, older answer must not win.
        if allocation.id not in self._roles or self._roles[allocation.id][0] < number:
            roles = tuple(role for role, answer in zip(self._probes, answers, strict=True) if answer)
            *_, before = self._roles.get(allocation.id, (roles,))
            self._roles[allocation.id] = (number, allocation.incarnation, roles)
            gained = [role for role in roles if role not in before]
            self._trace((each for each in self._allocations if each.id == allocation.id), gained)

    async def _probe(self, allocation: str, role: str) -> bool:
        command = ("sh", "-c", self._probes[role])
        try:
            async with self._slots:
                completed = await self._workloads.run(allocation, command, timeout_s=PROBE_TIMEOUT_S)
        except ConnectionError as error:
            self._failures[role][allocation] = f", where the probe failed: {error}"
            return False
        stderr = " ".join(completed.stderr.decode(errors="replace").split())[-STDERR_SHOWN_MAX:]
        detail = f" ({stderr!r})" if stderr else ""
        self._failures[role][allocation] = f", where the probe exited with {completed.code}{detail}"
        return completed.code == 0

    def _member(self, allocation: Allocation) -> Member:
        _, incarnation, roles = self._roles.get(allocation.id, (0, None, ()))
        current = allocation.state == "running" and incarnation == allocation.incarnation
        return Member(
            allocation.id,
            allocation.node,
            allocation.attempt,
            allocation.address,
            allocation.state,
            roles if current else (),
            allocation.restarts,
        )

    def _trace(self, allocations: Iterable[Allocation], gained: Sequence[str] = ()) -> None:
        for member in map(self._member, allocations):
            if job_of(member.id) in self._watched and self._traced.get(member.id) != member:
                self._traced[member.id] = member
                fields = asdict(member) | {"roles": list(member.roles)} | ({"gained": list(gained)} if gained else {})
                self._tracer.emit("member", run=self._run, allocation=fields.pop("id"), **fields)
