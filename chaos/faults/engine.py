"""The one engine that schedules, injects and heals faults, on every backend. Jepsen calls this the nemesis.

The engine keeps a table of the active faults. Healing removes a fault from the table, and sets each of its nodes to the
combined effect of the faults that remain. So no fault has undo code, and none can end another.

Effects on links and workloads are handed to the backend under the fault's ID, and are combined there. Only an agent
knows which addresses two faults share, and the proxy must end the faults of an injector that dies, but no others.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial, reduce
from itertools import count, groupby, product
from random import Random
from typing import Any, Final, Protocol, TypeVar

import msgspec
from msgspec.structs import replace

from agents.faults.protocol import ProcessFault
from chaos.backends.link_matrix import LinkMatrix
from chaos.backends.protocols import Backend, Evidence, LiveBackend, LiveNodes, MachineFault
from chaos.backends.simulator import Simulator
from chaos.backends.support import PROCESS_EFFECTS
from chaos.errors import WORKLOADS_HINT, ChaosError, FaultUnsupported, ScenarioInvalid, SelectorUnresolved
from chaos.faults.activity import Activity, Outcome, SystemChanges
from chaos.faults.admin import AdminFault, Apply
from chaos.faults.base import Fault, WatchingFault
from chaos.faults.majority import keeps_majority
from chaos.faults.members import MemberWatcher
from chaos.faults.network import NetworkFault
from chaos.faults.proof import Proof
from chaos.faults.registry import FAULTS
from chaos.faults.resolution import ResolvedFault, check_resolvable, resolve_together, uses_leader
from chaos.faults.selectors import Member, Roles, job_selectors
from chaos.faults.steps import ScheduledFault, check_fault, check_steps_supported
from chaos.faults.triggers import LOG, SYNC, TRIGGERS, Firing, wait_for_trigger
from chaos.progress import Detail
from chaos.trace.members import job_of
from cluster.errors import SkerryError
from cluster.faults.effects import LinkTraffic, NodeAction, NodeEffect
from cluster.trace_codes import NoteCode

LATE_S: Final = 0.05
"""A fault that begins later than this postpones the rest of the schedule."""
INJECTION_SHARE_MAX: Final = 0.1
"""So does an injection that takes more than this share of a fault's duration. Every live one takes some time."""

T = TypeVar("T")


class RoleSource(Protocol):
    """Knows the cluster's nodes and its leader."""

    async def known_roles(self, *, refresh_leader: bool) -> Roles:
        """Return the roles without waiting for nodes that a fault has cut off."""


class MemberTriggers(Protocol):
    """Watches the log lines and syncs of a system."""

    def waiting(
        self, fault: ScheduledFault, engine: Engine, armed: asyncio.Event
    ) -> contextlib.AbstractAsyncContextManager[Firing | None]:
        """Begin to watch, set `armed`, and wait for the trigger. Inject the fault within the context.

        Problems are added to `engine.untriggered`.
        """


