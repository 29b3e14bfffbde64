"""Wire up the components of one replica and run them.

A replica listens on two ports: the peer port serves other replicas and agents, and the API port serves clients. Raft
starts last, once everything it calls exists. If any component fails, the whole replica stops with that error: a crash
is easier to detect than a partly working replica.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

import structlog

from cluster.framing import RETIRED_STORE
from cluster.host import Host, SystemHost
from cluster.metrics import Metrics
from cluster.network import Listening, ListenLimits
from cluster.security import Authority, Scope
from cluster.settings import Config
from cluster.transport import LinkIdentity, Links
from raft.configuration import members as configuration_members
from raft.configuration import silenced
from raft.driver import Driver
from raft.effects import Role, RoleChanged
from raft.errors import Removed, SkerryError, StoreCorrupt
from raft.messages import Message
from raft.observe import slow_disks_told
from raft.store.log_store import LogStore
from scheduler import forwarding, members, output, renewals, roster
from scheduler.api.events import Events
from scheduler.api.services import Services
from scheduler.api.table import api_limits, make_api, make_streams, problem
from scheduler.changelog import Changelog
from scheduler.client_keeper import ClientKeeper
from scheduler.client_sessions import ClientSessions
from scheduler.collector import Collector
from scheduler.commands import VERSION, Command, RegisterNode
from scheduler.engine.profiles import BUILT_IN
from scheduler.engine.world import Profile
from scheduler.evictor import Evictor
from scheduler.fingerprint import Fingerprint
from scheduler.homing import Homing
from scheduler.lease_keeper import LeaseKeeper
from scheduler.leases import MS_NS
from scheduler.machine import Machine
from scheduler.measures import add_metrics
from scheduler.members import Members
from scheduler.outcomes import decode_result, encode_result
from scheduler.output import OutputReader
from scheduler.placing import Placing
from scheduler.proposals import BadCall, Proposals
from scheduler.reign import Reigns
from scheduler.renewals import Renewals
from scheduler.reserver import Reserver
from scheduler.roller import Roller
from scheduler.roster import Roster, Row
from scheduler.sessions import Sessions
from scheduler.shards import OwnerKeeper
from scheduler.standing import Guard
from scheduler.state import State
from scheduler.terms import core_config, lease_rules
from scheduler.timekeeper import Timekeeper
from scheduler.upgrading import Agreement

STOP_S = 1.8
HAND_OVER_S = 1.0
LINK_PROVEN_NS = 1_500_000_000
"""A peer link counts as healthy only if it was verified within this time."""
LINKS_REQUESTS_MIN = 1024
"""Lower bound of the limit on concurrent forwarded requests."""


class Replica:
    """One scheduler server with all its components.

    Args:
        config: The validated configuration.
        log: The logger.
        host: Provides clock, RNG, disk and network. Defaults to the real machine.
        profiles: The available scheduling profiles.

    Raises:
        StoreError: The data directory is locked, corrupt, too new or belongs to another replica.
    """

    def __init__(
        self,
        config: Config,
        log: structlog.stdlib.BoundLogger,
        host: Host | None = None,
        profiles: Mapping[str, Profile] = BUILT_IN,
    ) -> None:
        mine = config.replica
        self._host = host = host or SystemHost(config.links.routes)
        self.config = config
        self.node = mine.id
        self._log = log
        self._clock = host.clock
        self._stop = asyncio.Event()
        self._removed: Removed | None = None
        self._listeners: list[Listening] = []
        store = LogStore.open(
            host.disk(mine.data_dir),
            node_id=mine.id,
            cluster_name=config.cluster.name,
            dice=host.dice,
            segment_bytes=config.raft.segment_bytes,
            retire_damaged=len(mine.peers) > 1 or bool(mine.join),  # a single replica has no peer to recover from
        )
        self.tracer = host.tracer(
            mine.id,
            config.trace.dir,
            roll_bytes=config.trace.roll_bytes,
            heartbeat_sample=config.trace.heartbeat_sample,
            meta={"nodes": sorted(mine.peers), "backend": "process", "role": "replica"},
        )
        self._tell_retired(store)
        self.state = State(profiles)
        self.changelog = Changelog()
        self.machine = Machine(self.state, observer=self.tracer, changelog=self.changelog, log=log)
        self.links = Links(
            identity=LinkIdentity(
                mine.id,
                store.store_id,
                config.cluster.name,
                self._cluster_id,
                generation=self._generation,
                retired=self._retired_stores,
                address=mine.peers[mine.id],
                understands=VERSION,
            ),
            peers=dict(mine.peers),
            token=config.security.link_token,
            tracer=self.tracer,
            clock=self._clock,
            dice=host.dice,
            deliver=self._deliver,
            serve=self._serve,
            network=host.network,
            gone=lambda peer: self.driver.peer_gone(peer),
            requests_max=max(config.links.requests_max, LINKS_REQUESTS_MIN),
            ping_ns=config.links.ping_ms * MS_NS,
            routine=(roster.ROW, renewals.RENEW, renewals.RENEW_CLIENTS),
            refused=self._link_refused,
        )
        self.driver = Driver(
            config=core_config(config, store.store_id, founds=not store.replaces and not mine.join),
            store=store,
            transport=self.links,
            clock=self._clock,
            dice=host.dice,
            machine=self.machine,
            observer=self.tracer,
            threads=host.threads,
            admitted=Agreement(mine.id, self.links.understood, check=self._check_command).admitted,
        )
        self.proposals = Proposals(
            node=mine.id,
            consensus=self.driver,
            term=lambda: self.driver.core.term,
            peers=self.links,
            encode_result=encode_result,
            decode_result=decode_result,
        )
        self.roster = Roster(
            node=mine.id,
            members=lambda: sorted(self._replicas()),
            own=self._row,
            digest=Fingerprint(self.state).now,
            peers=self.links,
            linked=self.links.linked_peers,
            told=lambda replica, nodes: self.placing.sessions_told(replica, nodes),
        )
        self._add_leases()
        self._add_placing()
        self._add_services()
        self.machine.on_applied += [
            self.sessions.applied,
            self.placing.applied,
            self.lease_keeper.applied,
            self.client_keeper.applied,
            self.clients.applied,
            self.roller.applied,
            self.timekeeper.applied,
            self.evictor.applied,
        ]
        self.driver.on_role.append(self._role_changed)
        self.driver.on_members.append(self._members_changed)
        self._members_changed()

    def _tell_retired(self, store: LogStore) -> None:
        """Log and trace that a corrupt log store was retired."""
        retired = store.retired
        if retired is None:
            return
        text = f"store {retired.store} is corrupt and was retired: {retired.why}"
        self._log.error(
            text,
            code=StoreCorrupt.code,
            hint=f"its files are kept in {retired.folder} of the data directory; delete them when no longer needed",
            store=store.store_id,
        )
        self.tracer.emit("note", text=f"{text}; restarting empty as store {store.store_id}")

    def _add_leases(self) -> None:
        """Create the lease managers, which run on the leader, and the forwarders that send renewals to them."""
        self.lease_keeper = LeaseKeeper(
            node=self.node,
            consensus=self.driver,
            term=lambda: self.driver.core.term,
            state=self.state,
            rules=lease_rules(self.config),
            trace=self.tracer,
            log=self._log,
            now_ns=self._clock.now_ns,
            wall_ms=self._wall_ms,
        )
        self.renewals = Renewals(node=self.node, leader=self._leader, peers=self.links, keeper=self.lease_keeper)
        self.client_keeper = ClientKeeper(
            node=self.node,
            consensus=self.driver,
            term=lambda: self.driver.core.term,
            state=self.state,
            rules=lease_rules(self.config),
            log=self._log,
            now_ns=self._clock.now_ns,
            wall_ms=self._wall_ms,
        )
        self.client_renewals = Renewals(
            node=self.node,
            leader=self._leader,
            peers=self.links,
            keeper=self.client_keeper,
            method=renewals.RENEW_CLIENTS,
        )

    def _add_placing(self) -> None:
        """Create the scheduling worker and the leader-only controllers."""
        now_s = self._now_s
        self.placing = Placing(
            node=self.node,
            consensus=self.driver,
            door=self.proposals,
            state=self.state,
            roster=self.roster,
            now_s=now_s,
            wall_ms=self._wall_ms,
            log=self._log,
        )
        self.owner_keeper = OwnerKeeper(
            node=self.node,
            consensus=self.driver,
            state=self.state,
            members=lambda: sorted(self._replicas()),
            following=self._following,
            count_live=self.placing.count_live,
            now_s=now_s,
            wall_ms=self._wall_ms,
            log=self._log,
            shard_owners_max=self.config.cluster.shard_owners_max,
        )
        self.collector = Collector(consensus=self.driver, state=self.state, wall_ms=self._wall_ms, log=self._log)
        self.roller = Roller(consensus=self.driver, state=self.state, wall_ms=self._wall_ms, log=self._log)
        self.timekeeper = Timekeeper(consensus=self.driver, state=self.state, wall_ms=self._wall_ms, log=self._log)
        self.evictor = Evictor(consensus=self.driver, state=self.state, wall_ms=self._wall_ms, log=self._log)
        self.reserver = Reserver(consensus=self.driver, state=self.state, wall_ms=self._wall_ms, log=self._log)
        self.reigns = Reigns(
            consensus=self.driver,
            work=(
                self.owner_keeper.run,
                self.lease_keeper.reign,
                self.client_keeper.reign,
                self.collector.run,
                lambda: self.roller.supervise(self.roller.run),
                lambda: self.timekeeper.supervise(self.timekeeper.run),
                lambda: self.evictor.supervise(self.evictor.run),
                lambda: self.reserver.supervise(lambda: self.reserver.run(self.placing.absent)),
            ),
        )

    def _add_services(self) -> None:
        """Create the components that serve agents and API clients."""
        config, log = self.config, self._log
        link_authority = Authority({config.security.link_token: Scope.OPERATE})
        self.sessions = Sessions(
            replica=self.node,
            state=self.state,
            door=self.proposals,
            trace=self.tracer,
            log=log,
            authorize=lambda authorization: void(link_authority.check(authorization, Scope.OPERATE)),
            refused=lambda error: problem(error, self._leader()),
            cluster=lambda: (self._cluster_id(), self._generation()),
            leader=self._leader,
            wait_applied=self.driver.wait_applied,
            wall_ms=self._wall_ms,
            renewals=self.renewals,
            added=self._added,
            lease_ms=config.lease.duration_ms,
        )
        self.guard = Guard(
            node=self.node,
            standing=lambda: self.driver.standing,
            sessions=self.sessions,
            pause=self.placing.leader_changed,
            log=log,
        )
        self.driver.on_standing.append(self.guard.changed)
        self.homing = Homing(
            held=self.sessions.held,
            owner_of=lambda node: self.state.books.shards.owner(node),
            targets=self._linked,
            now_s=self._now_s,
        )
        self.output = OutputReader(others=self._others, held=self.sessions, peers=self.links)
        self.members = Members(
            node=self.node,
            driver=self.driver,
            door=self.proposals,
            address=lambda peer: config.replica.peers[peer] if peer == self.node else self.links.address(peer),
            now_ns=self._clock.now_ns,
        )
        self.clients = ClientSessions(
            state=self.state, door=self.proposals, renewals=self.client_renewals, wall_ms=self._wall_ms
        )
        self.services = Services(
            node=self.node,
            state=self.state,
            door=self.proposals,
            roster=self.roster,
            output=self.output,
            members=self.members,
            snapshot=self.driver.snapshot,
            changelog=self.changelog,
            trace=self.tracer,
            leader=self._leader,
            wall_ms=self._wall_ms,
            usable=self.guard.check,
            clients=self.clients,
            quarantine=self.placing.quarantine,
            generation=self._generation,
        )
        self.events = Events(self.services)
        self.metrics = Metrics()
        add_metrics(
            self.metrics,
            node=self.node,
            driver=self.driver,
            state=self.state,
            sessions=self.sessions,
            proposals=self.proposals,
            placing=self.placing,
            reserver=self.reserver,
            wall_ms=self._wall_ms,
        )
        self.api = make_api(config, self.services, self.events, self.metrics, self._leader)
        self.streams = make_streams(config, self.api, self._leader)

    # --- running ------------------------------------------------------------------------------

    def stop(self, why: str) -> None:
        """Request a graceful shutdown."""
        if not self._stop.is_set():
            self._log.info("stopping", why=why)
            self._stop.set()

    async def run(self) -> None:
        """Serve until `stop` is called. Re-raises the error of any component that fails."""
        try:
            await self._listen()
            async with asyncio.TaskGroup() as group:
                parts = [
                    group.create_task(part, name=name)
                    for name, part in (
                        ("links", self.links.run()),
                        ("proposals", self.proposals.run()),
                        ("renewals", self.renewals.run()),
                        ("client-renewals", self.client_renewals.run()),
                        ("placing", self.placing.run()),
                        ("redirector", self.homing.run()),
                        ("guard", self.guard.run()),
                        ("leader-loop", self.reigns.run()),
                        ("driver", self.driver.run()),
                    )
                ]
                self._host.settle()
                await self._stop.wait()
                await self._close()
                for part in parts:
                    part.cancel()
            if self._removed is not None:
                raise self._removed
        finally:
            for listener in self._listeners:
                await listener.close()
            await self.driver.stop()
            self.tracer.close()

    async def _listen(self) -> None:
        limits = ListenLimits(connections_max=self.config.links.connections_max)
        mine = self.config.replica
        sockets = {**self.links.sockets(), **self.sessions.sockets()}
        network = self._host.network
        self._listeners.append(
            await network.listen(mine.listen_links, sockets=sockets, key="replica.listen_links", limits=limits)
        )
        self._listeners.append(
            await network.listen(
                mine.listen_api,
                api=self.api,
                sockets=self.streams.sockets(),
                key="replica.listen_api",
                limits=api_limits(self.config),
            )
        )
        links, api = (listener.address for listener in self._listeners)
        self._log.info("listening", links=links, api=api)

    async def _close(self) -> None:
        """Shut down in order: transfer leadership, close clients, stop Raft, close peer links."""
        await self._hand_over()
        try:
            async with asyncio.timeout(STOP_S):
                self.events.close()
                self.streams.close()
                await self.sessions.close()
                await self.driver.stop()
                await self.links.close()
        except TimeoutError:
            self._log.warning("graceful shutdown timed out; exiting anyway")

    async def _hand_over(self) -> None:
        """Try briefly to transfer leadership, so that the shutdown does not cause an election."""
        if self.driver.core.role is not Role.LEADER:
            return
        try:
            async with asyncio.timeout(HAND_OVER_S):
                leader = await self.driver.hand_over()
        except (SkerryError, TimeoutError) as error:
            self._log.info("leadership transfer failed", why=str(error))
        else:
            self._log.info("transferred leadership", leader=leader)

    # --- wiring -------------------------------------------------------------------------------

    def _check_command(self, command: Command) -> None:
        if isinstance(command, RegisterNode):
            self.lease_keeper.check_registration(command)

    def _deliver(self, sender: str, message: Message, store: str) -> None:
        self.driver.receive(sender, message, store)

    async def _serve(self, sender: str, method: str, body: bytes) -> bytes:
        """Dispatch an RPC from another replica."""
        match method:
            case forwarding.PROPOSE:
                return await self.proposals.serve(method, body)
            case renewals.RENEW:
                return await self.renewals.serve(body)
            case renewals.RENEW_CLIENTS:
                return await self.client_renewals.serve(body)
            case roster.ROW:
                return await self.roster.serve(sender, body)
            case output.SESSION_LOGS:
                return await self.output.serve(body)
            case members.MEMBERS:
                return await self.members.serve(body)
        raise BadCall(f"replica {sender} called unknown method {method!r}", hint="check the replicas' versions")

    def _role_changed(self, change: RoleChanged) -> None:
        self._log.info("role", role=change.role.value, term=change.term, leader=change.leader, why=change.why)
        self.proposals.leader_changed()
        self.streams.leader_changed()
        self.placing.leader_changed()
        self.reigns.role_changed(change)

    def _members_changed(self) -> None:
        self.links.know(self._replicas())

    def _replicas(self) -> dict[str, str]:
        """Return each replica's address: the one in the Raft configuration, else the locally configured one.

        The address is "" if neither is known. That replica then announces it when it connects.
        """
        configured, configuration = self.config.replica.peers, self.driver.core.configuration
        if configuration is None:
            return configured
        known = {member: configured.get(member, "") for member in configuration_members(configuration)}
        return known | configuration.addresses

    def _added(self) -> tuple[str, ...]:
        configuration = self.driver.core.committed_configuration
        return tuple(sorted(configuration.addresses.values())) if configuration else ()

    def _others(self) -> list[str]:
        return [peer for peer in sorted(self._replicas()) if peer != self.node]

    def _link_refused(self, peer: str, code: str) -> None:
        """Stop if a peer reports that this replica was removed from the cluster (Raft dissertation §4.2.3)."""
        if code == RETIRED_STORE and self._removed is None:
            self._removed = Removed(
                f"{peer} reports that this store of {self.node} was removed from the cluster",
                hint="to rejoin, start with an empty directory; add --join unless the ID is still a member",
            )
            self.stop(self._removed.message)

    def _row(self) -> Row:
        status = self.driver.status()
        alerts = (self.guard.alert, self.lease_keeper.alert, *self.lease_keeper.duplicate_alerts(), self._disk_alert())
        return Row(
            status.id,
            status.role,
            status.term,
            status.leader,
            status.commit_index,
            status.applied_index,
            "",
            self.sessions.usage(),
            "\n".join(alert for alert in alerts if alert),
            (status.voters, status.outgoing) if status.outgoing else (status.voters,) if status.voters else (),
            self.driver.standing.value,
            status.election_timeout_ms,
            self._host.program,
            slow_disks_told(self.driver.core.slow_disks),
        )

    def _disk_alert(self) -> str:
        return f"the disk of replica {self.node} is full" if self.driver.status().disk_full else ""

    def _leader(self) -> str | None:
        return self.driver.leader

    def _cluster_id(self) -> str:
        configuration = self.driver.core.configuration
        return configuration.cluster_id if configuration else ""

    def _generation(self) -> int:
        configuration = self.driver.core.configuration
        return configuration.generation if configuration else 0

    def _retired_stores(self) -> tuple[str, ...]:
        configuration = self.driver.core.committed_configuration
        return silenced(configuration) if configuration else ()

    def _now_s(self) -> float:
        return self._clock.now_ns() / 1e9

    def _linked(self) -> list[str]:
        """Return the peers whose links are healthy in both directions."""
        return self.links.proven_peers(LINK_PROVEN_NS)

    def _following(self) -> list[str]:
        """Return the linked peers to which this leader replicates normally, without probing."""
        linked = self._linked()
        return [peer for peer in self.driver.in_step if peer in linked]

    def _wall_ms(self) -> int:
        return self._clock.wall_ns() // 1_000_000


def void(_: object) -> None:
    """Discard a value, for callbacks that must return None."""
