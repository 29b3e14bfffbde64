from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from random import Random
from typing import Protocol

from chaos.proxy.toxic import Toxic


class Cancellable(Protocol):
    """A pending timer."""

    def cancel(self) -> None:
        """Cancel the timer."""
        ...


class Timers(Protocol):
    """The part of an event loop that stages need."""

    def time(self) -> float:
        """Return the current time in seconds."""
        ...

    def call_at(self, when: float, callback: Callable[[], None], /) -> Cancellable:
        """Call back once at `when`."""
        ...


class Outlet(Protocol):
    """The destination of a stage's output: the next stage or the socket."""

    def push(self, data: bytes) -> None:
        """Accept the next bytes of the stream."""
        ...

    def end(self) -> None:
        """Accept EOF (FIN)."""
        ...


class StageHost(Protocol):
    """Operations that a stage may perform on its connection."""

    def discarded(self, count: int) -> None:
        """Count discarded bytes."""
        ...

    def close_at_end(self) -> None:
        """Close both sides once EOF has passed all later stages."""
        ...

    def close(self) -> None:
        """Close both sides."""
        ...

    def reset(self) -> None:
        """Close both sides with RST."""
        ...


class Stage:
    """Base class of toxic implementations. Forwards everything unchanged."""

    def __init__(self, toxic: Toxic, timers: Timers, rng: Random, host: StageHost) -> None:
        self.toxic = toxic
        self.timers = timers
        self.rng = rng
        self.host = host
        self.next: Outlet
        self.buffered_bytes = 0
        """Number of bytes buffered in this stage."""

    def push(self, data: bytes) -> None:
        """Accept the next bytes of the stream."""
        self.next.push(data)

    def end(self) -> None:
        """Accept EOF."""
        self.next.end()

    def update(self) -> None:
        """Apply the toxic's changed attributes."""

    def release(self) -> None:
        """Flush all buffered data, because the toxic is being removed."""

    def drop(self) -> int:
        """Discard all buffered data, and return the number of bytes."""
        return 0

    def close(self) -> None:
        """Discard all buffered data and cancel timers, because the connection closed."""
        self.drop()


