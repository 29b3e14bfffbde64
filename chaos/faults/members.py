"""Watch the allocations of the system under test, and detect their roles with the user's probes.

Skerry cannot know which allocation of a user's program leads. A probe is a shell command that runs inside each
allocation, and exit code 0 means that the allocation has the role. Any other outcome means that it has not.

A slow probe looks like one that hangs because its allocation is cut off, and a single timeout cannot suit both. So a
probe that takes much longer than the successful ones is overdue: it counts as "no", and nothing waits for it. But it
keeps running, and a late "yes" still counts.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from random import Random
from typing import Final

from msgspec.structs import asdict

from chaos.backends.protocols import Allocation, Emitter, Workloads
from chaos.errors import SelectorUnresolved
from chaos.faults.selectors import JobSelector, Member, Roles, is_sample, job_selectors, parts_of, resolve, terms_of
from chaos.redaction import hide_bytes
from chaos.trace.members import job_of
from cluster.errors import SkerryError

INTERVAL_S: Final = 1.0
"""The pause between two rounds of probes. Probes compete with the system under test for CPU."""
RETRY_S: Final = 0.25
OVERDUE_S_MIN: Final = 2.0
PROBE_TIMEOUT_S: Final = 30.0
PROBES_CONCURRENT_MAX: Final = 8
MATCH_TIMEOUT_S: Final = 5.0
"""How long a fault waits for its selectors to match, for example during an election. Slow probes extend it."""
STDERR_SHOWN_MAX: Final = 200


@dataclass(slots=True)
class _Probe:
    """One run of a role's command in an allocation. `began_s` is infinite while it waits for a slot."""

    allocation: Allocation
    role: str
    began_s: float = math.inf
    has_role: bool | None = None
    task: asyncio.Task[None] = field(init=False)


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
        self._test = ""
        self._allocations: list[Allocation] = []
        self._roles: dict[str, tuple[tuple[int, int] | None, tuple[str, ...]]] = {}
        """The incarnation of each allocation that was last probed, or None after a pause, and the roles found."""
        self._latest: dict[tuple[str, str], _Probe] = {}
        """The latest probe, by allocation and role."""
        self._success_s: dict[str, dict[str, float]] = {role: {} for role in probes}
        """How long the latest probe took if it succeeded, by role and allocation."""
        self._failures: dict[str, dict[str, str]] = {role: {} for role in probes}
        """Why the latest probe failed, by role and allocation."""
        self._first_seen_s: dict[tuple[str, tuple[int, int]], float] = {}
        self._traced: dict[str, Member] = {}
        self._users = 0
        self._slots = asyncio.Semaphore(PROBES_CONCURRENT_MAX)

    @property
    def members(self) -> tuple[Member, ...]:
        """The watched allocations at the last refresh. Without `jobs`, also all others that have not exited."""
        return tuple(
            self._member(allocation)
            for allocation in self._allocations
            if self._is_watched(allocation.id) or (not self.jobs and allocation.state != "exited")
        )

    @property
    def patterns(self) -> tuple[str, ...]:
        """Patterns for the jobs whose allocations are `members`."""
        return tuple(sorted(self._watched)) if self.jobs else ("*/*",)

    def add_jobs(self, jobs: Iterable[str]) -> None:
        """Make further jobs, given by their IDs, a part of the system."""
        self.jobs = self.jobs.union(jobs)
        self._watched |= self.jobs

    def add_test(self, allocation: str) -> None:
        """Watch the allocation of the member ``test``. It is not part of the system, and has no roles."""
        self._test = allocation
        self._watched.add(job_of(allocation))

    def uptime_s(self, allocation: str, incarnation: tuple[int, int]) -> float:
        """Return the time since a refresh first found this incarnation running, or 0."""
        return _now_s() - self._first_seen_s.get((allocation, incarnation), _now_s())

    def _is_watched(self, allocation: str) -> bool:
        return any(fnmatchcase(job_of(allocation), pattern) for pattern in self._watched)

    def select(self, selector: str, rng: Random) -> tuple[Member, ...]:
        """Return the members that a ``job:`` selector matched at the last refresh. Raise SelectorUnresolved if none."""
        self.watch([selector])
        members = {member.id: member for member in self.members}
        roles = Roles(None, (), (), members=tuple(members.values()))
        return tuple(members[id] for id in resolve(selector, roles, rng))

    def watch(self, selectors: Iterable[str]) -> None:
        """Watch the jobs that these selectors name. Raise SelectorUnresolved if one names a role without a probe."""
        for selector in job_selectors(selectors):
            if selector.role and selector.role not in self._probes:
                raise SelectorUnresolved(
                    f"no probe detects the role {selector.role!r} of {selector.text}",
                    hint=f"set roles.{selector.role} in [system], or pass --role {selector.role}=COMMAND",
                )
            self._watched.add(selector.job)

    async def refresh(self, *, probe: bool = True, restart: bool = False) -> None:
        """List the allocations and, with `probe`, run every probe in each one that is watched and running.

        A call during a round of probes joins that round, unless `restart` asks for newer answers.
        """
        self._allocations = await self._workloads.allocations()
        running = [
            allocation
            for allocation in self._allocations
            if self._is_watched(allocation.id) and allocation.state == "running"
        ]
        for allocation in running:
            self._first_seen_s.setdefault((allocation.id, allocation.incarnation), _now_s())
        for allocation in self._allocations:
            if allocation.state == "paused" and allocation.id in self._roles:  # it may lose its roles meanwhile
                self._roles[allocation.id] = (None, self._roles[allocation.id][1])
        probed = [allocation for allocation in running if allocation.id != self._test] if probe and self._probes else []
        # A new allocation is first traced with its roles, so that its lane does not begin with a change of role.
        self._trace(
            allocation for allocation in self._allocations if allocation.id in self._traced or allocation not in probed
        )
        if not probed:
            return
        if restart or not self._awaited():
            self._start_round(probed, restart)
        while awaited := self._awaited():
            await asyncio.wait(awaited, timeout=RETRY_S / 2)
        for allocation in probed:
            self._record_roles(allocation)

    async def run(self, stop: asyncio.Event) -> None:
        """Refresh periodically until `stop` is set."""
        async with self._probing():
            while not stop.is_set():
                with contextlib.suppress(SkerryError, ConnectionError):  # a fault that needs the members reports this
                    await self.refresh()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(stop.wait(), INTERVAL_S)

    async def wait_for(self, selectors: Sequence[str]) -> None:
        """Refresh until the selectors match allocations.

        Raises:
            SelectorUnresolved: After a few seconds, no part of a selector matches, or one has an unknown name.
        """
        self.watch(selectors)
        needs_roles = any(term.role for term in job_selectors(selectors))
        began_s = _now_s()
        deadline_s = began_s + MATCH_TIMEOUT_S
        async with self._probing():
            await self.refresh(probe=needs_roles, restart=True)
            is_last_round = False
            while not is_last_round and any(self._missing(selector, every_role=True) for selector in selectors):
                await asyncio.sleep(RETRY_S)
                may_answer = any(
                    probe.has_role is None and probe.began_s < deadline_s for probe in self._latest.values()
                )
                is_last_round = _now_s() > deadline_s and not (needs_roles and may_answer)
                await self.refresh(probe=needs_roles)
        for selector in selectors:
            if missing := self._missing(selector, every_role=False):
                text = "+".join(term.text for term in missing)
                message = f"{text} matched no allocation within {_now_s() - began_s:.0f} s"
                raise SelectorUnresolved(message, hint=self._explain(missing[0]))

    def _missing(self, selector: str, *, every_role: bool) -> list[JobSelector]:
        """Return the terms that keep a union from matching.

        With `every_role`, some term must match for each role. So ``job:db/leader+job:web`` waits for an election, but
        ``job:m1/leader+job:m2/leader`` does not wait for a second leader.
        """
        terms, members = job_selectors([selector]), self.members
        matched: list[JobSelector] = []
        for part in parts_of(selector):
            candidates = [member for member in members if member.state != "exited" or not is_sample(part)]
            matched += [term for term in job_selectors([part]) if any(map(term.matches, candidates))]
        if unknown := [term for term in terms if term not in matched and not self._is_known(term)]:
            return unknown
        if every_role:
            found = {term.role for term in matched}
            return [term for term in terms if term.role not in found]
        selects_nodes = len(terms) < len(terms_of(selector))
        return [] if matched or selects_nodes else terms

    def _is_known(self, term: JobSelector) -> bool:
        """Return whether the job, allocation and node that a term names exist."""
        if term.node and self._workloads.unreached([term.node]):
            return False
        is_of_system = not term.index and any(fnmatchcase(job, term.job) for job in self.jobs)
        return is_of_system or any(term.names(allocation.id) for allocation in self._allocations)

    def _explain(self, selector: JobSelector) -> str:
        members = [member for member in self.members if fnmatchcase(job_of(member.id), selector.job)]
        if not members:
            return f"no node runs the job {selector.job}; `skerry job ls` lists the jobs"
        failures = self._failures.get(selector.role, {})
        return "; ".join(
            f"{member.id} is {member.state} on {member.node}{failures.get(member.id, '')}" for member in members[:3]
        )

    @contextlib.asynccontextmanager
    async def _probing(self) -> AsyncIterator[None]:
        """Cancel the overdue probes once no caller is left to use their answers."""
        self._users += 1
        try:
            yield
        finally:
            self._users -= 1
            if not self._users:
                cancelled = [probe.task for probe in self._latest.values() if probe.task.cancel()]
                self._latest.clear()
                await asyncio.gather(*cancelled, return_exceptions=True)

    def _start_round(self, allocations: Sequence[Allocation], restart: bool) -> None:
        for key, probe in list(self._latest.items()):
            if restart or probe.task.done() or probe.allocation not in allocations:
                self._latest.pop(key).task.cancel()
        for allocation in allocations:
            for role in self._probes:
                if (allocation.id, role) not in self._latest:
                    probe = self._latest[allocation.id, role] = _Probe(allocation, role)
                    probe.task = asyncio.create_task(self._run_probe(probe))

    def _awaited(self) -> list[asyncio.Task[None]]:
        return [probe.task for probe in self._latest.values() if self._is_awaited(probe) and not probe.task.done()]

    def _is_awaited(self, probe: _Probe) -> bool:
        return probe.has_role is None and _now_s() < probe.began_s + self._overdue_s(probe.role)

    def _overdue_s(self, role: str) -> float:
        return max(OVERDUE_S_MIN, 2 * max(self._success_s[role].values(), default=0))

    async def _run_probe(self, probe: _Probe) -> None:
        # An overdue probe gives up its slot, or a few allocations that are cut off would stop all probes.
        async with asyncio.TaskGroup() as tasks, self._slots:
            probe.began_s = _now_s()
            answer = tasks.create_task(self._has_role(probe.allocation.id, probe.role))
            await asyncio.wait([answer], timeout=self._overdue_s(probe.role))
        probe.has_role = answer.result()
        self._success_s[probe.role][probe.allocation.id] = _now_s() - probe.began_s if probe.has_role else 0
        self._record_roles(probe.allocation)

    def _record_roles(self, allocation: Allocation) -> None:
        """Record all roles of an allocation at once, so that a change from one to another is a single event."""
        probes = list(filter(None, (self._latest.get((allocation.id, role)) for role in self._probes)))
        if not probes or any(map(self._is_awaited, probes)):
            return
        roles = tuple(probe.role for probe in probes if probe.has_role)
        if allocation.id not in self._roles and not roles and any(probe.has_role is None for probe in probes):
            return  # or a slow first answer would look like an election
        _, before = self._roles.get(allocation.id, (None, roles))
        self._roles[allocation.id] = (probes[0].allocation.incarnation, roles)
        gained = [role for role in roles if role not in before]
        self._trace((listed for listed in self._allocations if listed.id == allocation.id), gained)

    async def _has_role(self, allocation: str, role: str) -> bool:
        command = ("sh", "-c", self._probes[role])
        try:
            completed = await self._workloads.run(allocation, command, timeout_s=PROBE_TIMEOUT_S)
        except ConnectionError as error:
            lacks_shell = any(listed.shell_error for listed in self._allocations if listed.id == allocation)
            hint = " (install busybox-static on its node)" if lacks_shell else ""
            self._failures[role][allocation] = f", where the probe failed: {error}{hint}"
            return False
        stderr = " ".join(hide_bytes(completed.stderr).decode(errors="replace").split())[-STDERR_SHOWN_MAX:]
        detail = f" ({stderr!r})" if stderr else ""
        self._failures[role][allocation] = f", where the probe exited with {completed.code}{detail}"
        return completed.code == 0

    def _member(self, allocation: Allocation) -> Member:
        incarnation, roles = self._roles.get(allocation.id, (None, ()))
        current = allocation.state == "running" and incarnation == allocation.incarnation
        return Member(
            allocation.id,
            allocation.node,
            allocation.attempt,
            allocation.address,
            allocation.state,
            roles if current else (),
            allocation.restarts,
            allocation.bridge_error,
            is_test=allocation.id == self._test,
        )

    def _trace(self, allocations: Iterable[Allocation], gained: Sequence[str] = ()) -> None:
        for member in map(self._member, allocations):
            if self._is_watched(member.id) and self._traced.get(member.id) != member:
                self._traced[member.id] = member
                fields = asdict(member) | {"roles": list(member.roles)} | ({"gained": list(gained)} if gained else {})
                del fields["bridge_error"], fields["is_test"]  # these describe the node and the run
                self._tracer.emit("member", run=self._run, allocation=fields.pop("id"), **fields)


def _now_s() -> float:
    return asyncio.get_running_loop().time()
