"""Control the processes of a live cluster through its supervisors.

`DevCluster` and `RemoteCluster` are the targets that chaos scenarios run against. A development cluster has one
supervisor, on a Unix socket. The Compose cluster has one in each container, on TCP.
"""

from __future__ import annotations

import abc
import asyncio
import functools
import hashlib
import os
from collections.abc import Awaitable, Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import msgspec

from chaos.backends.leases import Lease
from chaos.backends.protocols import AgentEndpoint, MachineFault, ProcessState
from chaos.errors import SupervisorUnreachable
from cluster.errors import OutcomeUnknown
from cluster.faults.effects import NodeEvidence
from cluster.net.tcp import join_address
from skerry.client.client import Client
from skerry.client.connection import CA_VARIABLE, Connection
from skerry.client.trace_fetch import fetch_trace
from skerry.dev.child_process import LINE_BYTES_MAX, RESTART_TIMEOUT_S, Handler, Reply, Request, serve_requests
from skerry.errors import DevError, NoProcessControl, Unreachable, UsageError
from skerry.tokens import agent_chaos_token, chaos_token, supervisor_token

SOCKET = "control.sock"
RESPONSE_TIMEOUT_S = RESTART_TIMEOUT_S + 5.0
QUERY_TIMEOUT_S = 4.0
"""For requests to all supervisors. It is well below a lease, so that a dead container cannot hold up renewals."""
SUPERVISORS_VARIABLE = "SKERRY_SUPERVISORS"
AGENTS_VARIABLE = "SKERRY_CHAOS_AGENTS"
GATEWAY_VARIABLE = "SKERRY_GATEWAY_URL"

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


def chaos_token_for(chaos_api: str, api_token: str) -> str:
    """Return TOXIPROXY_AUTH_TOKEN, or else the derived token. Raises ClearText if it may not be sent to `chaos_api`."""
    Connection().url(chaos_api)
    return os.environ.get("TOXIPROXY_AUTH_TOKEN") or chaos_token(api_token)


def short_path(directory: Path, descriptor: int) -> str:
    """Return a path to the socket that fits the kernel's 108-byte limit, however long `directory` is."""
    long = str((directory / SOCKET).absolute())
    return long if len(long.encode()) < 100 else f"/proc/self/fd/{descriptor}/{SOCKET}"


class ControlServer:
    """Serves the control socket, passing each request to `handler`."""

    def __init__(self, directory: Path, handler: Handler) -> None:
        self._directory = directory
        self._handler = handler
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        """Listen on a socket that only its owner can use."""
        (self._directory / SOCKET).unlink(missing_ok=True)
        descriptor = os.open(self._directory, os.O_PATH | os.O_DIRECTORY)
        before = os.umask(0o177)
        try:
            path = short_path(self._directory, descriptor)
            serve = functools.partial(serve_requests, self._handler, None)
            self._server = await asyncio.start_unix_server(serve, path, limit=LINE_BYTES_MAX)
        finally:
            os.umask(before)
            os.close(descriptor)

    async def close(self) -> None:
        """Stop listening and remove the socket, if this server created it."""
        if self._server is not None:
            self._server.close()
            (self._directory / SOCKET).unlink(missing_ok=True)


