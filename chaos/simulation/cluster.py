"""A simulated cluster of production replicas and agents, with methods to inspect it and inject faults.

A replica that exits on its own is recorded as a failure, unless a disk fault was injected or it was removed from the
cluster.
"""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Callable, Iterable, Mapping, Sequence
from random import Random
from typing import Any, Final

import msgspec
import structlog

from chaos.backends.protocols import ApiResponse, NoResponse, NotSent
from chaos.params import Value
from chaos.scenario.settings import settings_of
from chaos.simulation.configs import DATA, SECRETS_KEY, agent_settings, override_agent, override_config, replica_config
from chaos.simulation.effects import EffectStore
from chaos.simulation.loop.tasks import SimHandle
from chaos.simulation.net.links import MS, US
from chaos.simulation.node import SimNode
from chaos.simulation.os.disk import FaultyDisk
from chaos.simulation.os.kernel import KernelFeatures, Workload
from chaos.simulation.os.syscalls import CRASH_POINTS
from chaos.simulation.profile import MachineProfile, Profile
from chaos.simulation.sandboxer import SANDBOXER_DIRECTORY as JOURNAL
from chaos.simulation.world import ProcessHost, SimHost, SimProcess, World
from cluster.errors import StoreError
from cluster.faults.effects import NodeAction, NodeEffect
from cluster.net.interfaces import Client, DialFailed
from cluster.telemetry.trace import Tracer
from raft.core.events import Role
from raft.errors import DiskFull, Removed, StoreReverted
from scheduler.model.agent_protocol import ValuesRequest
from scheduler.server.server import Replica

RESTART_S: Final = 1.0
SEGMENT_SUFFIX: Final = ".seg"
ROT_BYTES_MIN: Final = 4_096
"""Smaller logs are not corrupted: damage to their only frame would look like a torn write."""


class UnexpectedExit:
    """A process that exited although no fault explains it."""

    def __init__(self, machine: str, error: BaseException | None) -> None:
        self.machine = machine
        self.error = error

    def __str__(self) -> str:
        return f"{self.machine} exited unexpectedly: {describe_error(self.error) or 'no error'}"


