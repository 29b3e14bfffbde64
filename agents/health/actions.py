"""Run the action of a probe or hook against a workload: an HTTP request, a TCP connection, gRPC or a command."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Final
from urllib.parse import urljoin, urlsplit, urlunsplit

import aiohttp
from msgspec import Struct

from agents.prestart.checks import decode_checks
from agents.sandboxer.messages import WorkloadRecord
from agents.sandboxer_client import SandboxClient, SandboxerRefused
from scheduler.model.containers.task import ExecAction, GrpcAction, HttpGetAction, TcpSocketAction


class HttpHook(Struct, frozen=True):
    """The `httpGet` of a hook. As in Kubernetes, a response with any status is success."""

    request: HttpGetAction


Action = ExecAction | HttpGetAction | HttpHook | TcpSocketAction | GrpcAction
RunAction = Callable[[SandboxClient, WorkloadRecord, Action], Awaitable[str]]
"""Run an action and return why it failed, or "". The caller sets the timeout. The simulator has its own."""

HOST_NETWORK_ADDRESS: Final = "127.0.0.1"
BODY_BYTES_MAX: Final = 10 << 10
REDIRECTS_MAX: Final = 10
REDIRECT_STATUSES: Final = (301, 302, 303, 307, 308)
DEFAULT_PORTS: Final = {"http": 80, "https": 443}
OUTPUT_BYTES_MAX: Final = 200
PIPE_BYTES: Final = 64 << 10
_QUERY = re.compile(r"\?\S*")
"""The query of a URL. It may hold a secret, and every read token sees why a probe failed."""


async def run_action(client: SandboxClient, record: WorkloadRecord, action: Action) -> str:
    """See `RunAction`. Raises SandboxerGone."""
    checks = decode_checks(record.checks)
    if isinstance(action, ExecAction):
        return await _execute(client, record, action.command, checks.confidential)
    host = record.address or HOST_NETWORK_ADDRESS
    target = action.request if isinstance(action, HttpHook) else action
    port = target.port if isinstance(target.port, int) else checks.ports[target.port]
    try:
        if isinstance(target, HttpGetAction):
            # On the host network, the other ports of the address belong to the node and to other workloads.
            own_ports = range(1 << 16) if record.address else (port, *checks.ports.values())
            failure = await _get(target, host, port, own_ports)
            return "" if isinstance(action, HttpHook) else failure
        if isinstance(target, GrpcAction):
            from agents.health import grpc  # noqa: PLC0415 - see its docstring

            return await grpc.check(host, port, target.service)
        transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, host, port)
        transport.close()
    except (OSError, aiohttp.ClientError, ValueError) as error:
        cause = error.os_error if isinstance(error, aiohttp.ClientConnectorError) else error
        reason = "connection refused" if isinstance(cause, ConnectionRefusedError) else _printable(str(cause))
        reason = _QUERY.sub("", reason)
        if checks.confidential and not isinstance(cause, OSError):
            reason = ""  # it can quote a malformed response
        return f"port {port}: {reason or type(cause).__name__}"
    return ""


async def _get(action: HttpGetAction, host: str, port: int, own_ports: Collection[int]) -> str:
    """Send the request. As in Kubernetes, follow redirects to the same host, and count any other as success.

    Raises:
        OSError: The connection failed, or a redirect cannot be followed. No message quotes a redirect's target.
    """
    path = action.path if action.path.startswith("/") else f"/{action.path}"
    url = f"{action.scheme.lower()}://{host}:{port}{path}"
    headers = [(header.name, header.value) for header in action.http_headers]
    request = f"GET {path.partition('?')[0]}"
    async with aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(force_close=True, ssl=False),
        headers={"User-Agent": "skerry-probe"},
        timeout=aiohttp.ClientTimeout(),
        auto_decompress=False,
    ) as session:
        for redirects in range(REDIRECTS_MAX + 1):
            async with session.get(url, headers=headers, allow_redirects=False) as response:
                with contextlib.suppress(asyncio.IncompleteReadError):  # closing unread would reset the connection
                    await response.content.readexactly(BODY_BYTES_MAX)
            location = response.headers.get("Location", "")
            if response.status not in REDIRECT_STATUSES or not location:
                failure = f"{request} returned {response.status}{' after a redirect' if redirects else ''}"
                return "" if 200 <= response.status < 400 else failure
            target = urlsplit(urljoin(url, location))
            if target.hostname != host:
                return ""
            if target.scheme not in DEFAULT_PORTS:
                raise OSError(f"{request} redirects to another protocol than HTTP")
            port = target.port or DEFAULT_PORTS[target.scheme]
            if port not in own_ports:
                raise OSError(f"{request} redirects to port {port} of the node, which is not in the job's ports")
            if urlsplit(location).scheme:  # a custom Host header applies only to relative redirects
                headers = [(name, value) for name, value in headers if name.lower() != "host"]
            # The URL is rebuilt, so that no difference between two URL parsers can lead to another host.
            url = urlunsplit((target.scheme, f"{host}:{port}", target.path, target.query, ""))
    raise OSError(f"{request} redirects more than {REDIRECTS_MAX} times")


async def _execute(client: SandboxClient, record: WorkloadRecord, command: Sequence[str], confidential: bool) -> str:
    """Run a command and return why it failed, or "". Read tokens see that text, so it must not quote the command."""
    loop, output = asyncio.get_running_loop(), bytearray()

    def read() -> None:
        with contextlib.suppress(BlockingIOError):
            # Output beyond the limit is read and discarded, so that the command does not block on a full pipe.
            output.extend(os.read(reader, PIPE_BYTES)[: OUTPUT_BYTES_MAX - len(output)])

    try:
        with contextlib.ExitStack() as stack:
            null = stack.enter_context(open(os.devnull, "rb")).fileno()  # noqa: ASYNC230 - it never blocks
            reader, writer = os.pipe()
            stack.callback(os.close, reader)
            stack.callback(os.close, writer)
            os.set_blocking(reader, False)
            loop.add_reader(reader, read)
            stack.callback(loop.remove_reader, reader)
            code = await client.exec(record.allocation, record.epoch, command, (null, writer, writer))
            read()
    except SandboxerRefused as error:
        if error.exec_error:
            return f"cannot run the command: {error.exec_error}"
        return error.message
    except OSError as error:
        return f"cannot run the command: {error.strerror}"
    text = _printable(output.decode(errors="replace"))
    if text and confidential:
        text = "output withheld, because the job uses secrets"
    detail = f": {text}" if text else ""
    return f"the command exited with code {code}{detail}" if code else ""


def _printable(text: str) -> str:
    """Return text from a workload as one line without control characters."""
    return " ".join("".join(char if char.isprintable() else " " for char in text).split())