@dataclass
class _Active:
    """A fault from the start of its injection to the end of its heal."""

    fault: ResolvedFault
    name: str
    """The fault's ID in the trace and in the backend."""
    proof: Proof
    parent: _Active | None = None
    """The fault that injected this one as its part."""
    effective_since_s: float | None = None
    busy: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held while the fault is injected or healed."""
    ending: asyncio.Event = field(default_factory=asyncio.Event)
    task: asyncio.Task[None] | None = None
    """Repeats the fault, or runs its `watch`."""
    phase: str | None = None
    """The name under which the fault is in effect now. A `flap` has a new one for each cut, and none in between."""
    activity: Activity | None = None


class Engine:
    """Inject faults and track the active ones, so that all of them can be healed.

    The `fault` event is traced before a fault takes any effect, and the `heal` event after it is fully undone. Links
    are cut one at a time, so the `heal` event also records how long the fault was fully in effect.

    Args:
        backend: The cluster.
        status: Tells which replica leads.
        rng: Chooses among equivalent nodes and allocations.
        run: The run's ID.
        members: Resolves ``job:`` selectors. The default knows no roles.
        keep_majority: Skip the faults that would leave no majority connected.
        system: The system under test or the load, which an `apply` needs.
        triggers: Watches that system.
        report: Called with a line about each command that has ended. `run` replaces it.

    Attributes:
        proofs: What each fault did to workloads, by the fault's ID.
        delay_s: How long the schedule has stood still while faults waited to begin.
        untriggered: A description of each fault whose trigger never fired, or that missed its sync.
        firings: The event that started each fault with a trigger, by the fault's ID.
    """

    def __init__(
        self,
        backend: Backend,
        status: RoleSource,
        rng: Random,
        run: str,
        members: MemberWatcher | None = None,
        *,
        keep_majority: bool = False,
        system: SystemChanges | None = None,
        triggers: MemberTriggers | None = None,
        report: Callable[[str], None] = lambda _: None,
    ) -> None:
        self.proofs: dict[str, Proof] = {}
        self.delay_s = 0.0
        self.untriggered: list[str] = []
        self.firings: dict[str, Firing] = {}
        self._triggers = triggers
        self.first_leader: str | None = None
        """The leader at the first injection, if that selected replicas by role."""
        self.injections = 0
        """How many groups of scheduled faults are being injected."""
        self._quiet_until_s = -math.inf
        self._quiet_requests = 0
        self._silenced: list[str] = []
        self._keep_majority = keep_majority
        self._system = system
        self._report = report
        self._admitted: list[_Active] = []
        """Every fault that was not skipped, also after its heal."""
        self._skipped: list[str] = []
        if members is None and backend.workloads is not None:
            members = MemberWatcher(backend.workloads, (), {}, backend.tracer, run)
        self._members = members
        self._backend = backend
        self._status = status
        self._rng = rng
        self._run = run
        self._active: dict[str, _Active] = {}
        self._part_numbers = count(1)
        self._node_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    @property
    def active_ids(self) -> Collection[str]:
        """The IDs of the faults that are being injected, are in effect or are being healed."""
        return self._active.keys()

    @property
    def unproven(self) -> list[str]:
        """Describe the faults that never began, touched nothing or lapsed. A run with such a fault cannot pass."""
        problems = [problem for proof in self.proofs.values() if (problem := proof.problem)]
        all_skipped = ["every fault was skipped to keep a majority"] if self._skipped and not self.proofs else []
        if self._silenced and not self.proofs:
            all_skipped = ["every fault was skipped, because a test command had stopped the faults"]
        return [*problems, *self.untriggered, *all_skipped]

    @property
    def notes(self) -> list[str]:
        """Describe what the faults did not reach, where that does not invalidate them."""
        return [*self._skipped, *self._silenced, *(note for proof in self.proofs.values() for note in proof.notes)]

    def resolved(self, id: str) -> ResolvedFault:
        """Return one of `active_ids`, with the nodes and allocations that its selectors chose."""
        return self._active[id].fault

    async def check(self, schedule: Sequence[ScheduledFault]) -> None:
        """Check a schedule against the cluster without injecting anything.

        Raises:
            FaultUnsupported: The backend cannot inject one of the faults.
            SelectorUnresolved: A fault would match no node or link, whichever replica leads at its time.
        """
        self._check_supported(schedule)
        roles, matrix = await self._status.known_roles(refresh_leader=False), await self._matrix(schedule)
        triggered = [[fault] for fault in schedule if fault.step.on]
        for faults in (*_by_start(schedule).values(), *triggered):
            with _blaming(faults, "injected"):
                if self._members is not None:
                    self._members.watch(selector for fault in faults for selector in fault.step.selectors)
                # Allocations may yet start, move or change their roles, and a trigger's subject is not known yet.
                on_nodes = [
                    scheduled
                    for scheduled in faults
                    if not job_selectors(scheduled.step.selectors) and not scheduled.step.names_subject
                ]
                await self._check_supervised(check_resolvable(on_nodes, roles, matrix))

    def _check_supported(self, faults: Sequence[ScheduledFault]) -> None:
        check_steps_supported((fault.step for fault in faults), self._backend.name)
        for step in (fault.step for fault in faults):
            if step.file and self._system is None:
                raise FaultUnsupported("apply needs a scenario", hint="use `skerry run FILE` instead")
            if step.needs_real_workloads and self._backend.workloads is None:
                raise FaultUnsupported(
                    f"cannot apply {step.fault} to the workloads of {', '.join(step.selectors)}: "
                    f"{self._backend.workloads_unavailable}",
                    hint=WORKLOADS_HINT,
                )

    async def _check_supervised(self, faults: Sequence[ResolvedFault]) -> None:
        """Reject signals to processes that no supervisor controls, such as agents that were started by hand."""
        targets = {node for fault in faults if fault.effect is None for node in fault.nodes}
        if not targets or not isinstance(self._backend, LiveBackend):
            return
        if missing := sorted(targets - set(await self._backend.nodes.states())):
            raise SelectorUnresolved(
                f"no supervisor controls {', '.join(missing)}",
                hint="choose another target; for a remote cluster, list the supervisors in SKERRY_SUPERVISORS",
            )
        for fault in faults:
            if nodes := self._live_machines(fault):
                refusals = await nodes.refusals()
                needs = list(product(fault.nodes, sorted(fault.definition.needs)))
                if fault.definition.effect().expires_data:  # allowed only where a wipe is
                    needs += [(node, "wipe") for node in fault.nodes if node in self._backend.api.replicas]
                for node, need in needs:
                    if why := refusals.get(node, {}).get(need):
                        raise FaultUnsupported(f"cannot apply {fault.definition.name} to {node}: {why}")

    def _live_machines(self, fault: ResolvedFault) -> LiveNodes | None:
        """Return the backend's nodes if the fault acts on the clock or the disk of live replicas or agents."""
        if not isinstance(self._backend, LiveBackend) or fault.effect is not None or fault.workloads_only:
            return None
        return self._backend.nodes if fault.definition.needs.difference(PROCESS_EFFECTS) else None

    async def run(
        self,
        schedule: Sequence[ScheduledFault],
        say: Callable[[str], None] = lambda _: None,
        on_change: Callable[[bool], None] = lambda _: None,
    ) -> None:
        """Inject and heal each fault at its time, counted from now.

        A fault may have to wait for a role, for a silent agent, or for its node to start after an earlier fault. The
        schedule stands still meanwhile, so that no fault is cut short, and the faults overlap as planned.

        `on_change` is called with True after an injection, and with False when a heal leaves no fault active.

        Raises:
            SkerryError: A step failed. The faults that are active stay so until `heal_all`.
        """
        runner = _ScheduleRunner(
            engine=self,
            backend=self._backend,
            members=self._members,
            triggers=self._triggers,
            run_id=self._run,
            keep_majority=self._keep_majority,
            schedule=schedule,
            say=say,
            on_change=on_change,
        )
        self._report = runner.announce
        await runner.run()

    async def inject(self, scheduled: ScheduledFault) -> str:
        """Inject a fault and return a description of it, such as ``partition n1 | n2, n3``.

        Raises:
            SkerryError: The fault is invalid or unsupported, a selector matches nothing, or the backend failed.
        """
        return (await self.inject_together([scheduled]))[0]

    async def inject_together(
        self, faults: Sequence[ScheduledFault], on_begin: Callable[[], None] = lambda: None
    ) -> list[str]:
        """Inject faults that start at the same time. Return a description of each, including the skipped ones.

        All selectors are resolved before any fault takes effect, so ``leader`` means the same replica in all of them.
        `on_begin` is called once there is nothing left to wait for, just before the first effect.
        """
        for scheduled in faults:
            check_fault(scheduled.step, scheduled.id)
            if scheduled.step.on:
                raise ScenarioInvalid(f"fault {scheduled.id} has a trigger, which only a scenario can wait for")
        self._check_supported(faults)
        if self._keep_majority:
            # A fault that is being healed still counts against the majority. Wait for it rather than skip a new one.
            await _all(self.heal(id) for id, active in list(self._active.items()) if active.ending.is_set())

        resolved, roles = await self._resolve(faults)
        if any(fault.step.destroys_replica_data for fault in faults):  # so that a refused one is never traced
            await self._check_supervised([fault for fault in resolved if not fault.workloads_only])
        admitted, descriptions = self._admit(resolved, roles.voters)
        # `effect` is the effect on links, so only network faults have one.
        node_faults = [active.fault for active in admitted.values() if active.fault.effect is None]
        await self._wait_for_heals({node for fault in node_faults for node in fault.nodes})

        on_begin()
        for stage in _injection_stages([fault for fault in faults if fault.id in admitted]):
            await _all(self._inject(admitted[fault.id], planned=fault.step.t) for fault in stage)
        if self._backend.workloads is not None:
            for active in admitted.values():
                active.proof.miss(self._backend.workloads.unreached(roles.agents))
        return descriptions

    async def _resolve(self, faults: Sequence[ScheduledFault]) -> tuple[Sequence[ResolvedFault], Roles]:
        """Resolve the faults' selectors against the cluster as it is now. Also return the roles that were used."""
        members = await self._current_members(faults)
        selects_by_role = any(uses_leader(scheduled.step) for scheduled in faults)
        roles = await self._status.known_roles(refresh_leader=selects_by_role)
        if selects_by_role and not self.proofs:
            self.first_leader = roles.leader
        matrix = await self._matrix(faults)
        for scheduled in faults:
            if scheduled.id in self._active:
                raise ScenarioInvalid(f"fault {scheduled.id} is already active")
        # A selector that has a choice, such as `follower`, prefers the members with the fewest active faults.
        faulty: list[str] = []
        for active in self._active.values():
            faulty += active.fault.disabled if active.fault.is_admin else active.fault.nodes
        jobs = self._members.patterns if self._members is not None else ()
        roles = replace(roles, faulty=tuple(faulty), members=members, jobs=jobs)
        return resolve_together(faults, roles, matrix, self._rng), roles

    def _admit(self, faults: Sequence[ResolvedFault], voters: tuple[str, ...]) -> tuple[dict[str, _Active], list[str]]:
        """Add faults to the table without applying them. With `keep_majority`, skip any that would leave no majority.

        Returns:
            The new entries by ID, and a description of each of `faults`.
        """
        has_system = self._members is not None and bool(self._members.jobs)
        # A member that a command has removed stays away after the heal.
        removals = [active.fault for active in self._admitted if active.fault.removes]
        admitted: dict[str, _Active] = {}
        descriptions = []
        for fault in faults:
            if not fault.nodes and not fault.is_admin:  # it acts on a machine that is not in the cluster yet
                fault = replace(fault, groups=[(self._simulator.take_spare(),)])
            others = [active.fault for active in (self._active | admitted).values()]
            if self._keep_majority and not keeps_majority([*others, fault, *removals], voters, self._system_members()):
                self._skipped.append(f"skipped to keep a majority: {fault.description}")
                descriptions.append(self._skipped[-1])
            else:
                admitted[fault.id] = _Active(fault, name=f"{self._run}-{fault.id}", proof=Proof(fault, has_system))
                descriptions.append(fault.description)
        self.proofs |= {id: active.proof for id, active in admitted.items()}
        self._active |= admitted
        self._admitted += admitted.values()
        return admitted, descriptions

    async def _wait_for_heals(self, nodes: set[str]) -> None:
        """Wait for the heals under way on these nodes. A node takes no new effect until its process has started."""
        for active in list(self._active.values()):
            if active.ending.is_set() and active.fault.effect is None and not nodes.isdisjoint(active.fault.nodes):
                async with active.busy:
                    pass

    @property
    def _simulator(self) -> Simulator:
        assert self._backend.simulator is not None, "no other backend supports this fault"
        return self._backend.simulator

    def _system_members(self) -> list[Member]:
        if self._members is None:
            return []
        return [member for member in self._members.members if job_of(member.id) in self._members.jobs]

    def during(self, since_s: float) -> list[ResolvedFault]:
        """Return the faults that were active at any time since `since_s`, except updates. Implements `OtherFaults`."""
        begun = (active for active in self._admitted if active.proof.injecting_s)
        recent = (active.fault for active in begun if not active.ending.is_set() or active.proof.ended_s >= since_s)
        return [fault for fault in recent if not isinstance(fault.definition, Apply)]

    async def wait_for_activity(self, id: str) -> None:
        """Wait until a fault's command has exited, or its rollout has ended. A `heal` would abort them."""
        if (active := self._active.get(id)) is not None and active.activity is not None:
            await active.activity.wait()

    def _record_outcome(self, active: _Active, outcome: Outcome) -> None:
        active.proof.outcomes.append(outcome)
        self._backend.tracer.emit("admin", run=self._run, fault=active.name, **msgspec.to_builtins(outcome))
        self._report(outcome.text)

    async def heal(self, id: str) -> str | None:
        """Heal one fault and return its description. Return None if it is not active."""
        if (active := self._active.get(id)) is None:
            return None
        if active.activity is not None:
            # Other steps wait for a fault that is `ending`, but must not wait for a slow undo.
            active.proof.ended_s = active.proof.ended_s or _now_s()
            await active.activity.end()
        async with active.busy:
            if self._active.get(id) is not active:  # a concurrent call has healed it
                return None
            active.ending.set()
            if active.activity is None:
                active.proof.ended_s = _now_s()
            try:
                await self._stop_task(active)
            except (SkerryError, OSError, TimeoutError):
                await self._undo(active)
                raise
            await self.heal_parts(active)
            await self._undo(active)
            del self._active[id]
            active.proof.healed = True
            active.proof.healed_s = _now_s()
        return active.fault.description

    async def stop_faults(self, duration_s: float) -> bool:
        """Heal all faults, and skip those that are due within `duration_s` after that. Return whether all healed."""
        self._quiet_requests += 1
        try:
            while self.injections:  # noqa: ASYNC110  rare and brief
                await asyncio.sleep(LATE_S)
            for active in self._active.values():
                self._silenced.append(f"{active.fault.description} ended early, at the request of a test command")
            # The command may be killed meanwhile, which must not leave a fault half healed.
            return not await asyncio.shield(self.heal_all())
        finally:
            self._quiet_requests -= 1
            self._quiet_until_s = max(self._quiet_until_s, _now_s() + duration_s)

    def skip_if_quiet(self, faults: Sequence[ScheduledFault]) -> bool:
        """Return whether `stop_faults` rules out these faults. Postponing them instead could make a run endless."""
        if not self._quiet_requests and _now_s() >= self._quiet_until_s:
            return False
        for fault in faults:
            self._silenced.append(
                f"skipped {fault.step.fault} at {fault.start_s:g} s, at the request of a test command"
            )
            self._report(self._silenced[-1])
        return True

    async def heal_all(self) -> list[str]:
        """Heal every active fault, continuing after errors. Return the errors."""

        async def attempt(id: str, description: str) -> str | None:
            try:
                await self.heal(id)
            except (SkerryError, OSError, TimeoutError) as error:
                return f"{description}: {error}"
            return None

        failures = await _all([attempt(id, active.fault.description) for id, active in self._active.items()])
        return [failure for failure in failures if failure is not None]

    async def _current_members(self, faults: Sequence[ScheduledFault]) -> tuple[Member, ...]:
        selectors = [selector for fault in faults for selector in fault.step.selectors]
        if self._members is None:
            return ()
        if not job_selectors(selectors):  # a fault on nodes also counts a test's packets apart
            return tuple(member for member in self._members.members if member.is_test)
        await self._members.wait_for(selectors)
        return self._members.members

    async def _matrix(self, faults: Sequence[ScheduledFault]) -> LinkMatrix:
        steps = (scheduled.step for scheduled in faults if not scheduled.step.workloads_only)
        on_links = any(FAULTS[step.fault or ""].group == "network" for step in steps)
        return await self._backend.links.matrix() if on_links else LinkMatrix(())

    async def _inject(self, active: _Active, planned: str = "") -> None:
        """Apply a fault, and start its task. `planned` is its step's time, which names its RNG stream."""
        definition = active.fault.definition
        async with active.busy:
            if active.ending.is_set():
                return
            active.proof.injecting_s = _now_s()
            await self._apply(active, active.name)
            active.proof.began_s = _now_s()
            if isinstance(definition, WatchingFault):
                rng = self._simulator.stream(f"{definition.name}:{planned}")
                control = _Control(self, active, self._simulator, active.fault.nodes, rng)
                active.task = asyncio.create_task(definition.watch(control))
            elif isinstance(definition, NetworkFault) and (cycle_s := definition.cycle_s()):
                active.task = asyncio.create_task(self._repeat(active, *cycle_s))

    async def inject_part(self, parent: _Active, definition: Fault, nodes: Sequence[str]) -> None:
        """Inject a fault on behalf of one that watches the cluster."""
        id = f"{parent.fault.id}.{next(self._part_numbers)}"
        fault = ResolvedFault(id, definition, parent.fault.description, [tuple(nodes)])
        if isinstance(definition, NetworkFault):
            matrix = await self._backend.links.matrix()
            everyone = sorted({sender for sender, _ in matrix.pairs})
            fault = replace(fault, links=tuple(matrix.existing(definition.links(fault.groups, everyone))))
        self._active[id] = _Active(fault, f"{self._run}-{id}", Proof(fault, has_system=False), parent)
        await self._inject(self._active[id])

    async def heal_parts(self, parent: _Active) -> None:
        """Heal the faults that were injected on behalf of another."""
        for id in [id for id, active in self._active.items() if active.parent is parent]:
            await self.heal(id)

    async def _stop_task(self, active: _Active) -> None:
        """Wait for the end of a fault's task, and raise its error. A repetition ends by itself, between two changes."""
        task, active.task = active.task, None
        if task is not None and isinstance(active.fault.definition, WatchingFault) and task.cancel():
            await asyncio.wait([task])
        elif task is not None:
            await task

    async def _apply(self, active: _Active, phase: str) -> None:
        """Trace a fault, and put it into effect."""
        active.phase, active.effective_since_s = phase, None
        self._trace_fault(active)
        try:
            await self._hand_to_backend(active, phase)
        except BaseException:
            # The `heal` event could not record this, because the heal is likely to fail for the same reason.
            text = f"the fault {phase} was not applied completely"
            self._backend.tracer.emit("note", code=NoteCode.FAULT_INCOMPLETE, text=text, run=self._run, fault=phase)
            raise
        active.effective_since_s = _now_s()

    async def _hand_to_backend(self, active: _Active, phase: str) -> None:
        """Hand a fault's effect to the part of the backend that controls its kind of target."""
        fault, workloads = active.fault, self._backend.workloads
        if fault.effect is not None:
            await self._impair(active, phase)
        elif fault.workloads_only and workloads is not None and fault.definition.on_disks:
            effect, action = fault.definition.effect(), fault.definition.action()
            active.proof.phases.add(phase)
            await workloads.impair_disks(phase, ProcessFault.of(fault.nodes, effect, action, self._rng.getrandbits(32)))
        elif fault.is_admin:
            report = partial(self._record_outcome, active)
            active.activity = Activity(phase, fault, workloads, self._system, self, report)
            await active.activity.wait_for_start()
        elif fault.workloads_only and workloads is not None:
            await workloads.hold(phase, fault.nodes, fault.definition.effect(), fault.selection)
        elif nodes := self._live_machines(fault):
            await _all(self._begin_on_machine(nodes, node, active) for node in fault.nodes)
        else:
            await _all(self._recompute(node, fault.definition.action(), active.proof) for node in fault.nodes)

    async def _undo(self, active: _Active) -> None:
        """Remove a fault's current effect, collect the evidence of what it did, and trace the heal."""
        fault, healing_s = active.fault, _now_s()
        if active.phase is None:  # it was never applied, or is a flap between two cuts
            return
        traffic: Sequence[LinkTraffic] = ()
        evidence = None
        if fault.is_admin:
            pass  # `heal` has run its undo command
        elif fault.effect is not None or fault.workloads_only:
            traffic, evidence = await self._restore(active, active.phase)
        elif nodes := self._live_machines(fault):
            await _all(self._end_on_machine(nodes, node, active) for node in fault.nodes)
        else:
            await _all(self._recompute(node, NodeAction(), active.proof) for node in fault.nodes)
        self._trace_heal(active, healing_s, traffic, evidence)
        active.phase = None

    async def _begin_on_machine(self, nodes: LiveNodes, node: str, active: _Active) -> None:
        definition = active.fault.definition
        if definition.effect().is_down:
            await self._recompute(node, NodeAction(), active.proof)
        await nodes.begin(node, MachineFault(active.name, definition.name, definition.effect(), definition.action()))

    async def _end_on_machine(self, nodes: LiveNodes, node: str, active: _Active) -> None:
        if node not in active.proof.nodes:  # a heal is repeated if it failed on any node
            active.proof.add_node(node, await nodes.end(node, active.name))
        if active.fault.definition.effect().is_down:
            await self._recompute(node, NodeAction(), active.proof)

    async def _recompute(self, node: str, action: NodeAction, proof: Proof) -> None:
        """Set a node to the combined effect of the faults that hold it now, and then carry out an action."""
        async with self._node_locks[node]:
            holding = (active.fault for active in self._active.values() if active.phase and not active.ending.is_set())
            effects = (fault.definition.effect() for fault in holding if node in fault.nodes)
            await self._backend.nodes.set_effect(node, reduce(NodeEffect.combined, effects, NodeEffect()))
            if action != NodeAction() and not self._simulator.act(node, action):
                proof.undamaged.append(node)

    async def _impair(self, active: _Active, phase: str) -> None:
        """Apply a network fault to its control links, and then to its links between workloads."""
        fault, backend = active.fault, self._backend
        assert fault.effect is not None, "only network faults have links"
        active.proof.phases.add(phase)
        if fault.links:
            await backend.links.impair(phase, fault.links, fault.effect)
        if not fault.workload_links:
            return
        if backend.workloads is None:
            if fault.workloads_only:
                raise FaultUnsupported(f"{fault.description} affects only workloads: {backend.workloads_unavailable}")
            active.proof.unreachable = backend.workloads_unavailable
            return
        try:
            await backend.workloads.impair(
                _workload_id(fault, phase), fault.workload_links, fault.effect, fault.selection
            )
            active.proof.observe(await backend.workloads.allocations(), self._members.jobs if self._members else ())
        except SkerryError as error:
            if fault.workloads_only:
                raise
            active.proof.failure = error.message  # a dead agent must not prevent cutting its control links

    async def _restore(self, active: _Active, phase: str) -> tuple[Sequence[LinkTraffic], Evidence | None]:
        """Heal a fault's control links and workloads. Return the traffic, and the evidence if it reached workloads."""
        fault, backend, evidence = active.fault, self._backend, None
        try:
            traffic = await backend.links.heal(phase) if fault.links else ()
        finally:
            if backend.workloads is not None and (fault.workload_links or fault.workloads_only):
                evidence = await backend.workloads.heal(_workload_id(fault, phase))
                active.proof.add(evidence)
        return traffic, evidence

    async def _repeat(self, active: _Active, on_s: float, off_s: float) -> None:
        """Switch a periodic fault off and on until it ends."""
        origin_s, cycle_s, flaps = _now_s(), on_s + off_s, _flaps(active.fault)
        for number in count(1):
            if await _is_set_by(active.ending, origin_s + number * cycle_s - off_s):
                return
            await (self._undo(active) if flaps else self._restore(active, active.name))
            if await _is_set_by(active.ending, origin_s + number * cycle_s):
                return
            await (self._apply(active, f"{active.name}-{number + 1}") if flaps else self._impair(active, active.name))

    def _trace_fault(self, active: _Active) -> None:
        fault = active.fault
        whole = active if _flaps(fault) else active.parent  # each cut is traced as a part of its flap
        fields = {
            "node_effect": fault.definition.effect(),
            "action": fault.definition.action(),
            "link_effect": fault.effect,
            "links": fault.links,
            "workload_links": fault.workload_links if self._backend.workloads is not None else (),
            "groups": fault.groups if len(fault.groups) > 1 else (),
            "period_ms": getattr(fault.definition, "period_ms", 0),
            "part_of": whole and whole.name,
            "label": isinstance(fault.definition, AdminFault) and fault.definition.label,
            "exits": fault.exits,
            "removes": fault.removes,
        }
        if firing := self.firings.get(fault.id):
            fields |= {"trigger": firing.clause, "trigger_at": firing.at_s, "sync": firing.sync}
        given = {name: value for name, value in msgspec.to_builtins(fields).items() if value}
        for target in _traced_targets(fault):
            self._emit("fault", active, target, given)

    def _trace_heal(
        self, active: _Active, healing_s: float, traffic: Sequence[LinkTraffic], evidence: Evidence | None
    ) -> None:
        """Emit a `heal` event for each target. `healing_s` is the loop time at which the heal began."""
        fault = active.fault
        whole_ms = 0 if active.effective_since_s is None else int(1000 * (healing_s - active.effective_since_s))
        fields: dict[str, Any] = {"whole_ms": whole_ms, "healing_ms": int(1000 * (_now_s() - healing_s)) + 1}
        fields |= {"traffic": msgspec.to_builtins(traffic)} if traffic else {}
        for target in _traced_targets(fault):
            if evidence is not None:
                counts = evidence.counts if _flaps(fault) else dict(active.proof.counts)  # a reset has many pulses
                touched = counts if fault.effect is not None else {target: counts.get(target, 0)}
                fields |= {"touched": touched, "lapsed": list(evidence.lapsed)}
                if evidence.disks or fault.definition.on_syncs:
                    fields["disks"] = active.proof.describe_disks(target)
            if target in active.proof.nodes:
                fields["evidence"] = msgspec.to_builtins(active.proof.nodes[target])
            undamaged = {"undamaged": True} if target in active.proof.undamaged else {}
            self._emit("heal", active, target, fields | undamaged)

    def _emit(self, event: str, active: _Active, target: str, fields: dict[str, Any]) -> None:
        kind = active.fault.definition.name
        self._backend.tracer.emit(event, id=f"{active.phase}:{target}", kind=kind, target=target, **fields)


