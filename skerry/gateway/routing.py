"""The routing table: match a request to a route, apply the route's limits, and choose a backend and an endpoint.

A new catalog updates the table in place. Limiters, breakers and counters keep their state unless their own settings
change, and requests in flight keep the objects that they hold.

Each route has its own state for each endpoint, and a tenant controls the number of both. A namespace therefore has a
budget of `NAMESPACE_TARGETS_MAX`, beyond which its largest backends use a subset of their endpoints.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from cluster.telemetry.histogram import Histogram
from scheduler.model.networking import routes
from scheduler.model.networking.backends import Backends, PortIndex, Published, fair_limit, subset
from scheduler.model.networking.catalog import Catalog, Endpoint
from scheduler.model.networking.routes import RouteSpec
from skerry.gateway.balancers import Balancer, Member, Weighted, by_weight, make_balancer, stable_hash
from skerry.gateway.breaker import CircuitBreaker, State
from skerry.gateway.limits import Limiters, RetryBudget
from skerry.gateway.messages import Incoming, Rejected

DURATION_BOUNDS_NS: Final = tuple(
    ms * 10**6 for ms in (1, 5, 10, 25, 50, 100, 200, 250, 500, 1000, 2500, 10_000, 30_000)
)
"""The threshold of the alert ``SkerryGatewaySlow`` must be one of these."""
NAMESPACE_TARGETS_MAX: Final = 20_000
NAMESPACE_JOBS_MAX: Final = 200_000
"""How many jobs all backends of a namespace select together. Beyond it, each backend uses an equal number."""
STATUSES_MAX: Final = 24
"""How many statuses a route counts one by one. An endpoint could otherwise create 500 time series for each route."""

OnBreaker = Callable[[str, str, State, str], None]
"""Called with a route, an allocation, its breaker's new state and the reason."""


class Target(Member):
    """One port of an endpoint, as one route sees it."""

    def __init__(self, endpoint: Endpoint, port: int) -> None:
        super().__init__(endpoint.allocation)
        self.allocation = endpoint.allocation
        self.address = (endpoint.node_address, port)
        self.breaker: CircuitBreaker | None = None


class Backend(Weighted):
    """A route's backend with its ready endpoints. `service` is ``namespace/name``."""

    def __init__(self, service: str, weight: int, balancer: routes.Balancer) -> None:
        super().__init__(weight)
        self.service = service
        self.balancer: Balancer[Target] = make_balancer(balancer)
        self.targets: list[Target] = []

    def available(self, now_s: float, avoid: Sequence[Target] = ()) -> list[Target]:
        """Return the endpoints whose breakers allow a request."""
        return [t for t in self.targets if (t.breaker is None or t.breaker.allows(now_s)) and t not in avoid]


def _endpoints(
    catalog: Catalog, index: PortIndex, namespace: str, backend: routes.Backend, jobs_max: int, *, fallback: bool
) -> list[Published]:
    """Return the endpoints that a backend publishes, by job. Without a canary, `canary` means the stable ones."""
    service_port = catalog.port_of(namespace, backend)
    if service_port is None:
        return []
    service, port = service_port
    service = replace(service, jobs=service.jobs[:jobs_max])
    canary = None if backend.revision is None else backend.revision == "canary"
    lists = index.backends(service, port, canary, fallback=fallback)
    if backend.revision == "canary" and not any(lists):
        return index.backends(service, port, canary=False, fallback=fallback)
    return lists


