"""The supervisor of a development cluster: starts its processes, serves the control socket and cleans up."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import os
import re
import signal
import socket
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

from msgspec.structs import asdict, replace

from agents.cleanup import stop_sandboxer
from chaos.backends.netns.namespaces import PrivateNetwork
from chaos.trace.sentence import pluralise
from cluster.config.loader import load
from cluster.faults.fault_file import path_beside
from cluster.runtime.files import rotate_log, write_private
from raft.errors import Removed
from scheduler.model.responses.nodes import NodeSummary
from scheduler.model.responses.status import StatusResponse
from scheduler.replication.health import UNREACHABLE
from skerry.client.client import Client
from skerry.client.connection import CA_VARIABLE
from skerry.client.discovery import DEV_LOCK
from skerry.dev.child_process import Child, ProcessTable, Reply, Request
from skerry.dev.control import SOCKET, ControlServer
from skerry.dev.detached import remove_networks, supervisor_log
from skerry.dev.layout import HOST, ClusterLayout, chaos_endpoints, taken_ports, write_files, write_prometheus_config
from skerry.dev.machine import Machine
from skerry.dev.network import NodeNamespaces, reserve_range
from skerry.dev.registry import DevRegistry, shared_image_cache
from skerry.dev.replica_disk import ReplicaDisk
from skerry.errors import ApiError, DevError, Unreachable
from skerry.tokens import login_url

T = TypeVar("T")

READY_S = 60.0
POLL_S = 0.1
AGENT_GRACE_S = 15.0
GRACE_S = 5.0
SERVER_GRACE_S = 15.0
SERVER_RESTART_S = 1.0
OWN_SETTINGS = (
    "log.rotate_bytes",
    "trace.roll_bytes",
    "agent.open_firewall",
    "images.shared_dir",
    "images.cache_bytes",
)
"""The settings that also apply to the supervisor or the chaos proxy, which have no configuration file."""
ROTATE_INTERVAL_S = 1.0
GATEWAY_CREDENTIAL = "gateway-token"


class OnDemandServer:
    """Listen on loopback, and start `skerry COMMAND` on that socket at the first connection, as systemd does.

    The URL works at once, and an unused server costs nothing. One that exits is started again in the same way.

    Args:
        directory: The cluster's directory.
        port: The port, or 0 for any free one.
        arguments: The command and its options.
        environment: Its ``SKERRY_*`` variables.
        prepare: Called before each start, and repeated until it returns True.
        has_metrics: Also listen on `metrics_address`, for the command's ``--listen-admin``. A scrape starts it too.

    Raises:
        DevError: The port is in use.
    """

    def __init__(
        self,
        directory: Path,
        port: int,
        arguments: Sequence[str],
        environment: Mapping[str, str] = {},
        prepare: Callable[[], Awaitable[bool]] | None = None,
        *,
        has_metrics: bool = False,
    ) -> None:
        name = arguments[0]
        try:
            public = socket.create_server((HOST, port), backlog=socket.SOMAXCONN)
        except OSError as error:
            hint = f"pass another --{name}-port"
            raise DevError(f"cannot listen on port {port}: {error.strerror}", hint=hint) from None
        self.url = f"http://{HOST}:{public.getsockname()[1]}"
        self.metrics_address: str | None = None
        self._sockets = [public]
        arguments = [*arguments, f"--listen-fd={public.fileno()}", f"--die-with={os.getpid()}"]
        if has_metrics:
            admin = socket.create_server((HOST, 0))
            self.metrics_address = f"{HOST}:{admin.getsockname()[1]}"
            self._sockets.append(admin)
            arguments = [*arguments, f"--listen-admin-fd={admin.fileno()}"]
        inherited = {k: v for k, v in os.environ.items() if not k.startswith("SKERRY_")}
        self._child = Child(name, arguments, directory / "logs" / f"{name}.log", {**inherited, **environment})
        self._prepare = prepare
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start waiting for connections."""
        self._task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        loop, connected = asyncio.get_running_loop(), asyncio.Event()
        descriptors = [listener.fileno() for listener in self._sockets]
        while True:
            connected.clear()
            for descriptor in descriptors:
                loop.add_reader(descriptor, connected.set)
            try:
                await connected.wait()
            finally:
                for descriptor in descriptors:
                    loop.remove_reader(descriptor)
            if self._prepare is None or await self._prepare():
                await self._child.start(pass_fds=descriptors)
                await self._child.wait()
            await asyncio.sleep(SERVER_RESTART_S)

    async def close(self) -> None:
        """Stop the server. The dashboard heals its faults first, and the gateway finishes its requests."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        await self._child.terminate(SERVER_GRACE_S)
        self._child.close()
        for listener in self._sockets:
            listener.close()


OnProgress = Callable[[str], None]


class Supervisor:
    """Runs one development cluster.

    Args:
        directory: The absolute path of the cluster's directory.
        layout: Names and ports.
        settings: Extra settings; see `write_files`.
        on_progress: Prints a progress message.
        breaks: Mutations to enable, by process role.
        ui_port: The dashboard's port: 0 for any free port, or None for no dashboard.
        gateway_port: The gateway's port, likewise.
        disposable: Lets faults destroy the data of a new cluster's replicas. It is on a "plain" or a "loop" disk.
    """

    def __init__(
        self,
        directory: Path,
        layout: ClusterLayout,
        settings: dict[str, str],
        on_progress: OnProgress,
        breaks: dict[str, list[str]] | None = None,
        ui_port: int | None = None,
        gateway_port: int | None = None,
        disposable: str | None = None,
    ) -> None:
        on_disks = layout.apis() if disposable else ()
        self._disks = {name: ReplicaDisk(directory / name, is_loop=disposable == "loop") for name in on_disks}
        self._ui_port = ui_port
        self._ui: OnDemandServer | None = None
        self._gateway_port = gateway_port
        self._gateway: OnDemandServer | None = None
        self._registry: DevRegistry | None = None
        self._directory = directory
        self._layout = layout
        self._settings = {"images.shared_dir": shared_image_cache()} | settings
        self._config = load(None, {}, {key: self._settings.get(key) for key in OWN_SETTINGS}).config
        self._on_progress = on_progress
        self._breaks = breaks or {}
        self._network = PrivateNetwork(layout.addresses) if layout.addresses else None
        self._nodes = NodeNamespaces(layout) if layout.agent_subnet else None
        self._warnings: list[str] = []
        self._children = {name: self._child(name) for name in layout.process_names()}
        self._processes = ProcessTable(self._children, directory / "trace", self._on_change)
        self._control = ControlServer(directory, self._handle)
        self._stopping = asyncio.Event()

    def _child(self, name: str) -> Child:
        common = ["--die-with", str(os.getpid())]
        disk = self._disks.get(name)
        if disk is not None and disk.is_loop:
            common = []  # the disk's launcher arranges for SIGKILL instead
        if name == "proxy":
            arguments = [
                "chaos",
                "proxy",
                "--listen",
                f"{HOST}:{self._layout.chaos_port}",
                "--proxies",
                str(self._directory / "proxy.json"),
                "--token-file",
                str(self._directory / "chaos-token"),
                "--trace",
                str(self._directory / "trace"),
                "--trace-roll-bytes",
                str(self._config.trace.roll_bytes),
                *common,
            ]
        else:
            role = "agent" if name in self._layout.agents else "replica"
            arguments = [role, "--config", str(self._directory / f"{name}.toml"), *common]
            arguments += [word for mutation in self._breaks.get(role, ()) for word in ("--break", mutation)]
        environment = {k: v for k, v in os.environ.items() if not k.startswith("SKERRY_")}
        network = self._network or self._nodes
        launcher = network.nodes[name].launcher if network and name in network.nodes else ()
        log = self._directory / "logs" / f"{name}.log"
        machine = None if name == "proxy" else Machine(path_beside(self._directory / name), disk)
        return Child(name, arguments, log, environment, launcher, reports_ready=name != "proxy", machine=machine)

    async def run(self, ready: Callable[[dict[str, Any]], None]) -> None:
        """Start the cluster, call `ready`, and run until told to stop. Always cleans up.

        Raises:
            DevError: The cluster did not become ready. The message includes the log of a process that exited.
        """
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, self._stopping.set)
        lock, reservation = self._take_lock(), None
        try:
            (self._directory / "dev.json").unlink(missing_ok=True)
            # Before this thread leaves the user's network namespace.
            self._registry = DevRegistry(self._directory, self._config.images)
            if self._network:
                await self._network.connect()
                await self._network.route_through_hub()
                self._network.hub.enter()
            if self._nodes:
                await self._remove_nodes()  # a killed cluster's nodes are in unreachable namespaces
                await self._nodes.connect()
            if taken := taken_ports(self._layout):
                raise DevError(
                    f"port {taken[0]} of this cluster is in use by another program",
                    hint=f"stop that program, or use another --dir (ports are kept in {self._directory})",
                )
            if os.geteuid() == 0 and "network.range" not in self._settings:
                network_range, reservation = reserve_range(self._layout.cluster, self._layout.network_range)
                self._layout = replace(self._layout, network_range=network_range)
            registry_settings = await self._start_registry(self._registry)
            write_files(self._directory, self._layout, registry_settings | self._settings)
            if self._ui_port is not None and self._network is None:
                self._ui = OnDemandServer(self._directory, self._ui_port, ["ui", f"--dir={self._directory}"])
            if self._gateway_port is not None:
                self._gateway = self._gateway_server(self._gateway_port)
            write_prometheus_config(
                self._directory, self._layout, self._gateway.metrics_address if self._gateway else None
            )
            await self._start_all()
            if self._stopping.is_set():
                return
            info = self._cluster_info()
            write_private(self._directory / "dev.json", json.dumps(info, indent=1))
            for server in filter(None, (self._ui, self._gateway)):
                server.start()
            ready(info)
            await self._rotate_logs_until_stopped()
        finally:
            await self._stop_all()
            if reservation is not None:
                reservation.close()
            os.close(lock)

    async def _rotate_logs_until_stopped(self) -> None:
        while not self._stopping.is_set():
            for file in (*self._directory.glob("logs/*.log"), supervisor_log(self._directory)):
                rotate_log(file, self._config.log.rotate_bytes)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stopping.wait(), ROTATE_INTERVAL_S)

    async def _start_registry(self, registry: DevRegistry) -> dict[str, str]:
        """Make the registry reachable from every agent, and return the settings for images."""
        if network := self._network or self._nodes:
            for agent in self._layout.agents:
                with network.nodes[agent].entered():
                    registry.listen_here()
        await registry.start()
        return {
            "images.local_registry": registry.access.address,
            "images.local_registry_password_file": registry.access.password_file,
        }

    def _gateway_server(self, port: int) -> OnDemandServer:
        environment = {
            "SKERRY_ADDRESS": ",".join(self._layout.apis().values()),
            "SKERRY_TOKEN_FILE": str(self._directory / GATEWAY_CREDENTIAL),
        }
        ca_file = self._ca_file()
        environment |= {CA_VARIABLE: ca_file} if ca_file else {"SKERRY_ALLOW_CLEAR_TEXT": "true"}
        catalog_file = self._directory / "gateway-catalog.json"
        arguments = ["gateway", "--id=dev", "--drain-timeout=2", f"--catalog-file={catalog_file}"]
        return OnDemandServer(
            self._directory, port, arguments, environment, self._ensure_gateway_token, has_metrics=True
        )

    async def _ensure_gateway_token(self) -> bool:
        """Create a token that can only read and report traffic, unless the last one is valid. Needs a quorum."""
        file = self._directory / GATEWAY_CREDENTIAL
        if file.exists():
            holder = await self._query(lambda client: client.tokens.whoami(), GATEWAY_CREDENTIAL)
            if holder is not None:
                return True
            if await self._query(lambda client: client.tokens.whoami()) is None:
                return True  # no replica can check it, and the gateway has a saved catalog to serve
        created = await self._query(lambda client: client.tokens.create("gateway", permissions=["traffic"], ttl_s=None))
        if created:
            write_private(file, created.token + "\n")
        return bool(created)

    def _take_lock(self) -> int:
        lock = os.open(self._directory / DEV_LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(lock)
            raise DevError(
                f"a cluster is already running in {self._directory}",
                hint=f"use it, or stop it with `skerry dev stop --dir {self._directory}`",
            ) from None
        return lock

    # --- starting ---------------------------------------------------------------------------

    async def _start_all(self) -> None:
        for role, names in self._breaks.items():
            self._on_progress(f"WARNING: every {role} is DELIBERATELY BROKEN: {', '.join(names)}")
        for disk in self._disks.values():
            await disk.create()
        await self._control.start()
        if "proxy" in self._children:
            await self._children["proxy"].start()
            await self._wait_for_chaos_api()
        for replica in self._layout.replicas:
            await self._children[replica.id].start()
        self._on_progress(f"{pluralise(len(self._layout.replicas), 'replica')} started; waiting for a leader")
        leader = await self._wait_for(self._leader, "no leader was elected")
        if self._stopping.is_set():
            return
        self._on_progress(f"{leader} is the leader")
        for agent in self._layout.agents:
            await self._children[agent].start()
        if self._layout.agents:
            self._on_progress(f"{pluralise(len(self._layout.agents), 'agent')} started; waiting for registration")
            await self._wait_for(self._nodes_ready, "not all nodes registered")
        await self._report_non_members()
        await self._find_network_problems()

    async def _find_network_problems(self) -> None:
        nodes = await self._registered_nodes()
        reasons = (reason for node in nodes for reason in re.split(r"; (?![^()]*\))", node.isolation.why))
        self._warnings = list(
            dict.fromkeys(reason for reason in reasons if re.search("bridge|forward|firewall|workload network", reason))
        )
        if self._nodes:
            open_it = self._config.agent.open_firewall
            self._warnings += filter(None, [await self._nodes.check_firewall(open_it=open_it)])

    async def _wait_for_chaos_api(self) -> None:
        async def listens() -> bool:
            try:
                _, writer = await asyncio.open_connection(HOST, self._layout.chaos_port)
            except OSError:
                return False
            writer.close()
            return True

        await self._wait_for(listens, "the chaos proxy did not start")

    async def _wait_for(self, probe: Callable[[], Any], failure: str) -> Any:
        """Poll `probe` until it returns a true value. Raises DevError if a child exits or the timeout expires."""
        try:
            async with asyncio.timeout(READY_S):
                while not self._stopping.is_set():
                    if result := await probe():
                        return result
                    self._check_children(failure)
                    await asyncio.sleep(POLL_S)
        except TimeoutError:
            raise DevError(
                f"{failure} within {READY_S:g} s", hint=f"see the logs in {self._directory / 'logs'}"
            ) from None
        return None

    def _check_children(self, failure: str) -> None:
        for child in self._children.values():
            if child.returncode is not None and f"code={Removed.code}" not in child.log_tail():
                raise DevError(
                    f"{failure}: {child.name} exited with code {child.returncode}:\n{child.log_tail()}",
                    hint=f"its log is {self._directory / 'logs' / (child.name + '.log')}",
                )

    async def _leader(self) -> str | None:
        status = await self._status()
        return status.leader if status and status.available else None

    async def _nodes_ready(self) -> bool:
        nodes = await self._registered_nodes()
        # drained nodes count too
        registered = [node.id for node in nodes if node.state != "lost" and node.session]
        return all(agent in registered for agent in self._layout.agents)

    async def _registered_nodes(self) -> list[NodeSummary]:
        status = await self._status()
        return status.nodes if status else []

    async def _status(self) -> StatusResponse | None:
        """Return the cluster's status with all its nodes, or None if no replica responds."""
        status = await self._query(lambda client: client.cluster.status())
        if status is None or not status.next_token:
            return status
        listed = await self._query(lambda client: client.nodes.list())
        return replace(status, nodes=listed.nodes) if listed else status

    async def _query(self, method: Callable[[Client], Awaitable[T]], file: str = "token") -> T | None:
        """Call the API, returning None on failure."""
        token = (self._directory / file).read_text(encoding="utf-8").strip()
        try:
            apis, ca_file = list(self._layout.apis().values()), self._ca_file()
            async with Client(apis, token=token, ca_file=ca_file, allow_clear_text=True, timeout_s=2.0) as client:
                return await method(client)
        except (ApiError, Unreachable):
            return None

    def _ca_file(self) -> str | None:
        return str(self._directory / "ca.pem") if self._layout.tls else None

    async def _report_non_members(self) -> None:
        """Report replicas that are not members, because they were removed or the cluster was restored without them."""
        listed = await self._query(lambda client: client.members.list())
        members = listed.members if listed else ()
        apis = {name: api.partition("://")[2] for name, api in self._layout.apis().items()}
        member_ids = [member.id for member in members if member.id in apis]
        for name in [name for name in apis if member_ids and name not in member_ids]:
            self._on_progress(
                f"{name} is not a member of the cluster; to rejoin, remove {self._directory / name} and start with "
                f"--set {name}:replica.join={apis[member_ids[0]]} (its links then bypass the chaos proxy)"
            )

    def _cluster_info(self) -> dict[str, Any]:
        token = (self._directory / "token").read_text(encoding="utf-8").strip()
        return {
            "v": 1,
            "ready": True,
            "dir": str(self._directory),
            "cluster": self._layout.cluster,
            "apis": self._layout.apis(),
            "chaos_api": f"http://{HOST}:{self._layout.chaos_port}",
            "ui_url": login_url(self._ui.url, token) if self._ui else None,
            "gateway_url": self._gateway.url if self._gateway else None,
            "registry": asdict(self._registry.access) if self._registry else None,
            "token_file": str(self._directory / "token"),
            "chaos_token_file": str(self._directory / "chaos-token"),
            "chaos_endpoints": chaos_endpoints(self._directory, self._layout, self._settings),
            "ca_file": self._ca_file(),
            "trace": str(self._directory / "trace"),
            "control": str(self._directory / SOCKET),
            "pids": self._processes.pids(),
            "supervisor": os.getpid(),
            "nodes": self._layout.agent_addresses(),
            "gateway": self._layout.gateway,
            "warnings": self._warnings,
        } | self._topology()

    def _topology(self) -> dict[str, Any]:
        if self._network is None:
            return {}
        ports = {replica.id: replica.links_port for replica in self._layout.replicas}
        return {"netns": {"hub": self._network.hub.path, "addresses": self._layout.addresses, "link_ports": ports}}

    # --- control ------------------------------------------------------------------------------

    async def _handle(self, request: Request) -> Reply:
        if request.op == "states":
            members = (*self._layout.apis(), *self._layout.agents)
            states = {name: self._children[name].state for name in members}
            return replace(await self._processes.handle(request), states=states)
        if request.op == "stop":
            others = await self._unsupervised()
            self._stopping.set()
            return Reply(ok=True, others=others)
        return await self._processes.handle(request)

    async def _unsupervised(self) -> list[str]:
        """Return the replicas and agents that were started manually."""
        status = await self._status()
        return [name for name in running_ids(status) if name not in self._processes.pids()] if status else []

    def _on_change(self, description: str) -> None:
        self._on_progress(description)
        if (self._directory / "dev.json").exists():
            write_private(self._directory / "dev.json", json.dumps(self._cluster_info(), indent=1))

    # --- stopping -----------------------------------------------------------------------------

    async def _remove_nodes(self) -> None:
        await asyncio.gather(*(stop_sandboxer(self._directory / name) for name in self._layout.agents))
        remove_networks(self._directory)

    async def _stop_all(self) -> None:
        """Stop the agents first, so that they can still report their stopped workloads, then everything else."""
        self._on_progress("stopping: workloads and agents, then replicas")
        await asyncio.gather(*(server.close() for server in (self._ui, self._gateway, self._registry) if server))
        await self._processes.close()
        children = self._children
        if self._network:
            await self._network.remove_faults()
        await asyncio.gather(*(children[name].terminate(AGENT_GRACE_S) for name in self._layout.agents))
        if self._nodes:
            await self._nodes.disconnect()
        try:
            await self._remove_nodes()
        except DevError as error:
            self._on_progress(error.message)
        await asyncio.gather(*(children[replica.id].terminate(GRACE_S) for replica in self._layout.replicas))
        if "proxy" in children:
            await children["proxy"].terminate(GRACE_S)
        for child in children.values():
            child.close()
        for disk in self._disks.values():
            try:
                await disk.close()
            except DevError as error:
                self._on_progress(error.message)
        await self._control.close()
        (self._directory / "dev.json").unlink(missing_ok=True)
        self._on_progress("stopped")


def running_ids(status: StatusResponse) -> list[str]:
    """Return the IDs of the running replicas and agents in a status response."""
    replicas = [row.id for row in status.replicas if row.role != UNREACHABLE and row.state in ("ok", "lagging")]
    return replicas + [row.id for row in status.nodes if row.session]