class DelayLine(Stage):
    """Base class of stages that queue data until a due time."""

    def __init__(self, toxic: Toxic, timers: Timers, rng: Random, host: StageHost) -> None:
        super().__init__(toxic, timers, rng, host)
        self._queue: deque[tuple[float, bytes | None]] = deque()
        self._timer: Cancellable | None = None
        self._last = 0.0

    def put(self, due: float, data: bytes | None) -> None:
        """Forward `data` (None for EOF) at `due`, but never ahead of earlier data."""
        due = self._last = max(due, self._last)
        self._queue.append((due, data))
        self.buffered_bytes += len(data or b"")
        self._arm()

    def end(self) -> None:
        """Queue EOF behind the buffered data."""
        self.put(self.timers.time(), None)

    def release(self) -> None:
        """Forward everything now."""
        self._disarm()
        while self._queue:
            self._forward_next()

    def drop(self) -> int:
        """Discard the queue."""
        self._disarm()
        self._queue.clear()
        dropped, self.buffered_bytes = self.buffered_bytes, 0
        return dropped

    def update(self) -> None:
        """Reschedule the buffered data under the new attributes."""
        self._disarm()
        waiting, self._last, self.buffered_bytes = list(self._queue), 0.0, 0
        self._queue.clear()
        for _, data in waiting:
            if data is None:
                self.end()
            else:
                self.push(data)

    def _forward_next(self) -> None:
        _, data = self._queue.popleft()
        if data is None:
            self.next.end()
        else:
            self.buffered_bytes -= len(data)
            self.next.push(data)

    def _arm(self) -> None:
        if self._timer is None and self._queue and self._queue[0][0] < math.inf:
            self._timer = self.timers.call_at(self._queue[0][0], self._on_timer)

    def _disarm(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _on_timer(self) -> None:
        self._timer = None
        now = self.timers.time() + 1e-4  # a timer may fire one clock tick early
        while self._queue and self._queue[0][0] <= now:
            self._forward_next()
        self._arm()


class Latency(DelayLine):
    """Delay data by ``latency`` ± ``jitter`` ms, preserving order."""

    def push(self, data: bytes) -> None:
        """Delay each chunk from its own arrival, so that delays do not add up."""
        jitter = self.toxic.attributes["jitter"]
        delay = self.toxic.attributes["latency"] + (self.rng.uniform(-jitter, jitter) if jitter else 0.0)
        self.put(self.timers.time() + max(0.0, delay) / 1000, data)


class Bandwidth(DelayLine):
    """Limit throughput to ``rate`` KB/s (1 KB = 1,000 bytes)."""

    PIECE_S = 0.02

    def __init__(self, toxic: Toxic, timers: Timers, rng: Random, host: StageHost) -> None:
        super().__init__(toxic, timers, rng, host)
        self._free_at = 0.0

    def push(self, data: bytes) -> None:
        """Split the data into 20 ms chunks and pace them."""
        rate = self.toxic.attributes["rate"] * 1000
        if rate == 0:
            self.put(math.inf, data)
            return
        size = max(1, int(rate * self.PIECE_S))
        for start in range(0, len(data), size):
            piece = data[start : start + size]
            self._free_at = max(self._free_at, self.timers.time()) + len(piece) / rate
            self.put(self._free_at, piece)

    def update(self) -> None:
        """Restart pacing from now."""
        self._free_at = 0.0
        super().update()


class Slicer(DelayLine):
    """Split data into chunks of ``average_size`` ± ``size_variation`` bytes, ``delay`` µs apart."""

    def push(self, data: bytes) -> None:
        """Split the data and schedule the chunks."""
        attributes, start = self.toxic.attributes, 0
        due = max(self.timers.time(), self._last)
        while start < len(data):
            variation = attributes["size_variation"]
            size = max(1, attributes["average_size"] + self.rng.randint(-variation, variation))
            self.put(due, data[start : start + size])
            start += size
            due += attributes["delay"] / 1e6


class SlowClose(DelayLine):
    """Delay EOF by ``delay`` ms. Data is not delayed."""

    def push(self, data: bytes) -> None:
        """Forward data immediately."""
        self.next.push(data)

    def end(self) -> None:
        """Delay EOF."""
        self.put(self.timers.time() + self.toxic.attributes["delay"] / 1000, None)


class Hold(DelayLine):
    """Buffer everything until the toxic is removed. The stream stalls, but no data is lost."""

    def push(self, data: bytes) -> None:
        """Buffer the data indefinitely."""
        self.put(math.inf, data)

    def end(self) -> None:
        """Buffer EOF indefinitely."""
        self.put(math.inf, None)


class Timeout(Stage):
    """Blackhole the stream, and close the connection after ``timeout`` ms (0 means never).

    The pipe discards the data itself, so none reaches this stage.
    """

    def __init__(self, toxic: Toxic, timers: Timers, rng: Random, host: StageHost) -> None:
        super().__init__(toxic, timers, rng, host)
        self._timer: Cancellable | None = None
        self.update()

    def update(self) -> None:
        """Restart the timer."""
        self._disarm()
        if wait_ms := self.toxic.attributes["timeout"]:
            self._timer = self.timers.call_at(self.timers.time() + wait_ms / 1000, self.host.close)

    def release(self) -> None:
        """Close the connection, as Toxiproxy does, so that peers reconnect."""
        self._disarm()
        self.host.close()

    def close(self) -> None:
        """Cancel the timer."""
        self._disarm()

    def _disarm(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class ResetPeer(Stage):
    """Discard all data, and send RST to both sides ``timeout`` ms after the first byte."""

    def __init__(self, toxic: Toxic, timers: Timers, rng: Random, host: StageHost) -> None:
        super().__init__(toxic, timers, rng, host)
        self._timer: Cancellable | None = None

    def push(self, data: bytes) -> None:
        """Discard the data, starting the timer at the first byte."""
        self.host.discarded(len(data))
        if self._timer is None:
            wait_s = self.toxic.attributes["timeout"] / 1000
            self._timer = self.timers.call_at(self.timers.time() + wait_s, self.host.reset)

    def end(self) -> None:
        """Forward EOF only if no data was discarded."""
        if self._timer is None:
            self.next.end()

    def release(self) -> None:
        """Reset the connection now if data was discarded, because the stream is no longer intact."""
        if self._timer is not None:
            self._timer.cancel()
            self.host.reset()

    def close(self) -> None:
        """Cancel the timer."""
        if self._timer is not None:
            self._timer.cancel()


class LimitData(Stage):
    """Close the connection after forwarding ``bytes`` bytes."""

    def __init__(self, toxic: Toxic, timers: Timers, rng: Random, host: StageHost) -> None:
        super().__init__(toxic, timers, rng, host)
        self._forwarded = 0
        self._limit_reached = False

    def push(self, data: bytes) -> None:
        """Forward data up to the limit."""
        left = max(0, self.toxic.attributes["bytes"] - self._forwarded)
        self._forwarded += min(left, len(data))
        if left:
            self.next.push(data[:left])
        self.host.discarded(len(data) - min(left, len(data)))
        if len(data) >= left and not self._limit_reached:
            self._limit_reached = True
            self.host.close_at_end()
            self.next.end()

    def end(self) -> None:
        """Forward EOF, unless reaching the limit already did."""
        if not self._limit_reached:
            self.next.end()


STAGES: dict[str, type[Stage]] = {
    "latency": Latency,
    "bandwidth": Bandwidth,
    "slow_close": SlowClose,
    "timeout": Timeout,
    "reset_peer": ResetPeer,
    "slicer": Slicer,
    "limit_data": LimitData,
    "hold": Hold,
}
