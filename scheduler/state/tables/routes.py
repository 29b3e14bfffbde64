"""HTTP routes, and the rules that keep one namespace from taking another's requests.

A host belongs to the namespaces that have a route for it, as in OpenShift's router. A token can add a route for a host
only if it includes all of them. Paths are no boundary, because the paths of one host share cookies and an origin.
"""

from __future__ import annotations

from scheduler.engine.rules.resources import Amounts
from scheduler.model.commands import PutRoute, RemoveRoute
from scheduler.model.limits import ROUTE_BYTES_MAX
from scheduler.model.networking.routes import Match, RouteSpec
from scheduler.model.types import job_id
from scheduler.state.pages import Section
from scheduler.state.results import ServiceResult
from scheduler.state.tables.usage import OVER_LIMIT, ChargedRows, LimitUsage, encoded_bytes

Rejection = tuple[str, str, str]
"""(code, message, hint)."""


class RouteTable:
    """All routes, by ``namespace/name``."""

    def __init__(self, usage: LimitUsage) -> None:
        self.named: ChargedRows[RouteSpec] = ChargedRows(RouteSpec, lambda route: route.id, usage, _charge)
        self.changed = False
        """Whether a route changed since the catalog was last updated."""
        self.gateways_changed = False
        """Whether the gateways' addresses, which a feature stores, changed since the catalog was last updated."""

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections by name."""
        return {"routes": self.named.rows}


def put_route(table: RouteTable, index: int, command: PutRoute) -> ServiceResult:
    """Create or replace a route. If it is rejected, the previous one stays in effect."""
    spec = command.spec
    before = table.named.get(spec.id)
    if before == spec:
        return ServiceResult(index=index, outcome="unchanged")
    others = [route for route in table.named if route.id != spec.id]
    rejection = _over_limit(table, spec)
    if before is None or before.match != spec.match:  # a namespace may edit a route that an operator granted it
        rejection = rejection or _conflict(spec, others, command.token_namespaces)
    if rejection:
        code, message, hint = rejection
        return ServiceResult(index=index, code=code, message=message, hint=hint)
    table.named.put(spec)
    table.changed = True
    return ServiceResult(index=index, outcome="created" if before is None else "replaced")


def remove_route(table: RouteTable, index: int, command: RemoveRoute) -> ServiceResult:
    """Remove a route, if it exists."""
    name = job_id(command.namespace, command.name)
    if name not in table.named:
        return ServiceResult(index=index, outcome="unchanged")
    table.named.remove(name)
    table.changed = True
    return ServiceResult(index=index, outcome="removed")


def _charge(spec: RouteSpec) -> tuple[str, Amounts]:
    return spec.namespace, {"routes": 1, "route-bytes": encoded_bytes(spec)}


def _over_limit(table: RouteTable, spec: RouteSpec) -> Rejection | None:
    if (size := encoded_bytes(spec)) > ROUTE_BYTES_MAX:
        return "bad-route", f"the route has {size} bytes, but the limit is {ROUTE_BYTES_MAX}", "list fewer shares"
    excess = table.named.excess(spec)
    return None if excess is None else (OVER_LIMIT, excess.message, excess.hint)


def _conflict(spec: RouteSpec, others: list[RouteSpec], token_namespaces: tuple[str, ...]) -> Rejection | None:
    hosts = spec.match.hosts
    if token_namespaces and not hosts:
        message = "match.hosts: a route for all hosts needs a token that is not limited to namespaces"
        return "hosts-required", message, "list the route's hosts"
    for other in others:
        if other.namespace == spec.namespace:
            continue
        if token_namespaces and other.namespace not in token_namespaces:
            for host in hosts:
                if any(_overlap(host, taken) for taken in other.match.hosts):
                    hint = "use another host, or have an operator apply the route with a token for both namespaces"
                    return "host-taken", f"match.hosts: {host} overlaps with a host of another namespace", hint
        elif _same_requests(spec.match, other.match):
            message = f"match: route {other.id} already has the same host, path and headers"
            return "host-taken", message, "change the match, or remove that route first"
    return None


def _overlap(first: str, second: str) -> bool:
    """Return whether some host name matches both patterns."""
    pairs = (first, second), (second, first)
    return first == second or any(wide.startswith("*") and narrow.endswith(wide[1:]) for wide, narrow in pairs)


def _same_requests(first: Match, second: Match) -> bool:
    """Return whether, for some request, neither match is more specific than the other."""

    def rest(match: Match) -> tuple[str, str, dict[str, str]]:
        path = match.path if match.path_type == "exact" else match.path.rstrip("/")
        return path, match.path_type, {name.lower(): value for name, value in match.headers.items()}

    same_host = first.hosts == second.hosts or any(host in second.hosts for host in first.hosts)
    return same_host and rest(first) == rest(second)