class ProcessControl(abc.ABC):
    """A client of one or more supervisors. A kill or pause without a lease lasts until it is undone."""

    @abc.abstractmethod
    async def request(
        self, op: str, name: str = "", lease: Lease | None = None, fault: MachineFault | None = None
    ) -> Reply:
        """Send one request and return the response.

        Raises:
            DevError: The supervisor is unreachable or rejected the request.
        """

    async def kill(self, name: str) -> None:
        """Send SIGKILL to a process and wait for it to exit."""
        await self.request("kill", name)

    async def start(self, name: str) -> None:
        """End all faults on a process, and wait until it is ready."""
        await self.request("start", name)

    async def pause(self, name: str) -> None:
        """Send SIGSTOP to a process."""
        await self.request("pause", name)

    async def resume(self, name: str) -> None:
        """Send SIGCONT to a process."""
        await self.request("resume", name)

    async def pids(self) -> dict[str, int]:
        """Return the PIDs of the running processes, by name."""
        return (await self.request("pids")).pids

    async def states(self) -> dict[str, ProcessState]:
        """Return the state of each replica and agent that can be controlled, by name."""
        return (await self.request("states")).states

    async def faults(self) -> list[str]:
        """Describe the active faults on processes, from any injector."""
        return (await self.request("states")).faults

    async def impair(self, name: str, fault: MachineFault, lease: Lease) -> None:
        """Apply a fault to a process's clock or disk."""
        await self.request("impair", name, lease, fault)

    async def end_impair(self, name: str, fault: str, lease: Lease) -> NodeEvidence:
        """Undo the fault with this ID, and return what the process has met of it."""
        return (await self.request("end-impair", name, lease, MachineFault(fault))).evidence

    async def impaired(self) -> dict[str, list[MachineFault]]:
        """Return the faults on the clock or disk of each replica and agent that has any, from any injector."""
        return (await self.request("states")).impaired

    async def refusals(self) -> dict[str, dict[str, str]]:
        """Return, for each process, the reason for each effect that it cannot take."""
        return (await self.request("refusals")).refusals


async def _exchange(connecting: Awaitable[Streams], request: Request, timeout_s: float) -> Reply:
    """Send one request. Raises DevError if it is rejected, and OSError or ValueError if there is no valid response."""
    async with asyncio.timeout(timeout_s):
        reader, writer = await connecting
        try:
            writer.write(msgspec.json.encode(request) + b"\n")
            response = msgspec.json.decode(await reader.readline(), type=Reply)
        except msgspec.DecodeError:
            raise ValueError("no valid response") from None
        finally:
            writer.close()
    if not response.ok:
        raise DevError(response.error or "refused", hint=response.hint)
    return response


class DevControl(ProcessControl):
    """The client of a development cluster's control socket."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    async def stop(self) -> list[str]:
        """Start shutting the cluster down, and return the manually started processes, which keep running."""
        return (await self.request("stop")).others

    async def request(
        self, op: str, name: str = "", lease: Lease | None = None, fault: MachineFault | None = None
    ) -> Reply:
        """Send one request and return the response. Raises DevError."""
        try:
            return await _exchange(self._connect(), Request(op, name, lease, fault=fault), RESPONSE_TIMEOUT_S)
        except (OSError, ValueError) as error:
            raise DevError(
                f"the cluster of {self._directory} does not respond: {str(error) or 'timed out'}",
                hint="is `skerry dev` running there?",
            ) from None

    async def _connect(self) -> Streams:
        descriptor = os.open(self._directory, os.O_PATH | os.O_DIRECTORY)
        try:
            return await asyncio.open_unix_connection(short_path(self._directory, descriptor), limit=LINE_BYTES_MAX)
        finally:
            os.close(descriptor)


class DevCluster(DevControl):
    """A `skerry dev` cluster as a scenario target: its addresses, credentials and process control.

    Args:
        info: The content of its ``dev.json``.
    """

    def __init__(self, info: dict[str, Any]) -> None:
        super().__init__(Path(info["dir"]))
        self.apis: dict[str, str] = info["apis"]
        self.chaos_api: str = info["chaos_api"]
        self.trace = Path(info["trace"])
        self.live_trace: Path | None = self.trace
        self.checkpoint = Path(info["dir"], "trace-checkpoint")
        self.token = Path(info["token_file"]).read_text(encoding="utf-8").strip()
        self.ca_file: str | None = info.get("ca_file")
        self.chaos_token: str | None = chaos_token(self.token)
        self.netns: dict[str, Any] | None = info.get("netns")
        self.gateway_url: str | None = info.get("gateway_url")
        self.agents = _agent_endpoints(info.get("chaos_endpoints", {}), chaos_token(self.token))
        self.workloads_unavailable = "no agent has a chaos endpoint, which `skerry dev` enables only as root"

    def skip_trace(self, offsets: Mapping[str, int]) -> Mapping[str, int]:
        """Skip nothing: `trace` has the original files."""
        return {}

    async def collect_trace(self) -> None:
        """Do nothing: the processes write directly into `trace`."""


def _checkpoint_file(apis: Mapping[str, str]) -> Path:
    """Return where this user keeps the trace checkpoint of a remote cluster."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), "skerry")
    # Under Compose, only the volume of the runs outlives a command.
    directory = os.environ.get("SKERRY_DASHBOARD_RUNS") or cache
    cluster = hashlib.sha256(" ".join(sorted(apis.values())).encode()).hexdigest()[:16]
    return Path(directory, f".trace-checkpoint-{os.getuid()}-{cluster}")


