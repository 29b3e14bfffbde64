"""Toxics (Toxiproxy's term for network faults): validation of their JSON, and their implementations.

Each toxic is implemented as a `Stage` that delays, splits or drops the bytes of one direction of one connection,
without reordering them. Unlike Toxiproxy, unknown attributes are rejected, so that a typo cannot silently disable a
fault.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from random import Random
from typing import Any, Literal, Protocol

import msgspec
from msgspec import Struct

from cluster.faults.effects import LinkEffect

Stream = Literal["upstream", "downstream"]
"""``upstream`` is client to server; ``downstream`` is server to client."""
STREAMS: tuple[Stream, ...] = ("upstream", "downstream")

# Toxic type -> attribute -> (default, maximum).
ATTRIBUTES: dict[str, dict[str, tuple[int, int]]] = {
    "latency": {"latency": (0, 3_600_000), "jitter": (0, 3_600_000)},  # ms
    "bandwidth": {"rate": (0, 1 << 30)},  # KB/s; 0 lets nothing through
    "slow_close": {"delay": (0, 3_600_000)},  # ms
    "timeout": {"timeout": (0, 86_400_000)},  # ms; 0 = blackhole until removed
    "reset_peer": {"timeout": (0, 3_600_000)},  # ms after the first byte
    "slicer": {"average_size": (1, 1 << 30), "size_variation": (0, 1 << 30), "delay": (0, 3_600_000_000)},  # bytes, µs
    "limit_data": {"bytes": (0, 1 << 50)},
    "hold": {},  # Skerry extension: buffers data until the toxic is removed
}

NAME_LENGTH_MAX = 128


class BadRequest(ValueError):
    """The JSON is not a valid proxy or toxic."""


class Toxic(Struct):
    """One fault in one stream of one proxy."""

    name: str
    type: str
    stream: Stream
    toxicity: float
    attributes: dict[str, int]

    def is_blackhole(self) -> bool:
        """Return whether this toxic drops all traffic."""
        return self.type == "timeout"

    def to_json(self) -> dict[str, Any]:
        """Return the toxic as the API's JSON object."""
        return msgspec.to_builtins(self)  # type: ignore[no-any-return]


def effect_of(kind: str, attributes: dict[str, int]) -> LinkEffect:
    """Return the effect of a toxic. It is empty for a toxic that `LinkEffect` cannot express."""
    match kind:
        case "latency":
            return LinkEffect(latency_ms=attributes["latency"], jitter_ms=attributes["jitter"])
        case "bandwidth" if attributes["rate"]:
            return LinkEffect(bytes_per_s=1000 * attributes["rate"])
        case "hold" | "bandwidth":
            return LinkEffect(hold=True)
    return LinkEffect(cut=kind == "timeout", reset=kind == "reset_peer")


def _integer(value: Any, name: str) -> int:
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    if isinstance(value, bool) or not isinstance(value, int):
        raise BadRequest(f"attribute {name} must be a whole number")
    return value


def check_attributes(kind: str, given: Any, base: dict[str, int] | None = None) -> dict[str, int]:
    """Validate the `given` attributes, and merge them over `base` and the defaults for `kind`."""
    known = ATTRIBUTES[kind]
    if given is None:
        given = {}
    if not isinstance(given, dict):
        raise BadRequest("attributes must be an object")
    result = {name: default for name, (default, _) in known.items()} | (base or {})
    for name, value in given.items():
        if name not in known:
            raise BadRequest(f"unknown attribute {name!r} of {kind}; it has: {', '.join(known) or 'none'}")
        number, largest = _integer(value, name), known[name][1]
        if not 0 <= number <= largest:
            raise BadRequest(f"attribute {name} must lie in 0..{largest}")
        result[name] = number
    if kind == "slicer" and (result["average_size"] < 1 or result["size_variation"] >= result["average_size"]):
        raise BadRequest("slicer needs average_size of at least 1 and size_variation below it")
    return result


