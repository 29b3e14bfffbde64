"""HTTP routes: which requests a gateway sends to which services, and how it protects them.

A route corresponds to one rule of a Kubernetes HTTPRoute. Every limit in a route applies to each gateway separately.
All rules are checked on decoding, which raises `msgspec.ValidationError`.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from cluster.serialization.decoding import reuse_integer_defaults
from scheduler.model.containers.task import DataKey, ObjectName
from scheduler.model.redaction import SENSITIVE
from scheduler.model.types import Name, PortNumber

HOSTS_MAX: Final = 16
HEADERS_MAX: Final = 16
BACKENDS_MAX: Final = 16
TENANTS_MAX: Final = 256
WEIGHT_MAX: Final = 1_000_000
DURATION_MS_MAX: Final = 86_400_000

REWRITTEN_HEADERS: Final = (
    "connection",
    "content-length",
    "expect",
    "host",
    "keep-alive",
    "proxy",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
)
"""The gateway removes or replaces these before it looks at a route."""

_LABEL: Final = r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
Host = Annotated[
    str,
    Meta(
        pattern=rf"^(\*\.)?{_LABEL}(\.{_LABEL})*$(?!\n)",
        max_length=253,
        description="lowercase host name without a port, such as shop.example.com or *.example.com",
    ),
]
UrlPath = Annotated[
    str,
    Meta(
        pattern=r"^(?!.*//)(?!.*/\.\.?(/|$))/[A-Za-z0-9._~!$&'()*+,=:@/-]*$(?!\n)",
        max_length=1024,
        description="path that starts with / and has no %, ;, //, . or .. segment, such as /api",
    ),
]
HeaderName = Annotated[str, Meta(pattern=r"^[A-Za-z0-9_-]{1,128}$(?!\n)", description="header name, such as X-Tenant")]
HeaderValue = Annotated[
    str, Meta(pattern=r"^[!-~]([ -~]*[!-~])?$(?!\n)", max_length=256, description="printable ASCII text"), SENSITIVE
]
DurationMs = Annotated[int, Meta(ge=1, le=DURATION_MS_MAX)]
Balancer = Literal["round-robin", "weighted", "least-connections", "consistent-hash", "least-response-time"]
Priority = Literal["low", "normal", "high"]


def _check_visible(*headers: str | None) -> None:
    """Raise ValueError for a header that would always appear to be absent."""
    for name in headers:
        if name and name.lower() in REWRITTEN_HEADERS:
            raise ValueError(f"a route cannot use the header {name}, because the gateway rewrites it")


class Match(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The conditions that a request must all meet.

    If several routes match, the most specific host wins, then an exact path, then the longest prefix, then the most
    headers, and then the first ``namespace/name`` in alphabetical order.
    """

    hosts: Annotated[tuple[Host, ...], Meta(max_length=HOSTS_MAX)] = ()
    """The request's host must be one of these. `*.example.com` matches every subdomain. Default: any host."""
    path: UrlPath = "/"
    """The path to match. It is forwarded unchanged."""
    path_type: Literal["prefix", "exact"] = "prefix"
    """A `prefix` matches whole segments: `/api` matches `/api` and `/api/users`, but not `/apis`."""
    headers: Annotated[dict[HeaderName, HeaderValue], Meta(max_length=HEADERS_MAX)] = {}
    """Headers that the request must have, with exactly these values. Names are case-insensitive."""

    def __post_init__(self) -> None:
        """Raise ValueError if a header is listed twice, or cannot be matched."""
        _check_visible(*self.headers)
        if len(dict.fromkeys(name.lower() for name in self.headers)) < len(self.headers):
            raise ValueError("a route cannot match the same header twice")