class Route:
    """A route with the state of its limiters, balancers and breakers, and its counters."""

    def __init__(self, spec: RouteSpec, on_breaker: OnBreaker) -> None:
        self.spec = spec
        self.id = spec.id
        self.budget = RetryBudget()
        self.backends: list[Backend] = []
        self.targets: dict[tuple[str, int, str, int], Target] = {}
        """By allocation, epoch, node address and host port."""
        self.lacks_ready = True
        """Whether it has no endpoints, or only last known ones."""
        self.admitted = self.websockets = self.queued = 0
        self.responses: Counter[str] = Counter()
        self.function_starts: Counter[str] = Counter()
        self.retries: Counter[str] = Counter()
        self.durations = Histogram(DURATION_BOUNDS_NS)
        self._on_breaker = on_breaker
        self._limits: list[Limiters] = []
        self._headers: dict[bytes, bytes] = {}

    def count_response(self, status: int) -> None:
        """Count a response by its status or, beyond `STATUSES_MAX` different ones, by its class, such as ``5xx``."""
        has_room = str(status) in self.responses or len(self.responses) < STATUSES_MAX
        self.responses[str(status) if has_room else f"{status // 100}xx"] += 1

    def update(self, spec: RouteSpec, endpoints: Sequence[Backends]) -> None:
        """Take over a new version of the route, and the endpoints of each of its backends that has a weight."""
        weighted = [backend for backend in spec.backends if backend.weight]
        if spec != self.spec or not self.backends:
            self.backends = [Backend(f"{spec.namespace}/{b.service}", b.weight, spec.balancer) for b in weighted]
            # An unchanged limit keeps its state, so that editing a route does not reset its clients' allowances.
            kept = [limiters for limiters in self._limits if limiters.spec in spec.rate_limits]
            added = [Limiters(limit) for limit in spec.rate_limits if all(limit != old.spec for old in kept)]
            self.spec, self._limits = spec, kept + added
            self._headers = {name.lower().encode(): value.encode() for name, value in spec.match.headers.items()}
        before, self.targets = self.targets, {}
        self.lacks_ready = all(endpoint.last_known for published in endpoints for endpoint, _ in published)
        for backend, ready in zip(self.backends, endpoints, strict=True):
            backend.targets = []
            for endpoint, port in ready:
                key = (endpoint.allocation, endpoint.epoch, endpoint.node_address, port.host_port)
                # Reusing a target keeps its circuit breaker. Backends that select the same endpoint share one target.
                target = self.targets.setdefault(key, before.get(key) or Target(endpoint, port.host_port))
                target.weight = spec.node_weights.get(endpoint.node, 1)
                if spec.breaker != (target.breaker and target.breaker.spec):
                    report = partial(self._on_breaker, self.id, target.allocation)
                    target.breaker = CircuitBreaker(spec.breaker, report) if spec.breaker else None
                backend.targets.append(target)

    def must_queue(self, now_s: float, tried: Sequence[Target] = ()) -> bool:
        """Return whether a request has to wait: no endpoint is ready, and every last known one has failed."""
        return self.lacks_ready and not any(backend.available(now_s, tried) for backend in self.backends)

    def matches(self, request: Incoming) -> bool:
        """Return whether the request has the route's path and headers."""
        match = self.spec.match
        if match.path_type == "exact":
            on_path = request.path == match.path
        else:
            prefix = match.path.removesuffix("/")
            on_path = request.path == prefix or request.path.startswith(f"{prefix}/")
        return on_path and self._headers.items() <= request.fields.items()

    def limit(self, request: Incoming, now_s: float) -> float:
        """Count a request against all rate limits, and return its delay in seconds.

        Raises:
            Rejected: It exceeds a limit. It then counts against none.
        """
        if not self._limits:
            return 0.0
        limiters = []
        for limit in self._limits:
            header, per = limit.spec.header, limit.spec.per
            limiter = limit.find(request.header(header) if header else request.client if per == "client" else "")
            if limiter is None:
                raise Rejected("unknown-tenant", f"the tenant in {header} has no share of this route")
            limiters.append(limiter)
        if wait_s := max(limiter.retry_after_s(now_s) for limiter in limiters):
            raise Rejected("rate-limited", "the request exceeds a rate limit", wait_s)
        return max([limiter.take(now_s) for limiter in limiters])

    def hash_key(self, request: Incoming) -> int:
        """Return the request's key for consistent hashing, or 0 with another balancer."""
        if self.spec.balancer != "consistent-hash":
            return 0
        header = self.spec.hash_header
        return stable_hash(((header and request.header(header)) or request.client).encode())

    def split(self, key: int, backends: Sequence[Backend] = ()) -> Backend:
        """Choose one of `backends`, by default of all, by weight. The same hash key always gets the same backend."""
        backends = backends or self.backends
        if not key:
            return by_weight(backends)
        point = key % sum(backend.weight for backend in backends)
        return next(backend for backend in backends if (point := point - backend.weight) < 0)

    def choose(self, backend: Backend, key: int, tried: Sequence[Target], now_s: float) -> tuple[Backend, Target]:
        """Choose an endpoint of `backend`, or else of another backend. Endpoints in `tried` are the last resort.

        Raises:
            Rejected: No endpoint's breaker allows a request. The route must have endpoints.
        """
        for avoid in (tried, ()):
            targets = backend.available(now_s, avoid)
            if not targets:
                others = [other for other in self.backends if other.available(now_s, avoid)]
                if others:
                    backend = self.split(key, others)
                    targets = backend.available(now_s, avoid)
            if targets:
                return backend, backend.balancer.choose(targets, key, now_s)
        until_s = min(target.breaker.open_until_s for target in self.targets.values() if target.breaker)
        raise Rejected("circuit-open", "the circuit breakers of all endpoints are open", until_s - now_s)


