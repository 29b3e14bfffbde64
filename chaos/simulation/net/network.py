"""Simulated TCP: addresses, listeners, handshakes, in-order delivery, retransmission and resets.

Faults can target two things. `link(a, b)` is every packet from `a` to `b`, like one direction of a cable. `route(a, b)`
is both directions of the connections that `a` opens to `b`, like a proxy in front of `b`.

A lost segment blocks the ones behind it until it is retransmitted, after 200 ms with exponential backoff. So a long cut
is followed by a long wait, unless the sender reconnects. Acknowledgements are not modelled.
"""

from __future__ import annotations

import errno
import os
from collections import deque
from collections.abc import Callable, Iterable
from contextvars import Context, copy_context
from random import Random
from typing import Any, Final, Protocol

from chaos.simulation.loop.event_loop import SimLoop
from chaos.simulation.loop.incarnation import INCARNATION, NS_PER_S, Incarnation
from chaos.simulation.loop.tasks import SimHandle
from chaos.simulation.net.links import US, Link
from cluster.faults.effects import LinkEffect

OPEN, DATA, FIN, RESET = 0, 1, 2, 3
"""Segment kinds: the client's first segment, payload, half-close and reset."""
RTO_FIRST_NS: Final = 200_000_000
RTO_MAX_NS: Final = 120 * NS_PER_S
RETRIES_MAX: Final = 15
OVERHEAD_BYTES: Final = 64

_NO_PROCESS: Final = Context()
"""An empty context for callbacks that belong to no process."""

LATENCY_NS: Final = (200 * US, 800 * US)
LOOPBACK_NS: Final = (20 * US, 40 * US)
SYN_RETRIES: Final = 6
EPHEMERAL_PORT: Final = 32_768
LOCAL_NAMES: Final = frozenset({"", "localhost", "127.0.0.1", "0.0.0.0", "::", "::1"})  # noqa: S104  names, not a bind


