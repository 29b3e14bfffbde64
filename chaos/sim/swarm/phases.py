"""The phases of one fuzzer run: faults, partial recovery and full recovery.

1. Safety: the workloads run under faults. Only safety is required, and the checkers verify it from the trace
afterwards.
2. Recovery: faults are healed for the core, a random majority of replicas and at least half of the nodes. The other
machines stay broken. The core must converge within a time limit.
3. End: everything is healed. The whole cluster must converge, leak nothing and become quiescent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, Protocol

from chaos.scenario.backend import Emitter
from chaos.sim.links import CUT
from chaos.sim.swarm import oracle
from chaos.sim.swarm.asked import Program, crowded, misknown, misplaced, outdated, overslept
from chaos.sim.swarm.burials import Undertaker
from chaos.sim.swarm.clients import Clients
from chaos.sim.swarm.company import company_of
from chaos.sim.swarm.guests import Guests
from chaos.sim.swarm.injector import Injector, Stage
from chaos.sim.swarm.load import Call
from chaos.sim.swarm.oracle import Key, ReplicaView
from chaos.sim.swarm.plan import Plan
from chaos.sim.swarm.result import Failure
from chaos.sim.swarm.targets import both_ways, links_told
from chaos.sim.swarm.tries import mistried

CALM_S: Final = 1.5
"""The length of one observation window in the quiescence check."""
CALM_ENTRIES: Final = 16
"""Maximum entries committed per window in a quiescent cluster. Batch jobs may still finish and restart."""
CALM_LOOKS: Final = 12
"""Maximum number of windows. Under a quota, pending jobs can take a while to run in turn."""
DISKS_JUDGED_S: Final = 5.5
"""Disk health is evaluated every five seconds, so a leader may transfer this long after its disk was last slow."""
RECOVERY_S: Final = 80.0
"""Recovery time allowed on top of four leases. It covers the one-minute pause after mass node loss, TCP retransmission
and restart backoff.
"""
POLL_S: Final = 0.25
FOUNDED_S: Final = 20.0
HAND_OVER_S: Final = 20.0
"""Time allowed for a leadership transfer. A replica that lost its disk may have to catch up first."""
FROZEN: Final = "frozen"


class ObservableCluster(Stage, Protocol):
    """The cluster operations that the phases need."""

    def views(self, names: Iterable[str]) -> Sequence[ReplicaView]:
        """Return views of those named replicas that are running."""
        ...

    def processes(self) -> Mapping[str, Mapping[Key, Program]]:
        """Return the processes on each node according to its simulated kernel."""
        ...

    def millicores(self) -> Mapping[str, int]:
        """Return each agent's configured CPU capacity."""
        ...

    def wall_ms(self) -> int:
        """True wall time."""
        ...


class Caller(Protocol):
    """A workload that runs during the safety phase."""

    async def run(self) -> None:
        """Run the workload to completion."""
        ...


