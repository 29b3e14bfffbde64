"""The gateway's Prometheus metrics. They are read from its state on each scrape."""

from __future__ import annotations

from collections.abc import Iterator
from typing import get_args

from prometheus_client.core import Metric

from cluster.telemetry.metrics import family, histogram_family
from skerry.gateway.breaker import State
from skerry.gateway.proxy import Proxy


def gateway_metrics(proxy: Proxy, *, connections: int, refused: int = 0, catalog_age_s: float) -> Iterator[Metric]:
    """Yield all metrics of a gateway."""
    routes = proxy.table.routes.items()
    yield family(
        "gateway_requests",
        "Routed requests by status; 499 if the client disconnected first",
        (((name, status), count) for name, route in routes for status, count in route.responses.items()),
        labels=("route", "status"),
        counts=True,
    )
    yield histogram_family(
        "gateway_request_seconds",
        "Time from a request's arrival to its response headers, with queueing and retries",
        (((name,), route.durations) for name, route in routes),
        labels=("route",),
    )
    yield family(
        "gateway_errors",
        "Error responses that the gateway made itself; the route is empty if none matched",
        proxy.errors.items(),
        labels=("route", "code"),
        counts=True,
    )
    yield family(
        "gateway_retries",
        "Failed attempts that were retried, or that were not because they were over-budget",
        (((name, outcome), route.retries[outcome]) for name, route in routes for outcome in ("retried", "over-budget")),
        labels=("route", "decision"),
        counts=True,
    )
    yield family(
        "gateway_function_starts",
        "Responses of functions, by whether their instance was warm or cold",
        (((name, start), count) for name, route in routes for start, count in route.function_starts.items()),
        labels=("route", "start"),
        counts=True,
    )
    states = {
        name: [target.breaker.state if target.breaker else "closed" for target in route.targets.values()]
        for name, route in routes
    }
    yield family(
        "gateway_endpoints",
        "Ready endpoints by the state of their circuit breaker",
        (((name, state), found.count(state)) for name, found in states.items() for state in get_args(State)),
        labels=("route", "breaker"),
    )
    yield family(
        "gateway_queued_requests",
        "Requests that wait for a ready endpoint",
        (((name,), route.queued) for name, route in routes),
        labels=("route",),
    )
    yield family(
        "gateway_refused_connections",
        "Connections closed at once, because --connections-max were busy",
        [((), refused)],
        counts=True,
    )
    for name, help_text, value in (
        ("active_requests", "Requests in progress, without open WebSockets", proxy.shedder.active),
        ("active_requests_limit", "The most requests in progress", proxy.shedder.capacity),
        ("connections", "Open client connections", connections),
        ("catalog_age_seconds", "Time since a replica confirmed the catalog, or since the start", catalog_age_s),
    ):
        yield family(f"gateway_{name}", help_text, [((), value)])