def _agent_endpoints(addresses: dict[str, str], token: str) -> dict[str, AgentEndpoint]:
    return {node: AgentEndpoint(address, agent_chaos_token(token, node)) for node, address in addresses.items()}


def named_addresses(variable: str) -> dict[str, tuple[str, int]]:
    """Parse an environment variable such as ``n1=n1:7300,a1=a1:7300``. Raises UsageError."""
    found = {}
    for entry in filter(None, (part.strip() for part in os.environ.get(variable, "").split(","))):
        name, _, address = entry.partition("=")
        host, _, port = address.rpartition(":")
        if not (name and host and port.isdecimal() and int(port) <= 65535):
            raise UsageError(f"{variable} has a bad entry: {entry!r}", hint="write NAME=HOST:PORT,…")
        found[name] = host.strip("[]"), int(port)
    return found


class RemoteCluster(ProcessControl):
    """A remote cluster as a scenario target. Only the processes listed in SKERRY_SUPERVISORS can be controlled.

    Likewise, SKERRY_CHAOS_AGENTS lists the chaos endpoints of the agents.

    Args:
        apis: Base URLs by replica ID; see `find_apis`.
        token: The API token, from which the supervisors' tokens are derived.
        chaos_api: The base URL of the chaos proxy.
        chaos_token: The chaos proxy's token, or None.
        trace: The local directory to download the trace into.
    """

    def __init__(
        self, apis: dict[str, str], *, token: str, chaos_api: str, chaos_token: str | None, trace: Path
    ) -> None:
        self.apis = apis
        self.token = token
        self.ca_file = os.environ.get(CA_VARIABLE)
        self.chaos_api = chaos_api
        self.chaos_token = chaos_token
        self.trace = trace
        self.live_trace = Path(directory) if (directory := os.environ.get("SKERRY_DASHBOARD_TRACE")) else None
        self.checkpoint = _checkpoint_file(apis)
        self._skipped: Mapping[str, int] = {}
        self.netns: dict[str, Any] | None = None
        self.gateway_url = os.environ.get(GATEWAY_VARIABLE) or None
        self._supervisors = named_addresses(SUPERVISORS_VARIABLE)
        addresses = {node: join_address(*address) for node, address in named_addresses(AGENTS_VARIABLE).items()}
        for address in addresses.values():
            Connection().url(f"http://{address}")  # the endpoint has no TLS, so this may raise ClearText
        self.agents = _agent_endpoints(addresses, chaos_token or "")
        self.workloads_unavailable = f"{AGENTS_VARIABLE} does not list the agents' chaos endpoints"

    def skip_trace(self, offsets: Mapping[str, int]) -> Mapping[str, int]:
        """Download each file from its offset. Call it before the first `collect_trace`."""
        self._skipped = offsets
        return offsets

    async def collect_trace(self) -> None:
        """Download the trace through the API."""
        await fetch_trace(
            list(self.apis.values()),
            token=self.token,
            out=self.trace,
            connection=Connection(self.ca_file),
            skip=self._skipped,
        )

    async def request(
        self, op: str, name: str = "", lease: Lease | None = None, fault: MachineFault | None = None
    ) -> Reply:
        """Send a request to the supervisor of `name`, or to all supervisors if there is no name.

        Raises:
            NoProcessControl: The process has no supervisor.
            SupervisorUnreachable: The supervisor of `name` does not respond.
            OutcomeUnknown: It stopped responding after the request was sent.
            DevError: The supervisor rejected the request.
        """
        request = Request(op, name, lease, fault=fault)
        if not name:
            responses = await asyncio.gather(*(self._query(supervisor, request) for supervisor in self._supervisors))
            pids = {process: pid for response in responses for process, pid in response.pids.items()}
            states = {process: state for response in responses for process, state in response.states.items()}
            faults = [fault for response in responses for fault in response.faults]
            impaired = {process: active for response in responses for process, active in response.impaired.items()}
            refusals = {process: why for response in responses for process, why in response.refusals.items()}
            return Reply(ok=True, pids=pids, states=states, faults=faults, impaired=impaired, refusals=refusals)
        if name not in self._supervisors:
            raise NoProcessControl(
                f"cannot {op} {name}: it has no supervisor",
                hint=f"list its supervisor in {SUPERVISORS_VARIABLE}, or use a `skerry dev` cluster",
            )
        unreachable = SupervisorUnreachable([name])
        # A paused container accepts connections, and would carry the request out whenever it is unpaused.
        if (await self._query(name, Request("states"))).states.get(name) == "unresponsive":
            raise unreachable
        try:
            return await self._send(name, request, RESPONSE_TIMEOUT_S)
        except (OSError, ValueError):
            raise OutcomeUnknown(unreachable.message, hint=unreachable.hint) from None

    async def _query(self, name: str, request: Request) -> Reply:
        try:
            return await self._send(name, request, QUERY_TIMEOUT_S)
        except (OSError, ValueError):
            return Reply(ok=True, states={name: "unresponsive"})

    async def _send(self, name: str, request: Request, timeout_s: float) -> Reply:
        request = msgspec.structs.replace(request, token=supervisor_token(self.token, name))
        connecting = asyncio.open_connection(*self._supervisors[name], limit=LINE_BYTES_MAX)
        return await _exchange(connecting, request, timeout_s)


