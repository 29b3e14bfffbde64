from __future__ import annotations

import errno
import os
from collections import deque
from contextvars import Context
from typing import TYPE_CHECKING, Any, Final, Protocol

from chaos.sim.handles import SimHandle
from chaos.sim.links import Link
from chaos.sim.lives import NS_PER_S, Incarnation

if TYPE_CHECKING:
    from chaos.sim.net import SimNetwork

OPEN, DATA, FIN, RESET = 0, 1, 2, 3
"""Segment kinds: the client's first segment, payload, half-close and reset."""
RTO_FIRST_NS: Final = 200_000_000
RTO_MAX_NS: Final = 120 * NS_PER_S
RETRIES_MAX: Final = 15
OVERHEAD_BYTES: Final = 64


class PipeEnd(Protocol):
    """The interface of an endpoint that a pipe needs."""

    incarnation: Incarnation
    context: Context
    host: Any

    def arrive(self, kind: int, data: Any) -> None:
        """Handle a segment. Runs in `context`, and only while the process is running."""
        ...

    def arrive_halted(self, kind: int, data: Any) -> None:
        """Handle a segment for a dead or paused process."""
        ...

    def broken(self, error: OSError) -> None:
        """Fail the connection because retransmission gave up."""
        ...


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
        "flight",
        "last_ns",
        "link",
        "near",
        "route",
        "stopped",
        "waiting",
    )

    def __init__(self, net: SimNetwork, near: PipeEnd, far: PipeEnd, link: Link, route: Link) -> None:
        self._net = net
        self._loop = net.loop
        self._random = net.random
        self.near = near
        self.far = far
        self.link = link
        self.route = route
        self.flight: deque[SimHandle] = deque()
        self.waiting: deque[tuple[int, Any]] = deque()
        """Segments awaiting retransmission, and those queued behind them."""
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
                self._lose_one("loss", kind, data)
                return
            at = loop.now + link.base_ns + int(self._random() * link.span_ns)
            if at <= self.last_ns:
                at = self.last_ns + 1
            self.last_ns = at
            self.flight.append(loop.at_root(at, self.far.context, self._arrive, kind, data))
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
        if self.stopped:
            return
        self.stopped, self.clear = True, False
        self._cancel_in_flight()
        self.waiting.clear()
        self._detach()

    def silence(self) -> None:
        """Stop sending and retransmitting. Segments in flight still arrive."""
        self.clear = False
        self.stopped = True
        self.waiting.clear()
        self._detach()

    def lose_flight(self) -> None:
        """Drop the segments in flight and queue them for retransmission."""
        if self.flight:
            self._lose(self._cancel_in_flight(), "cut")

    def link_changed(self, *, cut_now: bool) -> None:
        """React to a change in the impairments of the link or route."""
        if cut_now:
            self.lose_flight()
        self.clear = self.link.plain and not self.route.impairments and not self.waiting and not self.stopped

    @property
    def cut(self) -> bool:
        """Whether the link or route is cut."""
        return self.link.cut or self.route.cut

    # -- the slow path ----------------------------------------------------------------------

    def _transmit(self, kind: int, data: Any) -> bool:
        """Send one segment; False if it is lost."""
        loop, link = self._loop, self.link
        reason = self._loss_reason()
        if reason:
            return self._lose_one(reason, kind, data)
        at = loop.now
        for each in (link, self.route):
            at += each.base_ns + int(self._random() * each.span_ns)
            if each.bytes_per_s:
                at += each.queue_ns(loop.now, _size(data))
        self.last_ns = at = max(at, self.last_ns + 1)
        self.flight.append(loop.at_root(at, self.far.context, self._arrive, kind, data))
        return True

    def _lose_one(self, reason: str, kind: int, data: Any) -> bool:
        """Drop a segment at send time. Return False if it will be retransmitted."""
        self._net.dropped(reason, self.link, 1)
        if kind == RESET:
            return True  # resets are not retransmitted; the peer finds out when it next sends
        self.waiting.appendleft((kind, data))
        self.clear = False
        self._schedule_retransmit()
        return False

    def _loss_reason(self) -> str:
        """Decide whether a segment sent now is lost. Return the reason, or ""."""
        if self.link.cut or self.route.cut:
            return "cut"
        if not self.far.host.powered:
            return "down"
        if self.link.loss and self._random() < self.link.loss:
            return "loss"
        if self.route.loss and self._random() < self.route.loss:
            return "loss"
        return ""

    def _schedule_retransmit(self) -> None:
        if self._retry is None:
            self._retry = self._loop.at_root(self._loop.now + self._rto_ns, _NO_PROCESS, self._retransmit)

    def _retransmit(self) -> None:
        """Retransmit after a timeout, or fail the connection after too many retries."""
        self._retry = None
        self._retries += 1
        if self._retries > RETRIES_MAX:
            self.stop()
            self.near.broken(TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT)))
            return
        self._rto_ns = min(2 * self._rto_ns, RTO_MAX_NS)
        while self.waiting:
            if not self._transmit(*self.waiting.popleft()):
                return
            self._rto_ns, self._retries = RTO_FIRST_NS, 0
        self.clear = self.link.plain and not self.route.impairments

    # -- delivery -------------------------------------------------------------------------------

    def _arrive(self, kind: int, data: Any) -> None:
        self.flight.popleft()
        far = self.far
        halted = far.incarnation.halted
        if halted and not far.host.powered:
            self._lose([(kind, data), *self._cancel_in_flight()], "down")
            return
        self.route.arrived += 1
        if kind >= FIN:
            self.clear, self.stopped = False, True
            self._detach()
        if halted:
            far.arrive_halted(kind, data)
        else:
            far.arrive(kind, data)

    def _cancel_in_flight(self) -> list[tuple[int, Any]]:
        """Cancel and return the segments in flight."""
        segments = [timer._args for timer in self.flight]
        for timer in self.flight:
            timer.cancel()
        self.flight.clear()
        return segments

    def _lose(self, segments: list[tuple[int, Any]], reason: str) -> None:
        """Drop segments and put them at the front of the retransmission queue."""
        self._net.dropped(reason, self.link, len(segments))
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


_NO_PROCESS: Final = Context()
"""An empty context for callbacks that belong to no process."""


def _size(data: Any) -> int:
    """Estimate a segment's size in bytes. The data is a list of stream chunks or a (size, message) pair."""
    if isinstance(data, list):
        return sum(map(len, data)) + OVERHEAD_BYTES
    return (data[0] if isinstance(data, tuple) else 0) + OVERHEAD_BYTES
