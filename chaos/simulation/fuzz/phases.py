"""The phases of one fuzzer run: faults, partial recovery and full recovery.

1. Safety: the workloads run under faults. Only safety is required. The checkers verify it afterwards.
2. Recovery: faults are healed for the core, a random majority of replicas and at least half of the nodes. The other
   machines stay broken. The core must converge within a time limit.
3. End: everything is healed. The whole cluster must converge, leak nothing and become quiescent.
4. Serving: some plans then have a gray failure (see `serving`), after which the cluster must settle again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from chaos.backends.protocols import Api, Emitter
from chaos.faults.engine import Engine
from chaos.faults.steps import ScheduledFault
from chaos.simulation.cluster import SimCluster
from chaos.simulation.fuzz.faults import step_on
from chaos.simulation.fuzz.oracles import convergence
from chaos.simulation.fuzz.oracles.affinity import affinity_model
from chaos.simulation.fuzz.oracles.catalogs import CatalogOracle
from chaos.simulation.fuzz.oracles.holds import check_placeholders
from chaos.simulation.fuzz.oracles.node_fit import check_alignment
from chaos.simulation.fuzz.oracles.placement import check_placement
from chaos.simulation.fuzz.oracles.progress import check_progress
from chaos.simulation.fuzz.oracles.restarts import check_restarts
from chaos.simulation.fuzz.oracles.revisions import Settled
from chaos.simulation.fuzz.plan import Plan
from chaos.simulation.fuzz.report import Failure
from chaos.simulation.fuzz.serving import ServingPhase
from chaos.simulation.fuzz.workloads.admin import NodeLossWorkload
from chaos.simulation.fuzz.workloads.clients import Clients
from chaos.simulation.fuzz.workloads.generator import Call
from chaos.simulation.membership import Membership
from cluster.trace_codes import NoteCode
from scheduler.state.apply.placement.surplus import DEFERRAL_MS_MAX

QUIET_WINDOW_S: Final = 1.5
"""The length of one observation window in the quiescence check."""
QUIET_ENTRIES_MAX: Final = 16
"""Maximum entries committed per window in a quiescent cluster. Batch jobs may still finish and restart."""
QUIET_WINDOWS_MAX: Final = 12
"""Maximum number of windows. Under a quota, pending jobs can take a while to run in turn."""
DISK_CHECK_S: Final = 5.5
"""Disk health is evaluated every five seconds, so a leader may transfer this long after its disk was last slow."""
RECOVERY_S: Final = 80.0
"""Recovery time on top of four leases, for the pause after mass node loss, TCP retransmission and restart backoff."""
FINAL_STATE: Final = "final-state"
"""The checker that reports what the oracles find at the end of a run."""
POLL_S: Final = 0.25
BOOTSTRAP_S: Final = 20.0
TRANSFER_S: Final = 20.0
"""Time allowed for a leadership transfer. A replica that lost its disk may have to catch up first."""
FROZEN: Final = "frozen"


class Workload(Protocol):
    """A workload that runs during the safety phase."""

    async def run(self) -> None:
        """Run the workload to completion."""
        ...


class Phases:
    """Drive one run through its phases.

    Attributes:
        failures: The liveness checks that failed.
        settled: The processes of the jobs without a rollout, once the cluster has reached its final state.
    """

    def __init__(
        self,
        plan: Plan,
        cluster: SimCluster,
        api: Api,
        clients: Clients,
        workloads: Sequence[Workload],
        engine: Engine,
        membership: Membership,
        node_loss: NodeLossWorkload,
        trace: Emitter,
    ) -> None:
        self._plan = plan
        self._catalogs = CatalogOracle()
        self._affinity = affinity_model(plan.profile, plan.load)
        self._cluster = cluster
        self._api = api
        self._clients = clients
        self._workloads = workloads
        self._engine = engine
        self._membership = membership
        self._node_loss = node_loss
        self._trace = trace
        self._recovered_ms = 0
        self.failures: list[Failure] = []
        self.settled = Settled()

    async def run(self) -> None:
        """Run all phases. The cluster must already be started."""
        profile = self._plan.profile
        if not await self._converges("bootstrap", profile.replica_names, profile.agent_names, BOOTSTRAP_S):
            return
        await self._safety()
        await self._recovery()
        await self._end()

    async def _safety(self) -> None:
        self._mark("safety")
        schedule = [ScheduledFault.of(f"f{number}", step) for number, step in enumerate(self._plan.faults)]
        async with asyncio.TaskGroup() as group:
            group.create_task(self._engine.run(schedule))
            for workload in (*self._workloads, self._node_loss):
                group.create_task(workload.run())

    async def _recovery(self) -> None:
        """Heal the core, keep the other machines broken and require the core to recover."""
        plan = self._plan
        for name, mode in plan.rest:
            power = "power" if name in plan.profile.replica_names else "power-agent"
            if kind := {"off": power, "paused": "stall", "cut": "isolate"}.get(mode):
                await self._engine.inject(ScheduledFault.of(f"{FROZEN}-{name}", step_on(kind, 0, 0, [name])))
        self._mark("recovery", core=list(plan.core), rest=[list(group) for group in plan.rest])
        replicas = [name for name in plan.core if name in plan.profile.replica_names]
        agents = [name for name in plan.core if name in plan.surviving_agents]
        await self._converges("core-recovery", replicas, agents, self._recovery_timeout_s())
        if not await self._clients.probe("probe-core"):
            self._fail("core-recovery", "the core does not acknowledge a write")

    async def _end(self) -> None:
        """Heal everything and run the final checks."""
        profile = self._plan.profile
        for name, _ in self._plan.rest:
            await self._engine.heal(f"{FROZEN}-{name}")
        self._mark("end")
        if not await self._membership.settled(self._recovery_timeout_s()):
            self._fail("full-recovery", "the temporary replica is still a member")
        if not await self._node_loss.settled(self._recovery_timeout_s()):
            self._fail("full-recovery", "the cluster did not accept the report of a permanently lost node")
        healed = await self._converges(
            "full-recovery", profile.replica_names, self._plan.surviving_agents, self._recovery_timeout_s()
        )
        if healed and self._plan.successor:
            await self._transfer_leadership(self._plan.successor)
        await self._clients.resolve_unknown()
        if healed and await self._settles() and await self._keeps_serving():
            self._trace.emit("note", code=NoteCode.SETTLED, text="the cluster has settled")
            state = self._cluster.views(profile.replica_names)[0].state
            self.settled = Settled(state.index, convergence.settled_processes(state, self._cluster.processes()))
            await self._check_quiescence()
        self._mark("over")

    async def _settles(self) -> bool:
        # All faults are healed. If nodes are still reconnecting, the polling waits for the timeouts that this delays.
        self._recovered_ms = self._cluster.wall_ms()
        replicas, agents = self._plan.profile.replica_names, self._plan.surviving_agents
        return await self._converges(FINAL_STATE, replicas, agents, self._recovery_timeout_s(), at_end=True)

    async def _keeps_serving(self) -> bool:
        """Run the plan's gray failures, if it has any. Return whether the cluster is settled afterwards."""
        plan = self._plan
        if not plan.half_broken and plan.shared_stall is None:
            return True
        await self._check_quiescence()  # an election after this point is due to the gray failure
        for node in self._cluster.nodes.values():
            node.disarm()
        self._mark("serving")
        serving = ServingPhase(plan, self._cluster, self._api, self._engine, self._fail)
        if plan.shared_stall is not None:
            await serving.stall_together(plan.shared_stall)
        if plan.half_broken:
            if not await self._settles():  # the stall may have outlasted the nodes' leases
                return False
            await serving.impair_minority(plan.half_broken)
        return await self._settles()

    async def _transfer_leadership(self, to: str) -> None:
        """Transfer leadership to a replica. In a healed cluster this must work for any voter."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + TRANSFER_S
        call = Call(0, "transfer-leader", to, "successor", to)
        while not await self._clients.execute(call):
            if loop.time() > deadline:
                self._fail("leader-transfer", f"leadership was not transferred to {to} within {TRANSFER_S:g} s")
                return
            await asyncio.sleep(POLL_S)

    async def _check_quiescence(self) -> None:
        """Check that the healed cluster holds no more elections and that its log stops growing quickly.

        Requests delayed by a partition may arrive in one burst, so a busy window is followed by another one.
        """
        if any(step.definition.effect().sync_latency_ms for step in self._plan.faults):
            await asyncio.sleep(DISK_CHECK_S)
        before = self._terms()
        for _ in range(QUIET_WINDOWS_MAX):
            applied = self._applied()
            await asyncio.sleep(QUIET_WINDOW_S)
            after, entries = self._terms(), self._applied() - applied
            if after != before:
                self._fail(
                    "quiescence", f"terms changed from {before} to {after} within {QUIET_WINDOW_S:g} s without a fault"
                )
                return
            if entries <= QUIET_ENTRIES_MAX:
                return
        self._fail("quiescence", f"{entries} entries were committed in {QUIET_WINDOW_S:g} s without a call or a fault")

    def _terms(self) -> dict[str, int]:
        return {view.name: view.term for view in self._cluster.views(self._plan.profile.replica_names)}

    def _applied(self) -> int:
        return max(view.applied_index for view in self._cluster.views(self._plan.profile.replica_names))

    def _recovery_timeout_s(self) -> float:
        lease_s = self._plan.profile.lease.duration_ms / 1000
        return RECOVERY_S + 4 * lease_s

    # -- checks ---------------------------------------------------------------------------------

    async def _converges(
        self, checker: str, replicas: Sequence[str], agents: Sequence[str], within_s: float, *, at_end: bool = False
    ) -> bool:
        """Poll the oracles until they all pass. On timeout, record a failure of `checker`."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + within_s
        problem = self._first_problem(replicas, agents, at_end=at_end)
        extended = deadline + DEFERRAL_MS_MAX / 1000
        while problem and loop.time() < deadline:
            if any(view.state.store.attempts.deferred_ms for view in self._cluster.views(replicas)):
                deadline = extended  # the replacement of a surplus copy may never become ready
            await asyncio.sleep(POLL_S)
            problem = self._first_problem(replicas, agents, at_end=at_end)
        self._trace.emit("note", text=f"{checker}: {problem or 'holds'}")
        if problem:
            self._fail(checker, f"after {within_s:.0f} s: {problem}")
        return not problem

    def _first_problem(self, replicas: Sequence[str], agents: Sequence[str], *, at_end: bool) -> str:
        """Return the first problem that an oracle reports, or ""."""
        cluster = self._cluster
        views = cluster.views(replicas)
        left = [name for name, mode in self._plan.rest if mode == "left"]
        problem = convergence.check_leader(views, len(replicas), left)
        if problem:
            return problem
        state = views[0].state
        self._clients.note_applied_again(state)
        checks: list[Callable[[], str]] = [
            lambda: convergence.check_forks_merged(views),
            lambda: convergence.check_sessions([*views, *cluster.views(left)], agents),
            lambda: convergence.check_acknowledged_writes(state, self._clients.acknowledged, self._clients.job_files()),
            lambda: convergence.check_no_transient_attempts(state, agents),
            lambda: check_placeholders(state.store),
            lambda: check_placement(state, agents, cluster.wall_ms(), self._affinity),
            lambda: convergence.check_lost_nodes(state),
            lambda: convergence.check_replicas_equal(views),
        ]
        if at_end:
            nodes = dict(zip(self._plan.profile.agent_names, self._plan.profile.nodes, strict=True))
            living = {name: cpu for name, cpu in cluster.millicores().items() if name in self._plan.surviving_agents}
            catalogs = {name: cluster.nodes[name].catalog for name in agents}
            no_clock_steps = not any(step.definition.effect().clock_offset_ms for step in self._plan.faults)
            checks += [
                lambda: convergence.check_processes(state, cluster.processes()),
                lambda: convergence.check_addresses(state, cluster.processes()),
                lambda: convergence.check_attempts_decided(views),
                lambda: convergence.check_adopted_revisions(state, cluster.processes()),
                lambda: convergence.check_migrations(state, cluster.processes()),
                lambda: convergence.check_drains(state),
                lambda: convergence.check_rollouts_end(state),
                lambda: convergence.check_out_of_service(state),
                lambda: convergence.check_accounting(state),
                lambda: check_alignment(state.store),
                lambda: convergence.check_limit_usage(state),
                lambda: convergence.check_locks(state),
                lambda: check_restarts(state, check_backoff=no_clock_steps),
                lambda: check_progress(state, cluster.wall_ms() if no_clock_steps else 0, self._recovered_ms),
                lambda: convergence.check_job_specs(state, cluster.processes(), self._clients.job_files()),
                lambda: convergence.check_periodic_runs(state, self._clients.job_files(), cluster.wall_ms()),
                lambda: convergence.check_anti_affinity(cluster.processes(), self._clients.job_files()),
                lambda: convergence.check_node_constraints(cluster.processes(), self._clients.job_files(), nodes),
                lambda: convergence.check_node_records(state, living, self._clients.node_operations()),
                # Last, so that its first check sees a cluster that has settled.
                lambda: self._catalogs.check(state, cluster.processes(), catalogs),
            ]
        return next((problem for check in checks if (problem := check())), "")

    def _fail(self, checker: str, detail: str) -> None:
        ref = self._trace.emit("inv", name=checker, ok=False, why=detail)
        self.failures.append(Failure(checker, detail, (str(ref),)))

    def _mark(self, phase: str, **more: Any) -> None:
        self._trace.emit("note", text=f"phase {phase} begins", phase=phase, **more)