@dataclass(kw_only=True)
class _ScheduleRunner:
    """Decide when each fault of a schedule begins and ends. See `Engine.run`.

    Times in the schedule count from the creation of this object. A late start increases `Engine.delay_s`, which
    postpones every later start and heal. Faults with a trigger do not follow that delay, except that the watch for a
    log line or sync begins together with the other steps of its time.
    """

    engine: Engine
    backend: Backend
    members: MemberWatcher | None
    triggers: MemberTriggers | None
    run_id: str
    keep_majority: bool
    schedule: Sequence[ScheduledFault]
    say: Callable[[str], None]
    on_change: Callable[[bool], None]

    def __post_init__(self) -> None:
        self._origin_s = _now_s()
        self._begun = {at_s: asyncio.Event() for at_s in _by_start(self.schedule)}
        """For each start time, an event that is set once its faults have been injected."""
        self._armed = {fault.id: asyncio.Event() for fault in self.schedule if fault.step.on in (LOG, SYNC)}

    async def run(self) -> None:
        timed = [self._run_timed(at_s, faults) for at_s, faults in _by_start(self.schedule).items()]
        triggered = [self._run_triggered(fault, fault.step.on) for fault in self.schedule if fault.step.on]
        await _all([*timed, *triggered])

    def announce(self, text: str, loop_time_s: float | None = None) -> None:
        """Report an event with its actual time, which can be later than planned. The default is now."""
        elapsed_s = (_now_s() if loop_time_s is None else loop_time_s) - self._origin_s
        self.say(f"{round(elapsed_s, 2):g} s: {text}")

    async def _run_timed(self, at_s: float, faults: list[ScheduledFault]) -> None:
        """Inject the faults that start at `at_s`, and heal each at its end."""
        await self._wait_until(at_s)
        await asyncio.sleep(0)  # let the heals that are due at the same time begin first
        # A step may provoke the log line or sync that another step with the same `t` waits for.
        for other in self.schedule:
            if other.id in self._armed and other.start_s == at_s:
                await self._armed[other.id].wait()
        started = await self._start(faults, on_begin=lambda: self._postpone_if_late(at_s, tolerance_s=LATE_S))
        # The injection itself may have used up much of a short fault's duration.
        shortest_s = min(fault.end_s for fault in faults) - at_s
        self._postpone_if_late(at_s, tolerance_s=max(LATE_S, INJECTION_SHARE_MAX * shortest_s))
        self._begun[at_s].set()
        await _all(self._end_on_time(fault) for fault in started)

    async def _run_triggered(self, fault: ScheduledFault, trigger: str) -> None:
        """Inject a fault when its trigger fires, and heal it after its duration."""
        if fault.id in self._armed:
            await self._wait_until(fault.start_s)
        else:
            await asyncio.sleep(self._origin_s + fault.start_s - _now_s())
        duration_s = fault.end_s - fault.start_s
        async with self._waiting(fault, trigger) as firing:
            if firing is None:
                return
            self.engine.firings[fault.id] = firing
            self.announce(f"trigger {trigger}: {firing.clause or firing.subject}")
            at_s = _now_s() - self._origin_s
            step = replace(fault.step, target=firing.target or fault.step.target).aimed_at(firing.subject)
            aimed = ScheduledFault(fault.id, step, start_s=at_s, end_s=at_s + duration_s)
            started = await self._start([aimed], on_begin=lambda: None)
        if started:
            await asyncio.sleep(self.engine.proofs[fault.id].began_s + duration_s - _now_s())
            await self._end(aimed)

    @contextlib.asynccontextmanager
    async def _waiting(self, fault: ScheduledFault, trigger: str) -> AsyncIterator[Firing | None]:
        """Like `MemberTriggers.waiting`, for any trigger."""
        if fault.id in self._armed:
            assert self.triggers is not None, "a scenario with this trigger has a system"
            async with self.triggers.waiting(fault, self.engine, self._armed[fault.id]) as firing:
                self._armed[fault.id].set()  # the wait may have timed out first
                yield firing
            return
        assert self.backend.events is not None, "every backend that runs scenarios has a trace"
        subject = await wait_for_trigger(self.backend.events, TRIGGERS[trigger], self.run_id, fault.wait_s)
        if subject is None:
            self.engine.untriggered.append(fault.never_began(f"there was no {trigger}"))
        yield None if subject is None else Firing(subject)

    async def _wait_until(self, at_s: float) -> None:
        """Wait for a time in the schedule, plus the delay that earlier faults have caused."""
        await asyncio.sleep(self._origin_s + at_s - _now_s())
        # The delay is known only once all earlier faults have begun.
        for start_s, begun in self._begun.items():
            if round(at_s - start_s, 6) > 0:  # rounded, because an end time is a sum of floats
                await begun.wait()
        if self.engine.delay_s:
            await asyncio.sleep(self._origin_s + at_s + self.engine.delay_s - _now_s())

    def _postpone_if_late(self, at_s: float, *, tolerance_s: float) -> None:
        if _now_s() > self._origin_s + at_s + self.engine.delay_s + tolerance_s:
            self.engine.delay_s = _now_s() - self._origin_s - at_s

    async def _start(self, faults: list[ScheduledFault], on_begin: Callable[[], None]) -> list[ScheduledFault]:
        """Inject and announce faults. Return the faults that were not skipped."""
        if self.engine.skip_if_quiet(faults):
            return []
        self.engine.injections += 1
        try:
            with _blaming(faults, "injected"):
                descriptions = await self.engine.inject_together(faults, on_begin)
        finally:
            self.engine.injections -= 1
        started = []
        for fault, description in zip(faults, descriptions, strict=True):
            if fault.id in self.engine.active_ids:
                started.append(fault)
                self.announce(description, self.engine.proofs[fault.id].injecting_s)
            else:
                self.announce(description)
        if started:
            self.on_change(True)
        return started

    async def _end_on_time(self, fault: ScheduledFault) -> None:
        await self._wait_until(fault.end_s)
        for successor in self.schedule:
            if self._must_outlast(fault, successor):
                await self._begun[successor.start_s].wait()
        await self._end(fault)

    def _must_outlast(self, fault: ScheduledFault, successor: ScheduledFault) -> bool:
        """Return whether a hung or failing disk ends just as members are killed. No sync may succeed in between."""
        follows_directly = not successor.step.on and round(successor.start_s - fault.end_s, 6) == 0
        if not fault.step.workloads_only or not follows_directly:
            return False
        if self.keep_majority and successor.step.target != fault.step.target:  # the overlap could get it skipped
            return False
        return fault.step.definition.stops_syncs and successor.step.definition.effect().is_down

    async def _end(self, fault: ScheduledFault) -> None:
        """Heal a fault, wait for the allocations that it took down to start, and announce the outcome."""
        proof = self.engine.proofs[fault.id]
        await self.engine.wait_for_activity(fault.id)
        with _blaming([fault], "healed"):
            await self.engine.heal(fault.id)
            if not self.engine.active_ids:
                self.on_change(False)
            await proof.confirm_starts(self.backend.workloads)
        self.announce(proof.ending, proof.healed_s or None)
        for line in proof.disk_lines:
            self.say(Detail(line))
        if self.members is not None and self.members.jobs and proof.stopped:
            await self.members.refresh(probe=False)  # so that a restarted member's uptime counts from now


