"""Control a development cluster through its supervisor's Unix socket.

`DevCluster` and `RemoteCluster` are the targets that chaos scenarios run against.

The protocol is one JSON object per line in each direction. The operations are kill, start, pause, resume, pids and
stop.
"""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from skerry.client.client import Client, base_url
from skerry.errors import DevError, NoProcessControl, Unreachable, UsageError

if TYPE_CHECKING:
    from chaos.backends.protocols import ProcessState

SOCKET = "control.sock"
LINE_BYTES_MAX = 64 << 10
RESPONSE_TIMEOUT_S = 30.0

Handler = Callable[[str, str], Awaitable[dict[str, Any]]]


def short_path(directory: Path, descriptor: int) -> str:
    """Return a path to the socket that fits the kernel's 108-byte limit, however long `directory` is."""
    long = str((directory / SOCKET).absolute())
    return long if len(long.encode()) < 100 else f"/proc/self/fd/{descriptor}/{SOCKET}"


class ControlServer:
    """Serves the control socket, passing each request to ``handler(op, name)``."""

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
            self._server = await asyncio.start_unix_server(self._serve, path, limit=LINE_BYTES_MAX)
        finally:
            os.umask(before)
            os.close(descriptor)

    async def close(self) -> None:
        """Stop listening and remove the socket, if this server created it."""
        if self._server is not None:
            self._server.close()
            (self._directory / SOCKET).unlink(missing_ok=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while line := await reader.readline():
                writer.write(json.dumps(await self._respond(line)).encode() + b"\n")
                await writer.drain()
        except (ConnectionError, ValueError):
            pass  # the client disconnected, or sent an oversized line
        finally:
            writer.close()

    async def _respond(self, line: bytes) -> dict[str, Any]:
        try:
            request = json.loads(line)
            op, name = str(request["op"]), str(request.get("name", ""))
        except (ValueError, KeyError, TypeError, AttributeError):
            return {"ok": False, "error": 'send one JSON object a line: {"op": "kill", "name": "n1"}'}
        try:
            return {"ok": True, **await self._handler(op, name)}
        except DevError as error:
            return {"ok": False, "error": error.message, "hint": error.hint}


class DevControl:
    """The client of the control socket, used by scenarios and `skerry dev stop`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    async def kill(self, name: str) -> None:
        """Send SIGKILL to a process and wait for it to exit."""
        await self.request("kill", name)

    async def start(self, name: str) -> None:
        """Start a process that is not running."""
        await self.request("start", name)

    async def pause(self, name: str) -> None:
        """Send SIGSTOP to a process."""
        await self.request("pause", name)

    async def resume(self, name: str) -> bool:
        """Send SIGCONT to a process, and return whether it was paused."""
        return bool((await self.request("resume", name)).get("was_paused"))

    async def pids(self) -> dict[str, int]:
        """Return the PIDs of the running processes, by name."""
        found: dict[str, int] = (await self.request("pids"))["pids"]
        return found

    async def states(self) -> dict[str, ProcessState]:
        """Return the state of each replica and agent, by name."""
        found: dict[str, ProcessState] = (await self.request("states"))["states"]
        return found

    async def stop(self) -> list[str]:
        """Start shutting the cluster down, and return the manually started processes, which keep running."""
        others: list[str] = (await self.request("stop"))["others"]
        return others

    async def request(self, op: str, name: str = "") -> dict[str, Any]:
        """Send one request and return the response.

        Raises:
            DevError: The supervisor is unreachable or rejected the request.
        """
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                response = await self._exchange({"op": op, "name": name})
        except (OSError, TimeoutError, ValueError) as error:
            raise DevError(
                f"the cluster of {self._directory} does not respond: {error or 'timed out'}",
                hint="is `skerry dev` running there?",
            ) from None
        if not response.pop("ok", False):
            raise DevError(response.get("error", "refused"), hint=response.get("hint", ""))
        return response

    async def _exchange(self, request: dict[str, Any]) -> dict[str, Any]:
        descriptor = os.open(self._directory, os.O_PATH | os.O_DIRECTORY)
        try:
            path = short_path(self._directory, descriptor)
            reader, writer = await asyncio.open_unix_connection(path, limit=LINE_BYTES_MAX)
        finally:
            os.close(descriptor)
        try:
            writer.write(json.dumps(request).encode() + b"\n")
            response: dict[str, Any] = json.loads(await reader.readline())
            return response
        finally:
            writer.close()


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
        self.token = Path(info["token_file"]).read_text(encoding="utf-8").strip()
        self.chaos_token: str | None = self.token
        self.netns: dict[str, Any] | None = info.get("netns")

    async def collect_trace(self) -> None:
        """Do nothing: the processes write directly into `trace`."""


class RemoteCluster:
    """A remote cluster as a scenario target. It supports network faults, but not process control.

    Args:
        apis: Base URLs by replica ID; see `find_apis`.
        token: The API token.
        chaos_api: The base URL of the chaos proxy.
        chaos_token: The chaos proxy's token, or None.
        trace: The local directory to download the trace into.
    """

    def __init__(
        self, apis: dict[str, str], *, token: str, chaos_api: str, chaos_token: str | None, trace: Path
    ) -> None:
        self.apis = apis
        self.token = token
        self.chaos_api = chaos_api
        self.chaos_token = chaos_token
        self.trace = trace
        self.netns: dict[str, Any] | None = None

    async def collect_trace(self) -> None:
        """Download the trace through the API."""
        from skerry.client.trace_fetch import fetch_trace

        await fetch_trace(list(self.apis.values()), token=self.token, out=self.trace)

    async def kill(self, name: str) -> None:
        """Raise NoProcessControl."""
        raise _no_control(name, "kill")

    async def start(self, name: str) -> None:
        """Raise NoProcessControl."""
        raise _no_control(name, "start")

    async def pause(self, name: str) -> None:
        """Raise NoProcessControl."""
        raise _no_control(name, "pause")

    async def resume(self, name: str) -> bool:
        """Raise NoProcessControl."""
        raise _no_control(name, "resume")

    async def pids(self) -> dict[str, int]:
        """Raise NoProcessControl."""
        raise _no_control("the cluster", "list the processes of")

    async def states(self) -> dict[str, ProcessState]:
        """Return no states."""
        return {}


async def connect_remote(addresses: Sequence[str], *, token: str, chaos_api: str, trace: Path) -> RemoteCluster:
    """Find the replicas of a remote cluster, such as the Compose cluster. Raises the errors of `find_apis`.

    The chaos proxy's token is TOXIPROXY_AUTH_TOKEN if that is set, and otherwise the API token.
    """
    apis = await find_apis(addresses, token)
    chaos_token = os.environ.get("TOXIPROXY_AUTH_TOKEN") or token  # ignored by a proxy that needs no token
    return RemoteCluster(apis, token=token, chaos_api=chaos_api, chaos_token=chaos_token, trace=trace)


async def find_apis(addresses: Sequence[str], token: str) -> dict[str, str]:
    """Query each address for its replica ID, and return the base URLs by ID.

    Raises:
        Unreachable: An address does not respond.
        UsageError: A replica's address is missing from `addresses`.
    """

    async def identify(address: str) -> tuple[str, str, list[str]]:
        url = base_url(address)
        async with Client([url], token=token, timeout_s=10.0) as client:
            status = await client.status()
        return status["answered_by"], url, [row["id"] for row in status["replicas"]]

    results = await asyncio.gather(*(identify(address) for address in addresses), return_exceptions=True)
    found: dict[str, str] = {}
    members: set[str] = set()
    for address, result in zip(addresses, results, strict=True):
        if isinstance(result, BaseException):
            if isinstance(result, Unreachable):
                raise Unreachable(f"{address} does not respond", hint="heal the cluster first; every replica is needed")
            raise result
        id, url, rows = result
        found[id] = url
        members.update(rows)
    if missing := sorted(members - set(found)):
        raise UsageError(
            f"no API address is given for {', '.join(missing)}",
            hint="pass the addresses of all replicas, comma-separated: --address or SKERRY_ADDRESS",
        )
    return dict(sorted(found.items()))


def _no_control(name: str, verb: str) -> NoProcessControl:
    return NoProcessControl(
        f"cannot {verb} {name}: the processes of a remote cluster cannot be controlled",
        hint="run the scenario on a `skerry dev` cluster (--dir), or kill the process by hand",
    )
