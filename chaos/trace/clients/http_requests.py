"""The HTTP requests that a scenario sent through the gateway, from its `http` events."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from chaos.trace.clients.writes import percentile
from chaos.trace.events import Event, Trace


class HttpRequest(Struct, frozen=True):
    """A request. `event` marks its end, and `error`, such as ``status 503`` or ``timeout``, is "" on success."""

    event: Event
    run: str
    error: str
    latency_ms: float

    @property
    def sent_s(self) -> float:
        """When it was sent, in Unix seconds."""
        return self.event.t - self.latency_ms / 1000


def http_requests(trace: Trace) -> list[HttpRequest]:
    """Return all requests in the order in which they were sent."""
    found = [
        HttpRequest(event, event.text("run"), event.text("error"), ms)
        for event in trace.kind("http")
        if isinstance(ms := event.get("latency_ms"), int | float) and 0 <= ms < 1e12
    ]
    return sorted(found, key=lambda request: request.sent_s)


def latency_percentile_ms(requests: Sequence[HttpRequest], percent: int) -> float:
    """Return the nearest-rank percentile of at least one request. A failed one counts with the time until it failed."""
    return percentile((request.latency_ms for request in requests), percent) or 0
