"""Serve DNS over UDP and TCP, and forward what the node cannot answer to the host's resolvers."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from ipaddress import IPv4Address, IPv4Network
from typing import Any, Final

import dns.exception
import dns.flags
import dns.message
import dns.opcode
import dns.rcode

from agents.network.dns.resolver_launcher import host_resolvers

TASKS_MAX, TASKS_PER_NAMESPACE_MAX, TASKS_PER_CLIENT_MAX = 512, 128, 64
"""Limits on open TCP connections plus waiting or forwarded UDP queries."""
UPSTREAM_TIMEOUT_S: Final = 1.5
"""Three servers can be tried within the 5 s that glibc waits."""
IDLE_TIMEOUT_S: Final = 10.0
QUERY_BYTES_MAX: Final = 512
UDP_BYTES_MIN, UDP_BYTES_MAX, MESSAGE_BYTES_MAX = 512, 1232, 65_535
WAKE_S_MAX: Final = 0.002
"""How long one iteration of the event loop keeps reading UDP queries. A flood must not starve the other work."""

Resolve = Callable[[dns.message.Message, str], dns.message.Message | None]
"""Takes a query and the client's address, and returns the response, or None to forward the query."""
Prepare = Callable[[dns.message.Message, str], Sequence[asyncio.Event]]
"""Takes the same, and returns the events to wait for before resolving the query. All of them must be set soon."""


