"""Checkers for the service catalog that replicas publish to nodes.

Simulated agents trace each catalog that they accept. A catalog describes the state at its log index, so the checkers
replay the committed changes up to that index and compare. Comparing at the time of delivery would need a bound on the
delay, which no partition allows. The fuzzer's `CatalogOracle` covers delivery, once all faults are healed.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from msgspec import Struct

from chaos.checkers.agent_processes import AttemptId, attempt_of
from chaos.checkers.base import Finding, Verdict
from chaos.checkers.scheduler.placement import committed_changes, has_complete_log
from chaos.trace.events import Event, Incarnation, Trace
from chaos.trace.migrations import COMMITTED_PHASES
from scheduler.model.provisional import is_provisional

READY, UNREADY, TERMINATING, LAST_KNOWN = "ready", "unready", "terminating", "last-known"


class _Endpoint(Struct, frozen=True):
    node: str
    address: str
    ports: str
    state: str


class _Catalog(Struct, frozen=True):
    """A node's catalog after one update, and the update before it in the same agent process."""

    event: Event
    previous: Event | None
    endpoints: dict[AttemptId, _Endpoint]
    services: dict[str, str]


@dataclass(slots=True)
class _Attempt:
    """A live attempt in the committed state.

    Attributes:
        state: The last reported state, or `placed`, `adopted` or `lost`.
        changed: The event that set `state`.
        stopped: An event that ordered it to stop. Not every stop order can be derived from the trace.
        was_ready: Whether its last report said so. An adopted attempt may have been reported to a fork.
        unready_index: The index of the report with which it last ceased to be ready.
        restart_indexes: Where exits and restarts were reported, since a probe last stopped one of its containers.
        is_surplus: Whether it was replaced while its node was lost.
    """

    bound: Event
    state: str
    changed: Event
    stopped: Event | None = None
    was_ready: bool = False
    unready_index: int = 0
    restart_indexes: tuple[int, ...] = ()
    is_surplus: bool = False


def published_endpoints(trace: Trace) -> Finding:
    """Check that a node's catalog lists the committed endpoints at its index, and never goes back to an older index.

    An endpoint is ready only if its attempt was reported as ready, has no stop order and is not on a lost node. It has
    the node and ports of its placement, and the address with which its process started. It is last known only if it was
    ready or restarting when its node was lost and has not been reported since, or if it is a ready surplus copy.
    """
    verdict = Verdict("published-endpoints")
    addresses: dict[AttemptId, list[str]] = {}
    for event in trace.kind("run"):
        if event.get("do") == "began" and event.text("address"):
            addresses.setdefault(attempt_of(event), []).append(event.text("address"))
    live: dict[AttemptId, _Attempt] = {}
    lost_nodes: set[str] = set()
    changes = committed_changes(trace, "place", "status", "node", "job", "preempt", "migrate", "restart")
    for catalog, due in _replay(trace, verdict, changes):
        for change in due:
            _apply(live, lost_nodes, change)
        event, previous = catalog.event, catalog.previous
        verdict.checked += 1
        if previous is not None and _version(event) < _version(previous):
            text = f"the catalog of {event.n} went back from index {_version(previous)[1]} to {_version(event)[1]}"
            verdict.violated(text, previous, event)
        for key in catalog.endpoints | live:
            if key not in catalog.endpoints and not _must_list(event, key):
                continue
            attempt = live.get(key)
            if problem := _endpoint_problem(catalog.endpoints.get(key), attempt, addresses.get(key, [])):
                evidence = [] if attempt is None else [attempt.bound, attempt.stopped or attempt.changed]
                text = f"in the catalog of {event.n} at index {event.number('index')}, {key[0]} (epoch {key[1]})"
                verdict.violated(f"{text} {problem}", event, *evidence)
    return verdict.finding("no node traced a catalog")


def _must_list(catalog: Event, key: AttemptId) -> bool:
    """A partial catalog may lack the jobs that its node does not follow. Whatever it lists must still be current."""
    return catalog.get("followed") is None or key[0].rpartition(".")[0] in catalog.sequence("followed")