def check_toxicity(value: Any) -> float:
    """Validate a toxicity: the probability that the toxic affects a connection."""
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= 1:
        raise BadRequest("toxicity must be a number in 0..1")
    return float(value)


def check_name(value: Any, what: str) -> str:
    """Validate a name for use in a URL and a metric label."""
    if not isinstance(value, str) or not value:
        raise BadRequest(f"missing required field: {what}")
    if len(value) > NAME_LENGTH_MAX or not value.isprintable() or "/" in value:
        raise BadRequest(f"{what} must be at most {NAME_LENGTH_MAX} printable characters without '/'")
    return value


def parse_toxic(given: Any) -> Toxic:
    """Parse the body of a create-toxic request. Raises BadRequest."""
    if not isinstance(given, dict):
        raise BadRequest("a toxic must be an object")
    kind = given.get("type")
    if kind not in ATTRIBUTES:
        raise BadRequest("invalid toxic type")
    stream = given.get("stream") or "downstream"
    if stream not in STREAMS:
        raise BadRequest("stream was invalid, can be either upstream or downstream")
    unknown = sorted(set(given) - {"type", "stream", "name", "toxicity", "attributes"})
    if unknown:
        raise BadRequest(f"unknown field {unknown[0]!r} of a toxic")
    return Toxic(
        name=check_name(given.get("name") or f"{kind}_{stream}", "name"),
        type=kind,
        stream=stream,
        toxicity=check_toxicity(given.get("toxicity", 1.0)),
        attributes=check_attributes(kind, given.get("attributes")),
    )


def parse_address(value: Any, what: str) -> tuple[str, int]:
    """Parse ``host:port``. Raises BadRequest."""
    if not isinstance(value, str) or not value:
        raise BadRequest(f"missing required field: {what}")
    host, colon, port = value.rpartition(":")
    if not colon or not port.isascii() or not port.isdigit() or int(port) > 65535:
        raise BadRequest(f"{what} must be host:port, not {value[:80]!r}")
    return host.strip("[]") or "0.0.0.0", int(port)  # noqa: S104  (":8474" means every address, as in Toxiproxy)


class ProxySpec(Struct):
    """The configuration of one proxy."""

    name: str
    listen: str
    upstream: str
    enabled: bool


def parse_proxy(given: Any) -> ProxySpec:
    """Parse the body of a create-proxy request. Raises BadRequest."""
    if not isinstance(given, dict):
        raise BadRequest("a proxy must be an object")
    enabled = given.get("enabled")
    if enabled is None:
        enabled = True
    if not isinstance(enabled, bool):
        raise BadRequest("enabled must be true or false")
    unknown = sorted(set(given) - {"name", "listen", "upstream", "enabled", "toxics"})
    if unknown:
        raise BadRequest(f"unknown field {unknown[0]!r} of a proxy")
    name = check_name(given.get("name"), "name")
    upstream = given.get("upstream")
    parse_address(upstream, "upstream")
    listen = given.get("listen") or "127.0.0.1:0"
    parse_address(listen, "listen")
    return ProxySpec(name=name, listen=str(listen), upstream=str(upstream), enabled=enabled)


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
        self._timer: Cancellable | None = None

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
        self._disarm()
        self.drop()

    def _disarm(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class DelayLine(Stage):
    """Base class of stages that queue data until a due time."""

    def __init__(self, toxic: Toxic, timers: Timers, rng: Random, host: StageHost) -> None:
        super().__init__(toxic, timers, rng, host)
        self._queue: deque[tuple[float, bytes | None]] = deque()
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

    _free_at = 0.0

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


class ResetPeer(Stage):
    """Discard all data, and send RST to both sides ``timeout`` ms after the first byte."""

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


class LimitData(Stage):
    """Close the connection after forwarding ``bytes`` bytes."""

    _forwarded = 0
    _limit_reached = False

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