class Pipe:
    """One direction of a connection, from `near` to `far`, with reliable in-order delivery.

    `clear` enables the fast path: nothing awaits retransmission, and only latency and random loss apply.
    """

    __slots__ = (
        "_loop",
        "_net",
        "_random",
        "_retries",
        "_retry",
        "_rto_ns",
        "clear",
        "far",
        "in_flight",
        "last_ns",
        "link",
        "near",
        "route",
        "stopped",
        "waiting",
    )

    def __init__(self, net: SimNetwork, near: Endpoint, far: Endpoint, link: Link, route: Link) -> None:
        self._net = net
        self._loop = net.loop
        self._random = net.random
        self.near = near
        self.far = far
        self.link = link
        self.route = route
        self.in_flight: deque[SimHandle] = deque()
        self.waiting: deque[tuple[int, Any]] = deque()
        """Segments awaiting retransmission, and the segments queued behind them."""
        self.last_ns = 0
        self._rto_ns = RTO_FIRST_NS
        self._retries = 0
        self._retry: SimHandle | None = None
        self.stopped = False
        link.pipes[self] = None
        route.pipes[self] = None
        self.clear = link.plain and not route.impairments

    def send(self, kind: int, data: Any) -> None:
        """Send a segment without blocking."""
        if self.clear:
            loop, link = self._loop, self.link
            if link.loss and self._random() < link.loss:
                self._lose_one(kind, data)
                return
            at = loop.now + link.base_ns + int(self._random() * link.span_ns)
            if at <= self.last_ns:
                at = self.last_ns + 1
            self.last_ns = at
            self.in_flight.append(loop.at_root(at, self.far.context, self._arrive, kind, data))
        elif not self.stopped:
            if self.waiting:
                self.waiting.append((kind, data))
            else:
                self._transmit(kind, data)

    def reset(self) -> None:
        """Send a reset and discard the segments awaiting retransmission."""
        if not self.stopped:
            self.waiting.clear()
            self._transmit(RESET, None)
            self.silence()

    def stop(self) -> None:
        """Stop sending and drop the segments in flight."""
        if not self.stopped:
            self._cancel_in_flight()
            self.silence()

    def silence(self) -> None:
        """Stop sending and retransmitting. Segments in flight still arrive."""
        self.clear = False
        self.stopped = True
        self.waiting.clear()
        self._detach()

    def lose_in_flight(self) -> None:
        """Drop the segments in flight and queue them for retransmission."""
        if self.in_flight:
            self._lose(self._cancel_in_flight())

    def link_changed(self, *, cut_now: bool) -> None:
        """Update the pipe after its impairments changed. A new cut (`cut_now`) drops the data in flight."""
        if cut_now:
            self.lose_in_flight()
        self.clear = self.link.plain and not self.route.impairments and not self.waiting and not self.stopped

    @property
    def cut(self) -> bool:
        """Whether the link or route is cut."""
        return self.link.cut or self.route.cut

    # -- the slow path ----------------------------------------------------------------------

    def _transmit(self, kind: int, data: Any) -> bool:
        """Send one segment; False if it is lost."""
        loop, link = self._loop, self.link
        if self._is_lost():
            return self._lose_one(kind, data)
        at = loop.now
        for hop in (link, self.route):
            at += hop.latency_ns(self._random())
            if hop.bytes_per_s:
                at += hop.queue_ns(loop.now, _size(data))
        self.last_ns = at = max(at, self.last_ns + 1)
        self.in_flight.append(loop.at_root(at, self.far.context, self._arrive, kind, data))
        return True

    def _lose_one(self, kind: int, data: Any) -> bool:
        """Drop a segment at send time. Return False if it will be retransmitted."""
        if kind == RESET:
            return True  # resets are not retransmitted; the peer finds out when it next sends
        self.waiting.appendleft((kind, data))
        self.clear = False
        self._schedule_retransmit()
        return False

    def _is_lost(self) -> bool:
        """Decide whether a segment sent now is lost."""
        if self.cut or not self.far.host.powered:
            return True
        return self._net.loses(self.link) or self._net.loses(self.route)

    def _schedule_retransmit(self) -> None:
        if self._retry is None:
            self._retry = self._loop.at_root(self._loop.now + self._rto_ns, _NO_PROCESS, self._retransmit)

    def _retransmit(self) -> None:
        """Retransmit after a timeout, or fail the connection after too many retries."""
        self._retry = None
        self._retries += 1
        if self._retries > RETRIES_MAX:
            self.stop()
            self.near.on_timeout(TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT)))
            return
        self._rto_ns = min(2 * self._rto_ns, RTO_MAX_NS)
        while self.waiting:
            if not self._transmit(*self.waiting.popleft()):
                return
            self._rto_ns, self._retries = RTO_FIRST_NS, 0
        self.clear = self.link.plain and not self.route.impairments

    # -- delivery -------------------------------------------------------------------------------

    def _arrive(self, kind: int, data: Any) -> None:
        self.in_flight.popleft()
        far = self.far
        halted = far.incarnation.halted
        if halted and not far.host.powered:
            self._lose([(kind, data), *self._cancel_in_flight()])
            return
        if self.stopped and self.cut:  # a stopped pipe has left its link, so the cut did not drop its segments
            self._lose([(kind, data), *self._cancel_in_flight()])
            return
        self.link.arrived += 1
        self.route.arrived += 1
        if kind >= FIN:
            self.clear, self.stopped = False, True
            self._detach()
        if halted:
            far.arrive_halted(kind, data)
        elif self.link.hold:
            self.link.held[far] = None
            far.backlog.append((kind, data))
        else:
            far.arrive(kind, data)

    def _cancel_in_flight(self) -> list[tuple[int, Any]]:
        """Cancel and return the segments in flight."""
        segments = [timer._args for timer in self.in_flight]
        for timer in self.in_flight:
            timer.cancel()
        self.in_flight.clear()
        return segments

    def _lose(self, segments: list[tuple[int, Any]]) -> None:
        """Drop segments and put them at the front of the retransmission queue."""
        if not self.stopped:
            self.waiting.extendleft(reversed(segments))
            self.clear = False
            self._schedule_retransmit()

    def _detach(self) -> None:
        if self._retry is not None:
            self._retry.cancel()
            self._retry = None
        self.link.pipes.pop(self, None)
        self.route.pipes.pop(self, None)