@dataclass
class _Control:
    """Implements `Control`."""

    engine: Engine
    parent: _Active
    simulator: Simulator
    nodes: tuple[str, ...]
    rng: Random

    async def inject(self, fault: Fault, nodes: Sequence[str]) -> None:
        await self.engine.inject_part(self.parent, fault, nodes)

    async def heal(self) -> None:
        await self.engine.heal_parts(self.parent)


def _injection_stages(faults: Sequence[ScheduledFault]) -> list[list[ScheduledFault]]:
    """Group simultaneous faults into stages, so that no fault takes away what a later stage needs.

    Commands go first, because they need their allocations. Faults on workloads follow, because they need the agents
    that the faults on nodes may stop.
    """
    commands = [fault for fault in faults if fault.step.is_admin]
    on_workloads = [fault for fault in faults if fault.step.workloads_only and not fault.step.is_admin]
    on_nodes = [fault for fault in faults if not fault.step.workloads_only]
    return [commands, on_workloads, on_nodes]


def _flaps(fault: ResolvedFault) -> bool:
    """Return whether a fault cuts links repeatedly. Each cut is then traced, to show when the links were up."""
    definition = fault.definition
    return isinstance(definition, NetworkFault) and definition.link_effect().cut and definition.cycle_s() is not None


def _traced_targets(fault: ResolvedFault) -> Sequence[str]:
    """Return the target of each of a fault's events. A watching fault without a sentence is told by its parts alone."""
    if fault.effect is not None or fault.is_admin:
        return [",".join(fault.nodes)]
    return () if isinstance(fault.definition, WatchingFault) and not fault.definition.sentence else fault.nodes