def _endpoint_problem(endpoint: _Endpoint | None, attempt: _Attempt | None, addresses: list[str]) -> str:
    """Return how an attempt's entry in a catalog contradicts the committed state, or ""."""
    if attempt is None:
        return "is listed, but is not a live attempt"
    ports = ",".join(sorted(map(str, attempt.bound.sequence("ports"))))
    if endpoint is None:
        # A cluster may be set not to list jobs without ports.
        return "is missing" if ports else ""
    if (endpoint.node, endpoint.ports) != (attempt.bound.text("node"), ports):
        return f"has the ports [{endpoint.ports}] on {endpoint.node}, unlike its placement"
    if endpoint.state == LAST_KNOWN:
        return _last_known_problem(attempt)
    if endpoint.state != TERMINATING and (attempt.stopped is not None or attempt.state == "lost"):
        return f"is {endpoint.state}, although {'its node is lost' if attempt.stopped is None else 'it must stop'}"
    if endpoint.state == UNREADY and attempt.state == "running":
        return "is not ready, although it was reported as ready"
    if endpoint.state == READY and attempt.state not in ("running", "adopted"):
        return f"is ready, although its state is {attempt.state}"
    if endpoint.state == READY and addresses and endpoint.address not in addresses:
        return f"has the address {endpoint.address!r}, but its process has {addresses[-1]}"
    return ""


def _last_known_problem(attempt: _Attempt) -> str:
    """Return why a catalog must not offer this attempt as a last known endpoint, or ""."""
    if attempt.state not in ("lost", "unknown") and not (attempt.is_surplus and attempt.state == "running"):
        return f"is last known, although its state is {attempt.state}"
    if attempt.stopped is not None and attempt.stopped.k == "job":
        return "is last known, although its job was stopped"
    if attempt.was_ready or attempt.unready_index in attempt.restart_indexes:
        return ""
    return "is last known, although it was not ready when its node was lost"


def fenced_never_last_known(trace: Trace) -> Finding:
    """Check that no catalog offers an `on_disconnect: stop` attempt as a last known endpoint."""
    verdict = Verdict("fenced-never-last-known")
    fenced = {attempt_of(event): event for event in trace.kind("run") if event.get("on_disconnect") == "stop"}
    for event in trace.kind("catalog"):
        for allocation, epoch, *_, state in event.rows("endpoints", str, int, str, str, str, str):
            verdict.checked += 1
            if state == LAST_KNOWN and (allocation, epoch) in fenced:
                text = f"the catalog of {event.n} has {allocation} (epoch {epoch}) as last known, although it is fenced"
                verdict.violated(text, fenced[allocation, epoch], event)
    return verdict.finding("no catalog had an endpoint")


def _apply(live: dict[AttemptId, _Attempt], lost_nodes: set[str], event: Event) -> None:
    """Apply a committed change to the live attempts, which are the model that catalogs are compared with."""
    match event.k:
        case "place" if event.get("do") == "bind":
            _apply_bind(live, lost_nodes, event)
        case "place" if event.get("do") == "release":
            live.pop(attempt_of(event), None)
        case "status":
            _apply_reports(live, event)
        case "restart":
            _apply_restart(live, event)
        case "node" if event.get("do") == "lost":
            lost_nodes.add(event.text("node"))
            for attempt in _on_node(live, event.text("node")):
                attempt.state, attempt.changed = "lost", event
        case "node" if event.get("do") == "register":
            lost_nodes.discard(event.text("node"))
            # The node is back, but only its next report tells whether an attempt has survived.
            for attempt in _on_node(live, event.text("node")):
                if attempt.state == "lost":
                    attempt.state, attempt.changed = "unknown", event
        case "job" | "preempt" | "migrate":
            # An attempt with a stop order stays live, as a terminating endpoint, until it is released.
            for attempt in _ordered_to_stop(live, event):
                attempt.stopped = attempt.stopped or event


def _apply_bind(live: dict[AttemptId, _Attempt], lost_nodes: set[str], event: Event) -> None:
    """Add an attempt. The attempts that it replaces on lost nodes may still run, so they become surplus copies."""
    for (allocation, _), older in live.items():
        if allocation == event.text("allocation") and older.bound.text("node") in lost_nodes:
            older.is_surplus = True
    is_adopted = is_provisional(event.number("epoch"))
    state = "adopted" if is_adopted else "placed"
    live[attempt_of(event)] = _Attempt(bound=event, state=state, changed=event, was_ready=is_adopted)