class SimCluster:
    """The machines of one profile and the processes on them.

    Args:
        world: The simulation to add the machines to.
        profile: The cluster's size and settings.
        trace: Receives the events of the external store that workloads write to.
        settings: Overrides the profile, by ``[PROCESS:]SECTION.KEY``.

    Attributes:
        unexpected_exits: Replicas that exited without an injected cause.
        removable: Replicas added at run time, which may exit when an operator removes them.
        on_applied: Listeners, called whenever a replica has applied entries.
    """

    def __init__(
        self, world: World, profile: Profile, trace: Tracer, settings: Mapping[str, Value] | None = None
    ) -> None:
        self._settings = settings or {}
        self.world = world
        self.profile = profile
        self.replicas = profile.replica_names
        self.agents = profile.agent_names
        self.unexpected_exits: list[UnexpectedExit] = []
        self.removable: list[str] = []
        self.on_applied: list[Callable[[], None]] = []
        self._live: dict[str, Replica] = {}
        self._processes: dict[str, SimProcess] = {}
        self._disk_failed: set[str] = set()
        self._restarts: dict[str, SimHandle] = {}
        """Scheduled restarts of replicas that exited after a disk fault."""
        self._effects: dict[str, NodeEffect] = {}
        self._stopping: dict[str, bool] = {}
        """Replicas that are shutting down gracefully, and whether to restart each one afterwards."""
        self._rates = {machine.name: machine.clock.rate_ppm for machine in (*profile.replicas, *profile.agents)}
        self._rng = world.stream("cluster")
        self._secrets_keys = [SECRETS_KEY]
        self.store = EffectStore(trace)
        self._overheard: list[ValuesRequest] = []
        for machine in profile.replicas:
            self._add(machine)
        self.nodes = {machine.name: self._add_node(machine) for machine in profile.agents}

    def _add_node(self, machine: MachineProfile) -> SimNode:
        features = KernelFeatures(pidfd_exit_info=self._rng.random() < 0.5, oom_groups=self._rng.random() < 0.5)
        settings = override_agent(agent_settings(self.profile, machine.name), settings_of(machine.name, self._settings))
        return SimNode(self._add(machine), settings, self.store, features=features, overheard=self._overheard)

    def _add(self, machine: MachineProfile) -> SimHost:
        return self.world.host(
            machine.name,
            wall_offset_ns=machine.clock.offset_ms * MS,
            rate_ppm=machine.clock.rate_ppm,
            sync_ns=(machine.sync_us.low * US, machine.sync_us.high * US),
            torn=machine.torn,
        )

    def add_replica(self, name: str) -> None:
        """Add a machine like the first replica's, and start a replica on it that joins the cluster."""
        self.removable.append(name)
        self._add(msgspec.structs.replace(self.profile.replicas[0], name=name))
        self.boot(name)

    def rotate_secrets_key(self) -> None:
        """Put a new key first in the key file of every replica."""
        self._secrets_keys.insert(0, b"%064x" % len(self._secrets_keys))

    def start(self) -> None:
        """Boot every machine."""
        for name in (*self.replicas, *self.agents):
            self.boot(name)

    # -- inspection -----------------------------------------------------------------------------

    def leader(self) -> str | None:
        """Return the running leader with the highest term, if any."""
        leading = [
            (replica.replication.driver.core.term, name)
            for name, replica in self._running()
            if replica.replication.driver.leader == name
        ]
        return max(leading)[1] if leading else None

    def terms(self) -> dict[str, int]:
        """Return the term of each running replica."""
        return {name: replica.replication.driver.core.term for name, replica in self._running()}

    def is_contested(self) -> bool:
        """Return whether a candidate is campaigning in a higher term than the current leader's."""
        cores = [replica.replication.driver.core for _, replica in self._running()]
        leader_term = max([core.term for core in cores if core.role is Role.LEADER], default=None)
        return leader_term is not None and any(
            core.role is Role.CANDIDATE and core.term > leader_term for core in cores
        )

    def views(self, names: Iterable[str]) -> list[RunningReplica]:
        """Return views of the named replicas that are running."""
        wanted = set(names)
        return [RunningReplica(name, replica) for name, replica in self._running() if name in wanted]

    def live_replicas(self) -> Mapping[str, Replica]:
        """Return the replicas whose process exists, even if it is paused."""
        return dict(self._running())

    def is_stopping(self, name: str) -> bool:
        """Return whether a replica was asked to shut down, and has not been asked to start again."""
        return self._stopping.get(name) is False

    def processes(self) -> Mapping[str, Mapping[tuple[str, int], Workload]]:
        """Return the workloads on each node according to its simulated kernel."""
        return {name: node.workloads() for name, node in self.nodes.items()}

    def millicores(self) -> Mapping[str, int]:
        """Return each agent's configured CPU capacity."""
        return {name: node.settings.cpu_millicores or 0 for name, node in self.nodes.items()}

    def process(self, name: str) -> SimProcess | None:
        """Return the latest replica or agent process of a machine, if any."""
        return self.nodes[name].agent if name in self.nodes else self._processes.get(name)

    def wall_ms(self) -> int:
        """True wall time."""
        return self.world.clock.wall_ns() // 1_000_000

    def _running(self) -> list[tuple[str, Replica]]:
        return [(name, self._live[name]) for name in sorted(self._live) if self._alive(name)]

    def _alive(self, name: str) -> bool:
        process = self._processes.get(name)
        return process is not None and process.alive

    # -- processes ----------------------------------------------------------------------------

    def boot(self, name: str) -> None:
        """Power a machine on and start its process if it is not running."""
        if name in self.nodes:
            self.nodes[name].start()
            return
        host = self._host(name)
        host.power_on()
        if name in self._stopping and self._alive(name):
            self._stopping[name] = True
        elif not self._alive(name):
            self._stopping.pop(name, None)
            self._live.pop(name, None)
            process = self._processes[name] = host.spawn("replica", self._replica_main(name))
            process.exited.add_done_callback(lambda done: self._on_exit(name, done))

    def crash(self, name: str, process: str = "") -> None:
        """SIGKILL a machine's replica or agent, or the named process. Does nothing if it is not running."""
        if name in self.nodes:
            self.nodes[name].crash(process or "agent")
        elif self._alive(name):
            self._stopping.pop(name, None)
            self._processes[name].crash()
        elif (restart := self._restarts.pop(name, None)) is not None:
            restart.cancel()  # the replica stays down until `boot`

    def stop(self, name: str) -> None:
        """Ask a replica or agent to shut down gracefully, without waiting for it."""
        if name in self.nodes:
            self.nodes[name].stop_agent()
        elif self._alive(name) and name in self._live:
            self._stopping[name] = False
            self._live[name].stop("shutdown requested")
        else:
            self.crash(name)  # SIGTERM ends a process that has not set its handler yet

    def power_off(self, name: str) -> None:
        """Cut a machine's power, killing its processes and dropping unsynced data."""
        if name in self.nodes:
            self.nodes[name].power_off()
        else:
            self._host(name).power_off()

    def _replica_main(self, name: str) -> Callable[[ProcessHost], Any]:
        async def main(machine: ProcessHost) -> None:
            log = structlog.get_logger("replica").bind(node=name)
            config = override_config(replica_config(self.profile, name), settings_of(name, self._settings))
            replica = Replica(config, log, host=machine, read_keys=lambda: b"\n".join(self._secrets_keys))
            replica.replication.machine.on_applied.append(self._notify_applied)
            self._live[name] = replica
            await replica.run()

        return main

    def _notify_applied(self, index: int) -> None:
        for listener in self.on_applied:
            listener()

    def _on_exit(self, name: str, done: asyncio.Future[Any]) -> None:
        """Restart a replica after a disk fault, as a service manager would. A killed one waits for `boot`."""
        error = done.exception()
        if name in self._stopping:
            if self._stopping.pop(name) and self._host(name).powered:
                self.boot(name)
            return
        if error is None or (name in self.removable and all(isinstance(leaf, Removed) for leaf in _leaves(error))):
            return
        if isinstance(error, StoreReverted):
            self._restart(name)  # as `scheduler.server.main` does
        elif not (name in self._disk_failed and _is_disk_error(error)):
            self.unexpected_exits.append(UnexpectedExit(name, error))
        elif self._host(name).powered:
            self._restarts[name] = self.world.loop.call_later(RESTART_S, self._restart, name)

    def _restart(self, name: str) -> None:
        if self._host(name).powered and not self._alive(name):
            self.boot(name)

    # -- links --------------------------------------------------------------------------------

    def reset(self, pairs: Sequence[tuple[str, str]]) -> int:
        """Reset the connections that the first machine of each pair opened to the second. Return their number."""
        return sum(self.world.network.reset(source, target) for source, target in pairs)

    # -- disks --------------------------------------------------------------------------------

    def wipe(self, name: str) -> None:
        """Erase a machine's disk. A replica must be powered off first. A node's agent and sandboxer are killed."""
        if name in self.nodes:
            self.nodes[name].wipe()
            return
        self._host(name).disks.wipe(DATA)

    # -- effects ------------------------------------------------------------------------------

    def set_effect(self, name: str, effect: NodeEffect) -> None:
        """Bring a machine's clocks, disk and process into the state that `effect` describes."""
        host, before = self._host(name), self._effects.get(name, NodeEffect())
        self._effects[name] = effect
        host.clock.step_wall((effect.clock_offset_ms - before.clock_offset_ms) * MS)
        if effect.clock_drift_ppm != before.clock_drift_ppm:
            host.clock.set_rate(effect.clock_drift_ppm or self._rates[name])

        if effect.disk_reverts and not before.disk_reverts:
            host.disks.save()
        elif before.disk_reverts and not effect.disk_reverts:
            self.power_off(name)
            host.disks.revert()
        host.storage.extra_ns = effect.sync_latency_ms * MS
        (host.storage.hang if effect.disk_hung else host.storage.unhang)()
        (host.disks.fill if effect.disk_full else host.disks.free)()
        if effect.disk_full:
            self._disk_failed.add(name)

        host.set_stopped("agent" if name in self.nodes else "replica", effect.paused)
        if effect.powered_off:
            self.power_off(name)
            return
        (self.nodes.get(name) or host).power_on()
        (host.pause if effect.frozen else host.resume)()
        if effect.killed:
            self.crash(name)
        elif effect.stopped:
            self.stop(name)
        else:
            self.boot(name)

    def act(self, name: str, action: NodeAction) -> bool:
        """Do something to a machine once. Return False if its disk has too little data to damage."""
        if action.kill_sandboxer:
            self.crash(name, "sandboxer")
        if action.crash_point is not None:
            self.nodes[name].crash_sandboxer_at(CRASH_POINTS[action.crash_point])
        if action.cpu_millicores:
            node = self.nodes[name]
            node.settings = msgspec.structs.replace(node.settings, cpu_millicores=action.cpu_millicores)
        if action.wipe:
            self.wipe(name)
        disks, directory = self._host(name).disks, JOURNAL if name in self.nodes else DATA
        if directory not in disks.names():
            return not (action.fail_write or action.flip_bit)
        if action.fail_write:
            self._disk_failed.add(name)
            disks.handle(directory).fail("write" if self._rng.random() < 0.5 else "sync")
        return not action.flip_bit or corrupt_log(disks.handle(DATA), self._rng)

    def _host(self, name: str) -> SimHost:
        return self.world.hosts[name]