def _workload_id(fault: ResolvedFault, phase: str) -> str:
    """Return the ID of a fault's part on workloads.

    An agent whose lease expires traces the heal of the fault with that ID. That would be false for a fault whose
    control links are still impaired, so the ID of such a fault matches no event. Its `Evidence` reports the lapse.
    """
    return f"{phase}.workloads" if fault.links else phase


def _by_start(schedule: Sequence[ScheduledFault]) -> dict[float, list[ScheduledFault]]:
    """Group the faults without a trigger by their start."""
    ordered = sorted((fault for fault in schedule if not fault.step.on), key=lambda fault: fault.start_s)
    return {at_s: list(faults) for at_s, faults in groupby(ordered, key=lambda fault: fault.start_s)}


@contextlib.contextmanager
def _blaming(faults: Sequence[ScheduledFault], action: str) -> Iterator[None]:
    """Add to an error which steps it concerns."""
    try:
        yield
    except SkerryError as error:
        kinds = " and ".join(dict.fromkeys(str(scheduled.step.fault) for scheduled in faults))
        message = f"{kinds} at {faults[0].start_s:g} s could not be {action}: {error.message}"
        error_type = SelectorUnresolved if isinstance(error, SelectorUnresolved) else ChaosError
        raise error_type(message, hint=error.hint) from error


async def _all(work: Iterable[Awaitable[T]]) -> list[T]:
    """Run concurrently. On the first error, cancel the rest and raise that error, not a group of them."""
    tasks = [asyncio.ensure_future(awaitable) for awaitable in work]
    try:
        return await asyncio.gather(*tasks)
    finally:
        if running := [task for task in tasks if task.cancel()]:
            await asyncio.gather(*running, return_exceptions=True)


async def _is_set_by(event: asyncio.Event, deadline_s: float) -> bool:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout_at(deadline_s):
            await event.wait()
    return event.is_set()


def _now_s() -> float:
    return asyncio.get_running_loop().time()