async def connect_remote(
    addresses: Sequence[str], *, token: str, chaos_api: str, trace: Path, degraded: bool = False
) -> RemoteCluster:
    """Find the replicas of a remote cluster, such as the Compose cluster. See `find_apis` for `degraded` and errors."""
    apis = await find_apis(addresses, token, degraded=degraded)
    return RemoteCluster(
        apis, token=token, chaos_api=chaos_api, chaos_token=chaos_token_for(chaos_api, token), trace=trace
    )


async def find_apis(addresses: Sequence[str], token: str, *, degraded: bool = False) -> dict[str, str]:
    """Query each address for its replica ID, and return the base URLs by ID.

    Args:
        addresses: The API address of every replica.
        token: The API token.
        degraded: Accept an address that does not respond if its replica can be inferred: the host has the replica's
            name, or only one address and one replica are left.

    Raises:
        Unreachable: An address does not respond, and is not accepted.
        UsageError: A replica's address is missing from `addresses`.
    """

    base_url = Connection().url

    async def identify(address: str) -> tuple[str, str, list[str]]:
        url = base_url(address)
        async with Client([url], token=token, timeout_s=QUERY_TIMEOUT_S if degraded else 10.0) as client:
            status = await client.cluster.status()
        return status.answered_by, url, [row.id for row in status.replicas]

    results = await asyncio.gather(*(identify(address) for address in addresses), return_exceptions=True)
    found: dict[str, str] = {}
    members: set[str] = set()
    silent: list[str] = []
    for address, result in zip(addresses, results, strict=True):
        if isinstance(result, Unreachable):
            silent.append(address)
        elif isinstance(result, BaseException):
            raise result
        else:
            id, url, rows = result
            found[id] = url
            members.update(rows)
    if degraded:
        for address in list(silent):
            if (host := urlsplit(base_url(address)).hostname or "") in members - found.keys():
                found[host] = base_url(address)
                silent.remove(address)
        if len(silent) == len(left := members - found.keys()) == 1:
            found[left.pop()] = base_url(silent.pop())
    if silent:
        message = f"{silent[0]} does not respond" if found else f"no replica responds at {', '.join(silent)}"
        raise Unreachable(message, hint="check the address; `skerry chaos heal` ends all faults, or says what is down")
    if missing := sorted(members - set(found)):
        raise UsageError(
            f"no API address is given for {', '.join(missing)}",
            hint="pass the addresses of all replicas, comma-separated: --address or SKERRY_ADDRESS",
        )
    return dict(sorted(found.items()))