class RunningReplica:
    """A read-only view of one running replica, for the fuzzer's oracles."""

    def __init__(self, name: str, replica: Replica) -> None:
        self.incarnation = replica.context.tracer.incarnation
        self.name = name
        self.leader = replica.replication.driver.leader
        self.term = replica.replication.driver.core.term
        self.configuration = replica.replication.driver.core.configuration
        self.applied_index = replica.replication.driver.applied_index
        self.durable_index = replica.replication.driver.core.durable_index
        self.election_timeout_s = replica.replication.driver.core.timeout_ns / 1e9
        self.state = replica.state
        self.sessions = tuple(replica.sessions.regular.by_node())
        self.voters = replica.replication.driver.status().voters
        self.fork = replica.sessions.fork_service.fork.ledger if replica.sessions.fork_service.fork else None
        self.is_provisional = replica.sessions.fork_service.is_active
        self._replica = replica

    @property
    def undecided(self) -> list[tuple[str, str]]:
        """The (node, allocation) of each provisional attempt that a connected agent reports as undecided."""
        heartbeats = {
            node: session.last_heartbeat for node, session in self._replica.sessions.regular.by_node().items()
        }
        return [(node, attempt[0]) for node, last in heartbeats.items() if last for attempt in last.undecided]

    @property
    def digest(self) -> str:
        """The digest of the replica's current state."""
        return self.state.freeze().digest()