class Table:
    """All routes, by ``namespace/name``."""

    def __init__(self, on_breaker: OnBreaker) -> None:
        self.routes: dict[str, Route] = {}
        self.incomplete: set[str] = set()
        """The namespaces that exceed `NAMESPACE_TARGETS_MAX`."""
        self.namespaces = 0
        """How many namespaces have routes."""
        self._on_breaker = on_breaker
        self._by_host: dict[str, list[Route]] = {}
        """In order of precedence. The host "" holds the routes for any host."""

    def update(self, catalog: Catalog) -> Iterator[Route | None]:
        """Follow a new catalog in small steps, so that the caller can serve requests between them.

        Routes are added and removed in the last step, so a request never sees a partial table.

        Yields:
            After each step, the route whose specification or targets it changed, or else None.
        """
        index = PortIndex(catalog.of_job)
        specs = sorted(catalog.routes.values(), key=_precedence)
        backend_counts = Counter(spec.namespace for spec in specs for _ in spec.backends)

        def endpoints_of(spec: RouteSpec) -> list[list[Published]]:
            """Return, for each backend that has a weight, the endpoints of each job that it selects."""
            jobs_max = max(1, NAMESPACE_JOBS_MAX // backend_counts[spec.namespace])
            find = partial(_endpoints, catalog, index, spec.namespace, jobs_max=jobs_max)
            weighted = [backend for backend in spec.backends if backend.weight]
            published = [find(backend, fallback=False) for backend in weighted]
            # A backend without endpoints leaves its share to the others, so the route falls back to the last
            # known endpoints only if none of its backends has a ready one.
            if any(of_job.has_ready for lists in published for of_job in lists):
                return published
            return [find(backend, fallback=True) for backend in weighted]

        # First count the endpoints of every backend. A namespace's backends share one budget of targets, so that it
        # cannot exhaust the gateway's memory. Only its largest backends are cut, to a common limit.
        sizes: dict[str, list[int]] = {}
        for spec in specs:
            sizes.setdefault(spec.namespace, []).extend(sum(map(len, lists)) for lists in endpoints_of(spec))
            yield None
        limits = {name: max(1, fair_limit(counts, NAMESPACE_TARGETS_MAX)) for name, counts in sizes.items()}

        # Then update the routes. Existing ones are reused, so they keep their rate limiters and circuit breakers.
        updated: dict[str, Route] = {}
        by_host: dict[str, list[Route]] = {}
        for spec in specs:
            route = updated[spec.id] = self.routes.get(spec.id) or Route(spec, self._on_breaker)
            before = (route.spec, list(route.targets)) if route.backends else None
            route.update(spec, [subset(lists, limits[spec.namespace], spec.id) for lists in endpoints_of(spec)])
            for host in spec.match.hosts or ("",):
                by_host.setdefault(host, []).append(route)
            has_changed = before != (spec, list(route.targets))
            yield route if has_changed else None

        self.routes, self._by_host, self.namespaces = updated, by_host, len(sizes)
        self.incomplete = {name for name, counts in sizes.items() if max(counts) > limits[name]}

    def match(self, request: Incoming) -> Route:
        """Return the route with the highest precedence that matches. Raises Rejected if there is none."""
        for host in _host_patterns(request.host):
            for route in self._by_host.get(host, ()):
                if route.matches(request):
                    return route
        raise Rejected("no-route", "no route matches the request")


def _precedence(spec: RouteSpec) -> tuple[bool, int, int, str]:
    match = spec.match
    return match.path_type != "exact", -len(match.path.removesuffix("/")), -len(match.headers), spec.id


def _host_patterns(host: str) -> Iterator[str]:
    """Yield what a route may list to match a host, most specific first: a.b.c, *.b.c, *.c and ""."""
    yield host
    while host := host.partition(".")[2]:
        yield f"*.{host}"
    yield ""
