"""Hand the network of the member ``test`` to a command on this machine, and serve its requests there over HTTP.

``POST URL/NAME`` is the request of `chaos.scenario.driver_protocol` with that name. Its other fields are the body, as
a JSON object, and the response's body is its result. The server listens on the member's loopback, which other users
and other members cannot reach. The URL's random path keeps out web pages that the command opens in a browser.
"""

from __future__ import annotations

import contextlib
import hmac
import os
import secrets
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

import msgspec
from aiohttp import web
from msgspec import Struct

from agents.faults.protocol import LocalAllocation
from agents.faults.tunnels import socket_in
from chaos.backends.protocols import Workloads
from chaos.errors import ChaosError
from chaos.scenario.driver_protocol import LINE_BYTES_MAX
from cluster.errors import NotFound, SkerryError
from cluster.http.problems import problem_of, problem_response
from cluster.net.tcp import listen, web_response

URL_VARIABLE: Final = "SKERRY_TEST_URL"

Perform = Callable[[str, bytes], Awaitable[object]]
"""Takes a request's name and body, and returns its result. Raises SkerryError."""


class Network(Struct, frozen=True):
    """What the command needs besides the namespace, whose descriptor comes with this message."""

    address: str
    resolv_conf: str
    url: str


@contextlib.asynccontextmanager
async def serving(
    member: LocalAllocation, workloads: Workloads, driver_fd: int, perform: Perform
) -> AsyncIterator[None]:
    """Serve requests during the block, and send the `Network` to the driver's socket. Raises ChaosError."""
    secret = f"/{secrets.token_hex(16)}"

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        directory, _, name = request.path.rpartition("/")
        try:
            if request.method != "POST" or not hmac.compare_digest(directory.encode(errors="replace"), secret.encode()):
                raise NotFound("there is no such request", hint=f"send a POST request to ${URL_VARIABLE}/NAME")
            body = b""
            while len(body) <= LINE_BYTES_MAX and (data := await request.content.readany()):
                body += data
            return web.Response(body=msgspec.json.encode(await perform(name, body)), content_type="application/json")
        except SkerryError as error:
            return web_response(problem_response(problem_of(error, None)))

    async with contextlib.AsyncExitStack() as stack:
        try:
            resolv_conf = await workloads.run(member.id, ("cat", "/etc/resolv.conf"))
            namespace = os.open(f"/proc/{member.pid}/ns/net", os.O_RDONLY)
            stack.callback(os.close, namespace)
            socket_in(member.pid, member.address).close()  # a node in a container reports PIDs of its own
            server = stack.enter_context(socket_in(member.pid, "127.0.0.1"))
            url = f"http://127.0.0.1:{server.getsockname()[1]}{secret}"
            listener = await listen(handle, server, key=URL_VARIABLE)
            stack.push_async_callback(listener.close)
            message = msgspec.json.encode(Network(member.address, resolv_conf.stdout.decode(errors="replace"), url))
            with socket.fromfd(driver_fd, socket.AF_UNIX, socket.SOCK_SEQPACKET) as driver:
                socket.send_fds(driver, [message], [namespace])
        except OSError as error:
            raise ChaosError(f"cannot join the network of the member test: {error}", hint="pass --temporary") from None
        yield