class Backend(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A service that receives a share of the route's requests."""

    service: Name
    """A service in the route's namespace. A job with ports is a service."""
    port: PortNumber | Name | None = None
    """The number or name of a TCP port of the service. Default: its first TCP port."""
    weight: Annotated[int, Meta(ge=0, le=WEIGHT_MAX)] = 1
    """This backend receives `weight` divided by the sum of all weights. With 0, it receives nothing."""
    revision: Literal["stable", "canary"] | None = None
    """Use only the canaries of a deployment, or only the other allocations. Default: both.

    While no canary is ready, `canary` uses the other allocations.
    """


class Timeouts(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """How long the gateway waits. The timeouts apply to each attempt."""

    connect_ms: DurationMs = 1_000
    """For a connection to an endpoint."""
    response_ms: DurationMs = 30_000
    """For the response headers, from the last part of the request that the endpoint accepted."""
    idle_ms: DurationMs = 300_000
    """For the next part of a body in either direction, or the next WebSocket frame."""

    def __post_init__(self) -> None:
        reuse_integer_defaults(self)


class Retries(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """When a failed request is sent again, to another endpoint if there is one."""

    attempts: Annotated[int, Meta(ge=0, le=10)] = 2
    """The most retries of one request. 0 disables retries."""
    statuses: Annotated[tuple[Annotated[int, Meta(ge=400, le=599)], ...], Meta(max_length=16)] = (502, 503, 504)
    """The response statuses to retry. Connection errors and timeouts are retried too."""
    non_idempotent: bool = False
    """Also retry methods such as POST and PATCH after they were sent. The service may then process them twice."""
    budget_percent: Annotated[int, Meta(ge=0, le=100)] = 20
    """Retries in the last 10 seconds may be this percentage of the requests, plus `budget_min_per_second`."""
    budget_min_per_second: Annotated[int, Meta(ge=0, le=10_000)] = 10
    """Retries per second that are allowed however few requests there are."""


class Breaker(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A circuit breaker for each endpoint. Connection errors, timeouts and 5xx other than 501 and 505 count."""

    failure_percent: Annotated[int, Meta(ge=1, le=100)] = 50
    """The breaker opens when at least this percentage of the requests in the window failed."""
    window_ms: Annotated[int, Meta(ge=100, le=3_600_000)] = 10_000
    """The length of the sliding window."""
    min_requests: Annotated[int, Meta(ge=1, le=1_000_000)] = 10
    """The breaker stays closed while the window has fewer requests."""
    open_ms: DurationMs = 5_000
    """How long an open breaker rejects requests before it becomes half-open."""
    half_open_requests: Annotated[int, Meta(ge=1, le=1_000)] = 1
    """The trial requests of a half-open breaker. It closes if all succeed, and opens again if one fails."""
    connect_failures: Annotated[int, Meta(ge=1, le=1_000_000)] = 3
    """The breaker also opens after this many failed connection attempts in a row."""


class RateLimit(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A limit on the request rate at each gateway. Requests above it get status 429."""

    requests: Annotated[int, Meta(ge=1, le=1_000_000_000)]
    """The number of requests allowed per `period_ms`."""
    period_ms: DurationMs = 1_000
    """The period of `requests`, and the length of a sliding window."""
    algorithm: Literal["token-bucket", "leaky-bucket", "sliding-window"] = "token-bucket"
    """A token bucket passes a burst at once. A leaky bucket delays it to an even rate. A sliding window counts."""
    burst: Annotated[int, Meta(ge=1, le=1_000_000_000)] | None = None
    """The size of the bucket, in requests. Default: `requests`."""
    per: Literal["route", "client", "header"] = "route"
    """Count all requests together, or separately for each client address or each value of `header`."""
    header: HeaderName | None = None
    """The header that names the tenant, for `per: header`."""
    shares: Annotated[dict[HeaderValue, Annotated[int, Meta(ge=1, le=WEIGHT_MAX)]], Meta(max_length=TENANTS_MAX)] = {}
    """Divide the limit among values of `header` in proportion to these numbers.

    All other tenants together get the share of `*`. Without `*`, they get status 403.
    """

    def __post_init__(self) -> None:
        """Raise ValueError if the fields contradict each other."""
        _check_visible(self.header)
        if (self.per == "header") != (self.header is not None):
            raise ValueError("a rate limit needs both `per: header` and `header`, or neither")
        if self.shares and self.per != "header":
            raise ValueError("a rate limit with `shares` needs `per: header`")
        if self.burst is not None and self.algorithm == "sliding-window":
            raise ValueError("a sliding window has no `burst`")
        reuse_integer_defaults(self)


class Queue(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Holds requests while no backend has a ready endpoint, such as during a scale-out from zero."""

    size: Annotated[int, Meta(ge=0, le=10_000)] = 100
    """The most waiting requests. Further ones get status 503."""
    timeout_ms: Annotated[int, Meta(ge=1, le=600_000)] = 30_000
    """How long a request waits before it gets status 503."""


class Filter(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A WebAssembly module that allows, changes or answers each request. Set `module`, or `config_map` and `key`."""

    module: Annotated[str, Meta(min_length=1, max_length=12_000)] | None = None
    """The module in the text format."""
    config_map: ObjectName | None = None
    """A config map in the route's namespace that holds the module. Gateways follow its changes."""
    key: DataKey | None = None
    """The module's key in the config map."""
    env: Annotated[
        dict[
            Annotated[str, Meta(pattern=r"^[A-Za-z_][A-Za-z0-9_]{0,127}$(?!\n)", description="name such as MODE")],
            HeaderValue,
        ],
        Meta(max_length=HEADERS_MAX),
    ] = {}
    """Further variables for the module. Their values are hidden from the scope `read`."""
    timeout_ms: Annotated[int, Meta(ge=1, le=1_000)] = 100
    """How long it may run."""
    memory_bytes_max: Annotated[int, Meta(ge=1 << 16, le=64 << 20)] = 8 << 20
    """The most memory that it may use."""

    def __post_init__(self) -> None:
        """Raise ValueError unless there is exactly one source."""
        if (self.module is None) == (self.config_map is None) or (self.config_map is None) != (self.key is None):
            raise ValueError("a filter needs either `module`, or both `config_map` and `key`")


class RouteSpec(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An HTTP route."""

    name: Name
    """The route's name within its namespace."""
    namespace: Name = "default"
    """The namespace of the route and of its backends."""
    match: Match = Match()
    """The requests that the route serves. Default: all."""
    backends: Annotated[tuple[Backend, ...], Meta(min_length=1, max_length=BACKENDS_MAX)]
    """The services that receive the requests, split by weight."""
    balancer: Balancer = "round-robin"
    """How an endpoint of a backend is chosen."""
    hash_header: HeaderName | None = None
    """The header whose value `consistent-hash` uses. Without it, the key is the client's address."""
    node_weights: Annotated[dict[Name, Annotated[int, Meta(ge=1, le=1_000)]], Meta(max_length=256)] = {}
    """For the `weighted` balancer, the weight of each endpoint on a node. Other nodes have weight 1."""
    timeouts: Timeouts = Timeouts()
    """How long the gateway waits."""
    retries: Retries = Retries()
    """When a failed request is sent again."""
    breaker: Breaker | None = Breaker()
    """The circuit breaker of each endpoint. `null` disables it."""
    rate_limits: Annotated[tuple[RateLimit, ...], Meta(max_length=8)] = ()
    """Limits that a request must all pass."""
    priority: Priority = "normal"
    """An overloaded gateway rejects requests of `low` routes first, and requests of `high` routes last."""
    queue: Queue = Queue()
    """Holds requests while no backend has a ready endpoint."""
    body_bytes_max: Annotated[int, Meta(ge=0, le=1 << 50)] = 1 << 30
    """The largest request body. A larger one gets status 413."""
    filter: Filter | None = None
    """Decides on each request that has passed the rate limits. If it fails, the request is rejected."""
    ingress: Name | UnsetType = UNSET
    """The Kubernetes Ingress that it came from. Applying that Ingress removes the routes that it no longer has."""

    def __post_init__(self) -> None:
        """Raise ValueError if the fields contradict each other."""
        _check_visible(self.hash_header)
        if not any(backend.weight for backend in self.backends):
            raise ValueError("a route needs a backend with a weight above 0")
        targets = [(backend.service, backend.port, backend.revision) for backend in self.backends]
        if len(dict.fromkeys(targets)) < len(targets):
            raise ValueError("a route cannot list the same backend twice")
        if self.hash_header is not None and self.balancer != "consistent-hash":
            raise ValueError("`hash_header` needs `balancer: consistent-hash`")
        if self.node_weights and self.balancer != "weighted":
            raise ValueError("`node_weights` needs `balancer: weighted`")

    @property
    def id(self) -> str:
        """``namespace/name``."""
        return f"{self.namespace}/{self.name}"