class DnsServer:
    """Serve the clients in `clients` on the sockets that `resolver_launcher.listen` has returned.

    `upstream` are the name servers to forward to. Empty means the host's. `namespace_of` takes a client's address. By
    default, each client counts as a namespace of its own.
    """

    def __init__(
        self,
        tcp: socket.socket,
        udp: socket.socket,
        clients: IPv4Network,
        resolve: Resolve,
        upstream: Sequence[str] = (),
        namespace_of: Callable[[str], str] = lambda client: client,
        prepare: Prepare = lambda query, client: (),
    ) -> None:
        self._prepare = prepare
        self._clients, self._resolve, self._upstream, self._namespace_of = clients, resolve, upstream, namespace_of
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._turn = asyncio.Lock()
        self._client_tasks, self._namespace_tasks = Counter[str](), Counter[str]()
        self._tcp, self._udp = tcp, udp
        self.port: int = tcp.getsockname()[1]
        for listener, readable in ((self._tcp, self._accept), (self._udp, self._receive)):
            listener.setblocking(False)
            self._loop.add_reader(listener.fileno(), readable)

    async def close(self) -> None:
        """Stop listening, and abandon the open queries."""
        for listener in (self._tcp, self._udp):
            self._loop.remove_reader(listener.fileno())
            listener.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _spawn(self, client: str, work: Coroutine[Any, Any, None]) -> bool:
        """Run `work` as a task for a client. If a limit is reached, discard it and return False."""
        namespace = self._namespace_of(client)
        if (
            len(self._tasks) >= TASKS_MAX
            or self._namespace_tasks[namespace] >= TASKS_PER_NAMESPACE_MAX
            or self._client_tasks[client] >= TASKS_PER_CLIENT_MAX
        ):
            work.close()
            return False

        def done(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            self._client_tasks[client] -= 1
            self._namespace_tasks[namespace] -= 1

        self._client_tasks[client] += 1
        self._namespace_tasks[namespace] += 1
        self._tasks.add(task := self._loop.create_task(work))
        task.add_done_callback(done)
        return True

    def _receive(self) -> None:
        until_s = self._loop.time() + WAKE_S_MAX
        while self._loop.time() < until_s:
            try:
                wire, peer = self._udp.recvfrom(QUERY_BYTES_MAX + 1)
            except OSError:
                return
            if IPv4Address(peer[0]) not in self._clients or (query := _parse(wire)) is None:
                continue
            events = self._prepare(query, peer[0]) if query.question else ()
            # A client at its task limit is answered at once, from a catalog that may be behind.
            if not events or not self._spawn(peer[0], self._respond_after(events, query, wire, peer)):
                self._respond(query, wire, peer)

    def _respond(self, query: dns.message.Message, wire: bytes, peer: tuple[str, int]) -> None:
        if response := self._answer(query, peer[0], _udp_bytes(query)):
            self._send(response, peer)
        elif not self._spawn(peer[0], self._forward_udp(query, wire, peer)):
            self._send(_error(query, dns.rcode.SERVFAIL), peer)

    async def _respond_after(
        self, events: Sequence[asyncio.Event], query: dns.message.Message, wire: bytes, peer: tuple[str, int]
    ) -> None:
        response = await self._answer_after(events, query, peer[0], _udp_bytes(query))
        self._send(response or await self._forward(query, wire, _ask_udp), peer)

    async def _answer_after(
        self, events: Sequence[asyncio.Event], query: dns.message.Message, client: str, size: int
    ) -> bytes | None:
        for event in events:
            await event.wait()
        async with self._turn:  # all tasks together get one answer per iteration of the event loop
            await asyncio.sleep(0)
            return self._answer(query, client, size)

    def _send(self, response: bytes, peer: tuple[str, int]) -> None:
        with contextlib.suppress(OSError):
            self._udp.sendto(response, peer)

    async def _forward_udp(self, query: dns.message.Message, wire: bytes, peer: tuple[str, int]) -> None:
        self._send(await self._forward(query, wire, _ask_udp), peer)

    def _accept(self) -> None:
        try:
            connection, (client, _) = self._tcp.accept()
        except OSError:
            return
        if IPv4Address(client) not in self._clients or not self._spawn(client, self._serve(connection, client)):
            connection.close()

    async def _serve(self, connection: socket.socket, client: str) -> None:
        reader, writer = await asyncio.open_connection(sock=connection)
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
            while True:
                async with asyncio.timeout(IDLE_TIMEOUT_S):
                    wire = await _read_message(reader)
                    async with self._turn:
                        await asyncio.sleep(0)
                        if (query := _parse(wire)) is None:
                            return
                    events = self._prepare(query, client) if query.question else ()
                    response = await self._answer_after(events, query, client, MESSAGE_BYTES_MAX)
                    writer.write(_framed(response or await self._forward(query, wire, _ask_tcp)))
                    await writer.drain()

    def _answer(self, query: dns.message.Message, client: str, size: int) -> bytes | None:
        """Return the encoded response, truncated to `size` bytes, or None if the query must be forwarded."""
        if query.opcode() != dns.opcode.QUERY or len(query.question) != 1:
            return _error(query, dns.rcode.REFUSED)
        response = self._resolve(query, client)
        return None if response is None else response.to_wire(max_size=size, prefer_truncation=True)

    async def _forward(
        self, query: dns.message.Message, wire: bytes, ask: Callable[[str, bytes], Coroutine[Any, Any, bytes]]
    ) -> bytes:
        """Relay a query unchanged. The client retries a truncated response over TCP by itself."""
        for server in self._upstream or host_resolvers().servers:
            with contextlib.suppress(OSError, EOFError):
                async with asyncio.timeout(UPSTREAM_TIMEOUT_S):
                    response = await ask(server, wire)
                # The header has 12 bytes. It starts with the ID, and its fourth byte ends with the response code.
                failed = len(response) < 12 or response[3] & 0xF in (dns.rcode.SERVFAIL, dns.rcode.REFUSED)
                has_same_id = response[:2] == wire[:2]
                if has_same_id and not failed:
                    return response
        return _error(query, dns.rcode.SERVFAIL)


def _parse(wire: bytes) -> dns.message.Message | None:
    """Return a query, or None. Name compression makes a message with many records slow to parse (RFC 1035, 4.1.4)."""
    # Bytes 4 to 11 of the header hold the record counts of the four sections.
    records = sum(int.from_bytes(wire[offset : offset + 2]) for offset in range(4, 12, 2))
    if len(wire) > QUERY_BYTES_MAX or records > 2:  # the question and EDNS
        return None
    try:
        query = dns.message.from_wire(wire)
    except (dns.exception.DNSException, ValueError):
        return None
    return None if query.flags & dns.flags.QR else query


def _udp_bytes(query: dns.message.Message) -> int:
    return min(max(query.payload, UDP_BYTES_MIN), UDP_BYTES_MAX)


def _error(query: dns.message.Message, code: dns.rcode.Rcode) -> bytes:
    response = dns.message.make_response(query, recursion_available=True)
    response.set_rcode(code)
    return response.to_wire(max_size=UDP_BYTES_MIN, prefer_truncation=True)


def _framed(wire: bytes) -> bytes:
    return len(wire).to_bytes(2) + wire


async def _read_message(reader: asyncio.StreamReader) -> bytes:
    return await reader.readexactly(int.from_bytes(await reader.readexactly(2)))


async def _ask_udp(server: str, wire: bytes) -> bytes:
    with socket.socket(socket.AF_INET6 if ":" in server else socket.AF_INET, socket.SOCK_DGRAM) as link:
        link.setblocking(False)
        link.connect(socket.getaddrinfo(server, 53, flags=socket.AI_NUMERICHOST)[0][4])
        link.send(wire)
        return await asyncio.get_running_loop().sock_recv(link, MESSAGE_BYTES_MAX)


async def _ask_tcp(server: str, wire: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(server, 53)
    with contextlib.closing(writer):
        writer.write(_framed(wire))
        return await _read_message(reader)