def _apply_reports(live: dict[AttemptId, _Attempt], event: Event) -> None:
    for allocation, epoch, _, state in event.rows("reports", str, int, int, str):
        if (attempt := live.get((allocation, epoch))) is not None:
            attempt.state, attempt.changed = state, event
            if attempt.was_ready:
                attempt.unready_index = event.number("index")
            attempt.was_ready = state == "running"


def _apply_restart(live: dict[AttemptId, _Attempt], event: Event) -> None:
    """Record a restart. An attempt that is unready only for that may become last known, unless it failed a probe."""
    failed_probe = event.get("why") == "unhealthy"
    for attempt in _on_node(live, event.text("node")):
        if attempt.bound.text("allocation") == event.text("allocation"):
            attempt.restart_indexes = () if failed_probe else (*attempt.restart_indexes, event.number("index"))


def _ordered_to_stop(live: dict[AttemptId, _Attempt], event: Event) -> list[_Attempt]:
    """Return the attempts that a change certainly orders to stop."""
    match event.k:
        case "job" if event.get("do") == "stop":
            return [attempt for attempt in live.values() if attempt.bound.text("job") == event.text("job")]
        case "preempt":
            # A victim that is being migrated has a second attempt, on another node.
            on_node = _on_node(live, event.text("node"))
            return [attempt for attempt in on_node if attempt.bound.text("allocation") in event.sequence("victims")]
        case "migrate" if event.get("do") in COMMITTED_PHASES:
            source = event.text("allocation"), event.number("source_epoch")
            return [live[source]] if source in live else []
    return []


def _on_node(live: dict[AttemptId, _Attempt], node: str) -> list[_Attempt]:
    return [attempt for attempt in live.values() if attempt.bound.text("node") == node]


def published_services(trace: Trace) -> Finding:
    """Check that a node's catalog gives each service the virtual IP that it owned at the catalog's index."""
    verdict = Verdict("published-services")
    assigned: dict[str, Event] = {}
    for catalog, due in _replay(trace, verdict, committed_changes(trace, "address")):
        for change in due:
            assigned[change.text("owner")] = change
        for service, address in catalog.services.items():
            verdict.checked += 1
            latest = assigned.get(service)
            if latest is None or (latest.get("do"), latest.text("address")) != ("assign", address):
                event = catalog.event
                text = f"in the catalog of {event.n} at index {event.number('index')}, {service} has the virtual IP"
                verdict.violated(f"{text} {address}, which it does not own", event, *filter(None, [latest]))
    return verdict.finding("no catalog had a service with a virtual IP")


def _replay(trace: Trace, verdict: Verdict, changes: list[Event]) -> Iterator[tuple[_Catalog, list[Event]]]:
    """Yield the catalogs by index, each with the committed changes between the previous one and itself."""
    catalogs = trace.derive(_catalogs)
    if catalogs and not has_complete_log(trace):
        verdict.unknown("the trace may lack committed changes")
        return
    position = 0
    for catalog in catalogs:
        first = position
        while position < len(changes) and changes[position].number("index") <= catalog.event.number("index"):
            position += 1
        yield catalog, changes[first:position]


def _catalogs(trace: Trace) -> list[_Catalog]:
    """Rebuild every catalog from the differences in the trace, and sort them by index."""
    latest: dict[Incarnation, _Catalog] = {}
    catalogs = []
    for event in trace.kind("catalog"):
        if trace.incarnations[event.n, event.inc].gap:
            continue
        before = latest.get((event.n, event.inc))
        endpoints, services = (dict(before.endpoints), dict(before.services)) if before else ({}, {})
        for allocation, epoch in event.rows("gone_endpoints", str, int):
            endpoints.pop((allocation, epoch), None)
        for allocation, epoch, *fields in event.rows("endpoints", str, int, str, str, str, str):
            endpoints[allocation, epoch] = _Endpoint(*fields)
        services.update(event.rows("services", str, str))
        services = {service: address for service, address in services.items() if address}
        latest[event.n, event.inc] = _Catalog(event, before.event if before else None, endpoints, services)
        catalogs.append(latest[event.n, event.inc])
    return sorted(catalogs, key=lambda catalog: catalog.event.number("index"))


def _version(event: Event) -> tuple[int, int]:
    return event.number("generation"), event.number("index")