def corrupt_log(disk: FaultyDisk, rng: Random) -> bool:
    """Flip one synced bit in the first quarter of the oldest log segment.

    This avoids the last frame, because recovery treats a damaged last frame as a torn write.
    """
    for name in disk.stored():
        if not name.endswith(SEGMENT_SUFFIX):
            continue
        filled = len(disk.durable(name).rstrip(b"\0"))
        if filled >= ROT_BYTES_MIN:
            disk.rot(name, rng.randrange(filled // 4), 1 << rng.randrange(8))
            return True
    return False


def _is_disk_error(error: BaseException) -> bool:
    return all(isinstance(leaf, OSError | StoreError | DiskFull) for leaf in _leaves(error))


def describe_error(error: BaseException | None) -> str:
    """Describe an error and where it was raised. A group is described by its members: its own text names no cause."""
    return ", ".join(dict.fromkeys(map(_format_error, _leaves(error))))


def _format_error(error: BaseException) -> str:
    """Format an error with its three innermost stack frames."""
    calls = [f"{frame.f_code.co_qualname}:{line}" for frame, line in traceback.walk_tb(error.__traceback__)]
    return f"{type(error).__name__}: {error} (in {' > '.join(calls[-3:])})"


def _leaves(error: BaseException | None) -> list[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        return [leaf for inner in error.exceptions for leaf in _leaves(inner)]
    return [] if error is None else [error]


class SimApi:
    """HTTP client for the simulated replicas. Implements the scenario runner's `Api` protocol.

    Args:
        client: The calling process's network client.
        addresses: ``host:port`` by replica id.
        token: The API bearer token.
    """

    def __init__(self, client: Client, addresses: Mapping[str, str], token: str) -> None:
        self._client = client
        self._addresses = addresses
        self._headers = {"Authorization": f"Bearer {token}"}
        self._json_headers = {**self._headers, "Content-Type": "application/json"}
        self.replicas = tuple(sorted(addresses))
        self.on_response: list[Callable[[Any, int], None]] = []
        """Listeners, called with the body of a request and the status of its response."""

    async def request(
        self, replica: str, path: str, *, body: Any = None, timeout_s: float, method: str = ""
    ) -> ApiResponse:
        """Send a request. The default method is GET, or POST if there is a body."""
        method = method or ("GET" if body is None else "POST")
        data = None if body is None else msgspec.json.encode(body)
        headers = self._headers if data is None else self._json_headers
        try:
            async with asyncio.timeout(timeout_s):
                response = await self._client.call(self._addresses[replica], method, path, headers=headers, body=data)
            for listener in self.on_response:
                listener(body, response.status)
            return ApiResponse(response.status, msgspec.json.decode(response.body) if response.body else None)
        except DialFailed:
            raise NotSent("unreachable") from None
        except TimeoutError:
            raise NoResponse("timeout") from None
        except (ConnectionError, msgspec.DecodeError) as error:
            raise NoResponse(type(error).__name__) from None