class Phases:
    """Drive one run through its phases.

    Attributes:
        failures: The liveness checks that failed.
    """

    def __init__(
        self,
        plan: Plan,
        stage: ObservableCluster,
        clients: Clients,
        callers: Sequence[Caller],
        injector: Injector,
        guests: Guests,
        undertaker: Undertaker,
        trace: Emitter,
    ) -> None:
        self._plan = plan
        self._company = company_of(plan.profile, plan.load)
        self._stage = stage
        self._clients = clients
        self._callers = callers
        self._injector = injector
        self._guests = guests
        self._undertaker = undertaker
        self._trace = trace
        self.failures: list[Failure] = []

    async def run(self) -> None:
        """Run all phases. The cluster must already be started."""
        profile = self._plan.profile
        if not await self._holds("bootstrap", profile.replica_names, profile.agent_names, FOUNDED_S):
            return
        await self._safety()
        await self._recovery()
        await self._end()

    async def _safety(self) -> None:
        self._mark("safety")
        async with asyncio.TaskGroup() as group:
            group.create_task(self._injector.run(self._plan.faults))
            for caller in (*self._callers, self._undertaker):
                group.create_task(caller.run())

    async def _recovery(self) -> None:
        """Heal the core, keep the other machines broken and require the core to recover."""
        plan = self._plan
        left = [name for name, how in plan.rest if how == "left"]
        self._injector.end_all(keep=left)
        for name, how in plan.rest:
            self._freeze(name, how)
        self._mark("recovery", core=list(plan.core), rest=[list(each) for each in plan.rest])
        replicas = [name for name in plan.core if name in plan.profile.replica_names]
        agents = [name for name in plan.core if name in plan.living]
        await self._holds("core-recovery", replicas, agents, self._patience_s())
        if not await self._clients.probe("probe-core"):
            self._fail("core-recovery", "the core does not acknowledge a write")

    async def _end(self) -> None:
        """Heal everything and run the final checks."""
        profile = self._plan.profile
        self._injector.end_all()
        for name, how in self._plan.rest:
            self._thaw(name, how)
        self._mark("end")
        if not await self._guests.settled(self._patience_s()):
            self._fail("full-recovery", "the temporary replica is still a member")
        if not await self._undertaker.settled(self._patience_s()):
            self._fail("full-recovery", "the cluster did not accept the report of a permanently lost node")
        healed = await self._holds("full-recovery", profile.replica_names, self._plan.living, self._patience_s())
        if healed and self._plan.successor:
            await self._hand_over(self._plan.successor)
        await self._clients.resolve_unknown()
        if healed and await self._holds(
            "final-state", profile.replica_names, self._plan.living, self._patience_s(), at_end=True
        ):
            await self._calm()
        self._mark("over")

    async def _hand_over(self, to: str) -> None:
        """Transfer leadership to a replica. In a healed cluster this must work for any voter."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + HAND_OVER_S
        call = Call(0, "transfer-leader", to, "successor", to)
        while not await self._clients.carry_out(call):
            if loop.time() > deadline:
                self._fail("leader-transfer", f"leadership was not transferred to {to} within {HAND_OVER_S:g} s")
                return
            await asyncio.sleep(POLL_S)

    async def _calm(self) -> None:
        """Check that the healed cluster holds no more elections and that its log stops growing quickly.

        Requests delayed by a partition may arrive in one burst, so a busy window is followed by another one.
        """
        if any(fault.kind == "slow-disk" for fault in self._plan.faults):
            await asyncio.sleep(DISKS_JUDGED_S)
        before = self._terms()
        for _ in range(CALM_LOOKS):
            applied = self._applied()
            await asyncio.sleep(CALM_S)
            after, entries = self._terms(), self._applied() - applied
            if after != before:
                self._fail("quiescence", f"terms changed from {before} to {after} within {CALM_S:g} s without a fault")
                return
            if entries <= CALM_ENTRIES:
                return
        self._fail("quiescence", f"{entries} entries were committed in {CALM_S:g} s without a call or a fault")

    def _terms(self) -> dict[str, int]:
        return {view.name: view.term for view in self._stage.views(self._plan.profile.replica_names)}

    def _applied(self) -> int:
        return max(view.applied_index for view in self._stage.views(self._plan.profile.replica_names))

    def _patience_s(self) -> float:
        lease_s = self._plan.profile.lease.duration_ms / 1000
        return RECOVERY_S + 4 * lease_s

    # -- machines outside the core --------------------------------------------------------------

    def _freeze(self, name: str, how: str) -> None:
        stage = self._stage
        args: dict[str, Any] = {}
        match how:
            case "left":
                return  # it keeps the faults it already has
            case "off":
                stage.power_off(name)
                args = {"fault": "power-agent"}
            case "paused":
                stage.pause(name)
            case "cut":
                pairs = both_ways([name], [each for each in (*stage.replicas, *stage.agents) if each != name])
                stage.impair(f"{FROZEN}-{name}", pairs, CUT)
                args = {"links": links_told(pairs, stage.agents)}
        self._trace.emit(
            "fault", id=f"{FROZEN}:{name}", kind={"off": "kill", "paused": "pause", "cut": "isolate"}[how],
            target=name, args=args, by={"rule": "simulator"},
        )  # fmt: skip

    def _thaw(self, name: str, how: str) -> None:
        stage = self._stage
        match how:
            case "paused":
                stage.resume(name)
            case "cut":
                stage.heal(f"{FROZEN}-{name}")
        stage.boot(name)
        if how != "left":
            self._trace.emit("heal", id=f"{FROZEN}:{name}", kind=how, target=name, args={}, by={"rule": "simulator"})

    # -- checks ---------------------------------------------------------------------------------

    async def _holds(
        self, checker: str, replicas: Sequence[str], agents: Sequence[str], within_s: float, *, at_end: bool = False
    ) -> bool:
        """Poll the oracles until they all pass. On timeout, record a failure of `checker`."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + within_s
        wrong = self._wrong(replicas, agents, at_end=at_end)
        while wrong and loop.time() < deadline:
            await asyncio.sleep(POLL_S)
            wrong = self._wrong(replicas, agents, at_end=at_end)
        self._trace.emit("note", text=f"{checker}: {wrong or 'holds'}")
        if wrong:
            self._fail(checker, f"after {within_s:.0f} s: {wrong}")
        return not wrong

    def _wrong(self, replicas: Sequence[str], agents: Sequence[str], *, at_end: bool) -> str:
        """Return the first problem that an oracle reports, or ""."""
        stage = self._stage
        views = stage.views(replicas)
        left = [name for name, how in self._plan.rest if how == "left"]
        wrong = oracle.leaderless(views, len(replicas), left)
        if wrong:
            return wrong
        state = views[0].state
        questions: list[Callable[[], str]] = [
            lambda: oracle.sessionless([*views, *stage.views(left)], agents),
            lambda: oracle.forgotten(state, self._clients.acknowledged, self._clients.files()),
            lambda: oracle.unfinished(state, agents),
            lambda: oracle.unplaced(state, agents, stage.wall_ms(), self._company),
            lambda: oracle.unlike(views),
        ]
        if at_end:
            nodes = dict(zip(self._plan.profile.agent_names, self._plan.profile.nodes, strict=True))
            living = {name: cpu for name, cpu in stage.millicores().items() if name in self._plan.living}
            even = all(fault.kind != "clock-step" for fault in self._plan.faults)
            questions += [
                lambda: oracle.strays(state, stage.processes()),
                lambda: oracle.undrained(state),
                lambda: oracle.stranded(state),
                lambda: oracle.leaked(state),
                lambda: oracle.locked(state),
                lambda: mistried(state, wall_is_even=even),
                lambda: outdated(state, stage.processes(), self._clients.files()),
                lambda: overslept(state, self._clients.files(), stage.wall_ms()),
                lambda: crowded(stage.processes(), self._clients.files()),
                lambda: misplaced(stage.processes(), self._clients.files(), nodes),
                lambda: misknown(state, living, self._clients.orders()),
            ]
        return next((wrong for ask in questions if (wrong := ask())), "")

    def _fail(self, checker: str, detail: str) -> None:
        ref = self._trace.emit("inv", name=checker, ok=False, why=detail)
        self.failures.append(Failure(checker, detail, (str(ref),)))

    def _mark(self, phase: str, **more: Any) -> None:
        self._trace.emit("note", text=f"phase {phase} begins", phase=phase, **more)