def _size(data: Any) -> int:
    """Estimate a segment's size in bytes. The data is a list of stream chunks or a (size, message) pair."""
    if isinstance(data, list):
        return sum(map(len, data)) + OVERHEAD_BYTES
    return (data[0] if isinstance(data, tuple) else 0) + OVERHEAD_BYTES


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
            link = self._links[source, target] = Link(low, high - low, loss)
        return link

    def route(self, dialer: str, target: str) -> Link:
        """Return the route for connections that `dialer` opens to `target`. It has no effect unless impaired."""
        route = self._routes.get((dialer, target))
        if route is None:
            route = self._routes[dialer, target] = Link(0, 0, 0.0)
        return route

    def is_blocked(self, source: str, target: str) -> bool:
        """Return whether a fault stops the link or the route from `source` to `target`. This creates neither."""
        hops = (self._links.get((source, target)), self._routes.get((source, target)))
        return any(hop.cut or hop.hold or hop.refuse for hop in hops if hop is not None)

    def impair(
        self, name: str, pairs: Iterable[tuple[str, str]], impairment: LinkEffect, *, routes: bool = False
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

    def shut_down(self) -> None:
        """Drop all hosts and links at the end of the simulation."""
        self.closed = True
        for table in (self._links, self._routes, self.hosts, self._by_address):
            table.clear()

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
        if self.loses(forward) or self.loses(route):
            return None
        await self.loop.sleep_until(self.loop.now + self._draw_ns(forward) + self._draw_ns(route))
        if forward.cut or route.cut or not target.powered:
            return None
        listener = None if forward.refuse or route.refuse else target.listeners.get(port)
        if self.loses(back):
            return None
        await self.loop.sleep_until(self.loop.now + self._draw_ns(back))
        if back.cut or route.cut:
            return None
        if listener is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
        return listener

    def loses(self, link: Link) -> bool:
        """Decide whether `link` loses the next segment."""
        return link.cut or (link.loss > 0 and self.random() < link.loss)

    def _draw_ns(self, link: Link) -> int:
        return link.latency_ns(self.random())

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
                end.gone = True  # its process died during the handshake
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


class Endpoint:
    """The kernel's side of a connection endpoint, which outlives its process.

    When a process is killed, its written data is still delivered, followed by a FIN, or by a reset if it had unread
    data. Later segments are answered with a reset. A machine without power sends nothing.

    Subclasses implement `deliver`, `on_reset` and `unread`.
    """

    out: Pipe
    peer: Any
    local: tuple[str, int]
    remote: tuple[str, int]

    def __init__(self, net: SimNetwork, incarnation: Incarnation, context: Context) -> None:
        super().__init__()
        self.net = net
        self.incarnation = incarnation
        self.host: Any = incarnation.host
        self.context = context
        self.gone = False
        """Whether the endpoint is closed, reset or dead, and so no longer sends or receives data."""
        self.fin_sent = self.fin_received = False
        self.backlog: list[tuple[int, Any]] = []
        """Segments that arrived while the machine was paused or the link was held."""

    # -- called by the pipe ---------------------------------------------------------------------

    def arrive(self, kind: int, data: Any) -> None:
        """Handle an incoming segment."""
        if self.backlog:
            self.backlog.append((kind, data))
        elif kind == RESET:
            self._reset(ConnectionResetError(104, "Connection reset by peer"))
        elif self.gone:
            self._arrive_closed(kind)
        else:
            if kind == FIN:
                self.fin_received = True
            self.deliver(kind, data)

    def arrive_halted(self, kind: int, data: Any) -> None:
        """Handle a segment for a dead or paused process."""
        if self.incarnation.dead:
            self._arrive_closed(kind)
        else:
            if not self.backlog:
                self.host.stalled.append(self)
            self.backlog.append((kind, data))

    def resumed(self) -> None:
        """Process the backlog after a pause or a hold. Runs in `context`."""
        backlog, self.backlog = self.backlog, []
        for kind, data in backlog:
            self.arrive(kind, data)

    def on_timeout(self, error: OSError) -> None:
        """Fail the connection because retransmission gave up."""
        self._reset(error)

    # -- called by the simulator ----------------------------------------------------------------

    def reset_by_network(self) -> None:
        """Reset the connection, as a middlebox would."""
        self.net.loop.call_soon(
            self._reset, ConnectionResetError(104, "Connection reset by peer"), context=self.context
        )

    def on_process_exit(self) -> None:
        """Close the connection on behalf of the dead process."""
        self.incarnation.abandoned.append(self)
        if self.gone or self.fin_sent:
            return
        self.gone = True
        if self.unread() or self.backlog:
            self.out.send(RESET, None)
        else:
            self.fin_sent = True
            self.out.send(FIN, None)

    def on_power_loss(self) -> None:
        """Go silent because the machine lost power."""
        self.incarnation.abandoned.append(self)
        self.gone = True
        self.out.silence()

    # -- internals ------------------------------------------------------------------------------

    def _arrive_closed(self, kind: int) -> None:
        """Handle a segment for a closed or dead endpoint."""
        if kind == FIN:
            self.fin_received = True
            self._release_if_closed()
        elif kind != RESET:
            self.net.send_reset(self)
            self.out.stop()

    def _reset(self, error: OSError) -> None:
        self.out.stop()
        if self.gone:
            return
        self.gone = True
        self.incarnation.sockets.pop(self, None)
        if not self.incarnation.dead:
            self.on_reset(error)

    def _release_if_closed(self) -> None:
        """Release the endpoint once both directions are closed."""
        if self.fin_sent and self.fin_received:
            self.incarnation.sockets.pop(self, None)

    # -- implemented by subclasses --------------------------------------------------------------

    def deliver(self, kind: int, data: Any) -> None:
        """Handle an `OPEN`, `DATA` or `FIN` segment."""
        raise NotImplementedError

    def on_reset(self, error: OSError) -> None:
        """Handle a connection reset."""
        raise NotImplementedError

    def unread(self) -> bool:
        """Return whether the process has unread data."""
        raise NotImplementedError
