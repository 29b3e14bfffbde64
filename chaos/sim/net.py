"""Simulated TCP: addresses, listeners, handshakes, in-order delivery, retransmission and resets.

Faults can target two things. `link(a, b)` is every packet from `a` to `b`, like one direction of a cable. `route(a, b)`
is both directions of the connections that `a` opens to `b`, like a proxy in front of `b`. Scenario files use routes.

A lost segment blocks the ones behind it until it is retransmitted, after 200 ms with exponential backoff. So a long cut
is followed by a long wait, unless the sender reconnects. Acknowledgements are not modelled.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterable
from contextvars import Context, copy_context
from random import Random
from typing import Any, Final, Protocol

from chaos.sim.links import US, Impairment, Link
from chaos.sim.lives import INCARNATION, NS_PER_S, Incarnation
from chaos.sim.loop import SimLoop
from chaos.sim.pipes import OPEN, RESET, Pipe

LATENCY_NS: Final = (200 * US, 800 * US)
LOOPBACK_NS: Final = (20 * US, 40 * US)
SYN_RETRIES: Final = 6
EPHEMERAL_PORT: Final = 32_768
LOCAL_NAMES: Final = frozenset({"", "localhost", "127.0.0.1", "0.0.0.0", "::", "::1"})  # noqa: S104  names, not a bind


class NetworkHost(Protocol):
    """The part of a simulated machine that the network uses."""

    name: str
    address: str
    powered: bool
    listeners: dict[int, Listener]

    def free_port(self) -> int:
        """Return an unused ephemeral port."""
        ...


class Listener:
    """A listening port.

    Args:
        accept: Creates the server's endpoint when a handshake completes.
    """

    __slots__ = ("accept", "context", "host", "incarnation", "open", "port")

    def __init__(
        self, incarnation: Incarnation, port: int, accept: Callable[[SimNetwork, Incarnation, Context], Any]
    ) -> None:
        self.incarnation = incarnation
        self.host = incarnation.host
        self.port = port
        self.accept = accept
        self.context = copy_context()
        self.open = True

    def close(self) -> None:
        """Refuse new connections. Existing ones stay open."""
        if self.open:
            self.open = False
            self.host.listeners.pop(self.port, None)
            self.incarnation.sockets.pop(self, None)

    def on_process_exit(self) -> None:
        """Close the port of the dead process."""
        self.close()

    def on_power_loss(self) -> None:
        """Close the port."""
        self.close()


class SimNetwork:
    """The network of one simulation.

    Args:
        loop: The simulation's event loop.
        rng: Used only for latency and loss.
        latency_ns: (min, max) one-way latency between two machines without faults.
        loss: Baseline fraction of segments lost on every link.
    """

    def __init__(
        self, loop: SimLoop, rng: Random, *, latency_ns: tuple[int, int] = LATENCY_NS, loss: float = 0.0
    ) -> None:
        self.loop = loop
        self.random = rng.random
        self.hosts: dict[str, NetworkHost] = {}
        self.drops: dict[str, int] = {}
        """Segments lost so far, by reason: cut, loss, down."""
        self.on_drop: Callable[[str, str, str, int], None] | None = None
        """Called with (reason, source, target, segments)."""
        self.closed = False
        self._by_address: dict[str, NetworkHost] = {}
        self._links: dict[tuple[str, str], Link] = {}
        self._routes: dict[tuple[str, str], Link] = {}
        self._latency_ns = latency_ns
        self._loss = loss

    # -- faults -------------------------------------------------------------------------------

    def link(self, source: str, target: str) -> Link:
        """Return the link that carries packets from `source` to `target`."""
        link = self._links.get((source, target))
        if link is None:
            low, high = LOOPBACK_NS if source == target else self._latency_ns
            loss = 0.0 if source == target else self._loss
            link = self._links[source, target] = Link(source, target, low, high - low, loss)
        return link

    def route(self, dialer: str, target: str) -> Link:
        """Return the route for connections that `dialer` opens to `target`. It has no effect unless impaired."""
        route = self._routes.get((dialer, target))
        if route is None:
            route = self._routes[dialer, target] = Link(dialer, target, 0, 0, 0.0)
        return route

    def impair(
        self, name: str, pairs: Iterable[tuple[str, str]], impairment: Impairment, *, routes: bool = False
    ) -> None:
        """Apply a named impairment to several links, or routes, at once."""
        find = self.route if routes else self.link
        for source, target in pairs:
            find(source, target).impair(name, impairment)

    def heal(self, name: str) -> None:
        """Remove a named impairment from all links and routes."""
        for link in (*self._links.values(), *self._routes.values()):
            link.heal(name)

    def heal_all(self) -> None:
        """Remove all impairments."""
        for link in (*self._links.values(), *self._routes.values()):
            for name in tuple(link.impairments):
                link.heal(name)

    def reset(self, source: str, target: str) -> int:
        """Reset both ends of every connection that `source` opened to `target`. Return the number of connections."""
        pipes = [pipe for pipe in self.route(source, target).pipes if pipe.near.host.name == source]
        for pipe in pipes:
            for end in (pipe.near, pipe.far):
                end.reset_by_network()
        return len(pipes)

    def dropped(self, reason: str, link: Link, count: int) -> None:
        """Count lost segments."""
        self.drops[reason] = self.drops.get(reason, 0) + count
        if self.on_drop is not None:
            self.on_drop(reason, link.source, link.target, count)

    def shut_down(self) -> None:
        """Drop all hosts and links at the end of the simulation."""
        self.closed = True
        for each in (self._links, self._routes, self.hosts, self._by_address):
            each.clear()

    # -- names --------------------------------------------------------------------------------

    def add_host(self, host: NetworkHost) -> str:
        """Register a host and return its new IP address."""
        assert host.name not in self.hosts, f"duplicate host name {host.name}"
        number = len(self.hosts) + 1
        address = f"10.0.{number >> 8}.{number & 255}"
        self.hosts[host.name] = self._by_address[address] = host
        return address

    def find(self, name: str) -> NetworkHost:
        """Resolve a name or address. Local names resolve to the caller's host.

        Raises:
            OSError: No host has that name.
        """
        if name in LOCAL_NAMES:
            own_host: NetworkHost | None = INCARNATION.get().host
            assert own_host is not None, "the harness has no machine, so it cannot resolve a local name"
            return own_host
        host = self.hosts.get(name) or self._by_address.get(name)
        if host is None:
            raise OSError(errno.EHOSTUNREACH, f"unknown host {name}")
        return host

    # -- listening and connecting ---------------------------------------------------------------

    def listen(self, port: int, accept: Callable[[SimNetwork, Incarnation, Context], Any]) -> Listener:
        """Listen on a port of the calling process's machine. Port 0 picks a free one.

        Raises:
            OSError: The port is in use.
        """
        incarnation = INCARNATION.get()
        host = incarnation.host
        assert host is not None, "the harness cannot listen; spawn a process on a machine"
        if not port:
            port = host.free_port()
        if port in host.listeners:
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
        listener = host.listeners[port] = Listener(incarnation, port, accept)
        if not incarnation.dead:
            incarnation.sockets[listener] = None
        return listener

    async def dial(self, name: str, port: int, make: Callable[[SimNetwork, Incarnation, Context], Any]) -> Any:
        """Open a connection and return the client endpoint created by `make`.

        Raises:
            OSError: The connection was refused or timed out.
        """
        incarnation = INCARNATION.get()
        assert incarnation.host is not None, "the harness cannot connect; spawn a process on a machine"
        source, target = incarnation.host, self.find(name)
        for attempt in range(SYN_RETRIES + 1):
            started_ns = self.loop.now
            listener = await self._handshake(source, target, port)
            if listener is not None:
                return self._connect(incarnation, listener, source, target, make)
            await self.loop.sleep_until(started_ns + (NS_PER_S << attempt))
        raise TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))

    async def _handshake(self, source: NetworkHost, target: NetworkHost, port: int) -> Listener | None:
        """Simulate one SYN and its reply. Return None if either is lost."""
        forward, back = self.link(source.name, target.name), self.link(target.name, source.name)
        route = self.route(source.name, target.name)
        if self._lost(forward) or self._lost(route):
            return None
        await self.loop.sleep_until(self.loop.now + self._draw_ns(forward) + self._draw_ns(route))
        if forward.cut or route.cut or not target.powered:
            self.dropped("down" if not target.powered else "cut", forward, 1)
            return None
        listener = None if forward.refuse or route.refuse else target.listeners.get(port)
        if self._lost(back):
            return None
        await self.loop.sleep_until(self.loop.now + self._draw_ns(back))
        if back.cut or route.cut:
            self.dropped("cut", back, 1)
            return None
        if listener is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
        return listener

    def _lost(self, link: Link) -> bool:
        if link.cut:
            self.dropped("cut", link, 1)
            return True
        if link.loss and self.random() < link.loss:
            self.dropped("loss", link, 1)
            return True
        return False

    def _draw_ns(self, link: Link) -> int:
        return link.base_ns + int(self.random() * link.span_ns)

    def _connect(
        self,
        incarnation: Incarnation,
        listener: Listener,
        source: NetworkHost,
        target: NetworkHost,
        make: Callable[[SimNetwork, Incarnation, Context], Any],
    ) -> Any:
        """Create both endpoints. The server is notified when the first segment arrives."""
        near = make(self, incarnation, copy_context())
        far = listener.accept(self, listener.incarnation, listener.context.copy())
        port = source.free_port()
        near.local, near.remote = (source.address, port), (target.address, listener.port)
        far.local, far.remote = near.remote, near.local
        near.peer, far.peer = far, near
        route = self.route(source.name, target.name)
        near.out = Pipe(self, near, far, self.link(source.name, target.name), route)
        far.out = Pipe(self, far, near, self.link(target.name, source.name), route)
        for end in (near, far):
            if end.incarnation.dead:
                end.mark_closed()
            else:
                end.incarnation.sockets[end] = None
        near.out.send(OPEN, None)
        return near

    def send_reset(self, end: Any) -> None:
        """Answer a segment for a closed endpoint with a reset, unless the return path is cut."""
        back: Pipe = end.out
        if not (back.cut or back.far.host is None):
            at = self.loop.now + self._draw_ns(back.link)
            self.loop.at_root(at, back.far.context, _deliver_reset, back)


def _deliver_reset(back: Pipe) -> None:
    far = back.far
    if back.cut:
        return
    if not far.incarnation.halted:
        far.arrive(RESET, None)
    elif far.host.powered:
        far.arrive_halted(RESET, None)
