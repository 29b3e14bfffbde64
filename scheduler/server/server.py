"""Assemble one replica from its parts, and run it.

Each module in `parts` creates one group of components. This module connects the groups, and decides the order in which
they start, hear of changes and stop. Raft starts last, once everything it calls exists. If any component fails, the
whole replica stops with that error: a crash is easier to detect than a partly working replica.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import closing

import structlog

from cluster.config.settings import Config
from cluster.errors import Revoked
from cluster.faults.fault_file import FaultyClock
from cluster.identity.principal import Principal
from cluster.runtime.host import Host
from cluster.trace_codes import NoteCode
from raft.core.events import Reverted, RoleChanged
from raft.errors import Removed, StoreReverted
from raft.transport.framing import REPLACED_STORE, RETIRED_STORE
from scheduler.controllers.leader import LeaderLoop
from scheduler.engine.inputs import Profile
from scheduler.engine.profiles import BUILT_IN
from scheduler.fsm import FSM
from scheduler.leases.late_plans import check_leases
from scheduler.model.commands import Command, RegisterNode
from scheduler.server.parts.api import ClientApi
from scheduler.server.parts.context import ReplicaContext
from scheduler.server.parts.leases import Leases
from scheduler.server.parts.ports import Ports
from scheduler.server.parts.replication import ReplicationLayer
from scheduler.server.parts.scheduling import Scheduling
from scheduler.server.parts.sessions import AgentSessions
from scheduler.server.parts.status import StatusReporter
from scheduler.state.apply.clock_steps import STEP_MS

STOP_S = 1.8


class Replica:
    """One scheduler server with all its components.

    Args:
        config: The validated configuration.
        log: The logger.
        host: Provides clock, RNG, disk and network. Defaults to the real machine.
        profiles: The available scheduling profiles.
        read_keys: Returns the keys for secrets. Defaults to reading ``security.secrets_key_file``.
        faults: The clock of the process's fault file, if chaos experiments may impair its clock and disk.

    Raises:
        StoreError: The data directory is locked, corrupt, too new or belongs to another replica.
    """

    def __init__(
        self,
        config: Config,
        log: structlog.stdlib.BoundLogger,
        host: Host | None = None,
        profiles: Mapping[str, Profile] = BUILT_IN,
        read_keys: Callable[[], bytes] | None = None,
        faults: FaultyClock | None = None,
    ) -> None:
        self._stop = asyncio.Event()
        self._drain = asyncio.Event()
        self._removed: Removed | None = None
        self._reverted: StoreReverted | None = None
        self.state = FSM(profiles)
        # A part receives the earlier parts. Where it needs a later one, it gets a function to call once all exist.
        self.context = context = ReplicaContext(
            config, log, self.state, host=host, faults=faults, read_keys=read_keys, is_revoked=self._is_revoked
        )
        self.replication = replication = ReplicationLayer(
            context, check_command=self._check_command, on_link_rejected=self._link_rejected
        )
        self.ports = Ports(context, replication)
        self.leases = Leases(context, replication)
        self.scheduling = Scheduling(
            context, replication, self.leases, connected=lambda: self.sessions.regular.by_node()
        )
        self.sessions: AgentSessions = AgentSessions(
            context,
            replication,
            self.leases,
            pause_scheduling=self.scheduling.worker.leader_changed,
            absent=self.scheduling.worker.absent,
        )
        self.status = StatusReporter(context, replication, self.leases, self.sessions, self.ports.renewer)
        self.api = ClientApi(
            context,
            replication,
            leases=self.leases,
            scheduling=self.scheduling,
            sessions=self.sessions,
            status=self.status,
            issuer=self.ports.issuer,
        )
        self._subscribe_to_raft()

    def _subscribe_to_raft(self) -> None:
        """Tell the components of applied entries, and run the leader's tasks while this replica leads."""
        feature_controllers = [feature.controller for feature in self.api.features if feature.controller]
        controllers = [*self.scheduling.controllers, *feature_controllers]
        self.replication.machine.on_applied += [
            self.replication.blindness.applied,
            self.sessions.regular.applied,
            self.sessions.fork_service.applied,
            self.scheduling.worker.applied,
            self.leases.nodes.applied,
            self.leases.clients.applied,
            self.api.services.clients.applied,
            *(controller.applied for controller in controllers),
        ]
        leader_tasks = [self.scheduling.shard_controller.run, self.leases.nodes.run, self.leases.clients.run]
        leader_tasks.append(self.replication.blindness.run)
        leader_tasks += [controller.supervise for controller in controllers]
        self._leader_loop = LeaderLoop(consensus=self.replication.driver, tasks=leader_tasks)
        self.replication.driver.on_role.append(self._role_changed)
        self.replication.driver.on_reverted.append(self._entry_lost)

    # --- running ------------------------------------------------------------------------------

    def stop(self, reason: str) -> None:
        """Request a graceful shutdown."""
        if not self._stop.is_set():
            self.context.log.info("stopping", why=reason)
            self._stop.set()

    def drain_and_stop(self, reason: str) -> None:
        """Like `stop`, but first move the agents to other replicas if there are many. A second call does not wait."""
        if self._drain.is_set() or not self.sessions.redirector.needs_drain:
            self.stop(reason)
        else:
            self.context.log.info("draining sessions before stopping; a second signal skips that", why=reason)
            self._drain.set()

    async def _stop_after_drain(self) -> None:
        await self._drain.wait()
        await self.replication.transfer_leadership()  # a service manager may kill this process before the drain ends
        await self.sessions.redirector.drain()
        self.stop(f"the drain ended with {len(self.sessions.regular.by_node())} sessions left")

    async def run(self) -> None:
        """Serve until `stop` is called. Re-raises the error of any component that fails.

        Raises:
            StoreReverted: The caller must run a new `Replica`, which replaces the store and rejoins.
        """
        tracer = self.context.tracer
        with closing(tracer), self.context.host.watchdog("replica", tracer, self.replication.links.silent_ms):
            await self._serve()

    async def _serve(self) -> None:
        try:
            await self.ports.listen(self.sessions, self.api.application)
            async with asyncio.TaskGroup() as group:
                tasks = [
                    group.create_task(task, name=name)
                    for name, task in (
                        ("links", self.replication.links.run()),
                        ("proposals", self.replication.proposals.run()),
                        ("renewals", self.leases.node_renewals.run()),
                        ("client-renewals", self.leases.client_renewals.run()),
                        ("sessions", self.sessions.regular.run()),
                        ("provisional-sessions", self.sessions.provisional.run()),
                        ("placing", self.scheduling.worker.run()),
                        ("redirector", self.sessions.redirector.run()),
                        ("provisional", self.sessions.fork_service.run()),
                        ("guard", self.sessions.consistency_guard.run()),
                        ("reverts", self.replication.revert_guard.run()),
                        ("upgrade", self.replication.upgrade.run()),
                        ("idle-snapshots", self.replication.idle_snapshots.run()),
                        ("read-probe", self.replication.read_probe.run()),
                        ("distant-leader", self.replication.replace_distant_leader()),
                        ("leader-loop", self._leader_loop.run()),
                        ("driver", self.replication.driver.run()),
                        ("drain", self._stop_after_drain()),
                    )
                ]
                if self.context.config.security.audit_bytes_max:
                    tasks.append(group.create_task(self.context.audit_log.run(), name="audit"))
                if self.ports.renewer is not None:
                    tasks.append(group.create_task(self.ports.renewer.run(), name="certificate"))
                self.context.host.startup_complete()
                await self._stop.wait()
                if self._reverted is not None:
                    self._give_up_store(self._reverted)
                await self._close()
                for task in tasks:
                    task.cancel()
            if self._reverted is not None:
                raise self._reverted
            if self._removed is not None:
                raise self._removed
        finally:
            await self.ports.close()
            await self.replication.driver.stop()
            await self.context.audit_log.close()

    def _give_up_store(self, error: StoreReverted) -> None:
        self.context.log_store.mark_reverted()
        self.context.tracer.emit("note", code=NoteCode.STORE_REVERTED, text=error.message, index=error.details["index"])

    async def _close(self) -> None:
        """Shut down in order: transfer leadership, close clients, take a snapshot, stop Raft, close peer links."""
        await self.replication.transfer_leadership()
        try:
            async with asyncio.timeout(STOP_S):
                self.api.events.close()
                await self.sessions.regular_acceptor.close()
                await self.sessions.provisional_acceptor.close()
            if self._reverted is None and self._removed is None:
                await self.replication.idle_snapshots.take()
            async with asyncio.timeout(STOP_S):
                await self.replication.driver.stop()
                await self.replication.links.close()
        except TimeoutError:
            self.context.log.warning("graceful shutdown timed out; exiting anyway")

    # --- calls between the parts --------------------------------------------------------------

    def _role_changed(self, change: RoleChanged) -> None:
        self.context.log.info("role", role=change.role.value, term=change.term, leader=change.leader, why=change.why)
        self.replication.proposals.leader_changed()
        self.replication.revert_guard.leader_changed()
        self.scheduling.worker.leader_changed()
        self._leader_loop.role_changed(change)

    def _check_command(self, command: Command) -> Command:
        self.replication.revert_guard.check_command(command, has_heard_node=self.leases.nodes.has_renewed)
        if isinstance(command, RegisterNode):
            self.leases.nodes.check_registration(command)
        return check_leases(command, self.leases.nodes.may_have_expired)

    def _is_revoked(self, principal: Principal) -> bool:
        """Check for revocation. This runs for every frame of every session, so it reads the clock only if it must."""
        enrolment = principal.role, principal.name, principal.enrolled_ms, lambda: self.context.wall_ms() + STEP_MS
        if self.state.store.identities.is_revoked(*enrolment):
            return True
        # After a restart, the fork may know of revocations that the replicated state has not applied again yet.
        has_fork = principal.role == "node" and self.sessions.fork_service.fork is not None
        return has_fork and self.sessions.fork_service.state.store.identities.is_revoked(*enrolment)

    def _entry_lost(self, lost: Reverted) -> None:
        self._restart_empty(f"it lacks entry {lost.index}, which it acknowledged to {lost.leader}", lost.index)

    def _restart_empty(self, why: str, index: int = 0) -> None:
        if self._stop.is_set():
            return  # a requested stop must not turn into a restart
        self._reverted = StoreReverted(
            f"the log of {self.context.node} has gone back: {why}", hint="it rejoins with an empty log", index=index
        )
        self.stop(self._reverted.message)

    def _link_rejected(self, peer: str, code: str) -> None:
        """Stop if a peer reports that this replica was removed from the cluster (Raft dissertation §4.2.3)."""
        if code == REPLACED_STORE:
            self._restart_empty(f"{peer} reports that a later store has replaced this one")
        elif code in (RETIRED_STORE, Revoked.code) and self._removed is None:
            fork = self.sessions.fork_service.fork
            changed = fork.ledger.changed if fork else ()
            lost = f"; its provisional work on {', '.join(changed)} cannot be merged" if changed else ""
            self._removed = Removed(
                f"{peer} reports that this store of {self.context.node} was removed from the cluster{lost}",
                hint="to rejoin, start with an empty directory; unless the ID is still a member, add --join and, "
                "with TLS, an empty --tls-dir and a --join-token",
            )
            self.stop(self._removed.message)
