"""Checkers for placement: capacity, ports, quotas, eligibility, single binding and deterministic apply."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import groupby, islice
from operator import eq
from typing import Any

from chaos.checkers.agent_processes import AttemptId, attempt_of
from chaos.checkers.base import REFS_MAX, Finding, Rule, Verdict
from chaos.trace.attempts import ReplicaOrdinals
from chaos.trace.capacity import Allocatable
from chaos.trace.events import Event, Incarnation, Trace
from chaos.trace.faults import known_faults
from chaos.trace.migrations import COMMITTED_PHASES, is_destination
from chaos.trace.provisional import fork_events, is_adopted_between, log_position
from chaos.trace.raft_state import STATE_REPLACED, AppliedRanges, snapshot_installs
from scheduler.model.networking.catalog import DYNAMIC_PORTS
from scheduler.model.provisional import is_provisional

Fields = dict[str, Any]

APPLIED_KINDS = (
    "job",
    "volume",
    "status",
    "place",
    "node",
    "preempt",
    "roll",
    "pool",
    "namespace",
    "address",
    "autoscale",
    "gateway",
    "booking",
    "deadline",
    "migrate",
    "keep",
    "uncharge",
    "rebalance",
    "live-drain",
    "hold-released",
    "restart",
    "reserve",
    "quarantine",
)
PLAN_DELAY_S = 1.0
"""Time allowed between planning a placement and applying it."""
"""Event kinds that a replica traces when it applies an entry."""

_QUOTAS = {"cpu_millicores": "cpu", "memory_bytes": "memory"}


def _applied(trace: Trace) -> dict[Incarnation, list[Event]]:
    """Return the changes that each incarnation applied, in order. Incarnations with trace gaps are omitted.

    A snapshot install starts a new stream, keyed "incarnation#event", because entries may then be applied again.
    """
    streams: dict[Incarnation, list[Event]] = {}
    replaced = {event.ref: event for events in snapshot_installs(trace).values() for event in events}
    now: dict[Incarnation, Incarnation] = {}
    for event in trace.kind(*APPLIED_KINDS, *(["disk"] if replaced else [])):
        incarnation = (event.n, event.inc)
        if event.k == "disk":
            if event.ref in replaced:
                now[incarnation] = (event.n, f"{event.inc}#{event.i}")
        elif event.number("index") > 0 and not trace.incarnations[incarnation].gap:
            streams.setdefault(now.get(incarnation, incarnation), []).append(event)
    for events in streams.values():
        events.sort(key=lambda e: e.i)
    return streams


def applied_streams(trace: Trace, *kinds: str) -> dict[Incarnation, list[Event]]:
    """Return the applied changes of these kinds, by incarnation."""
    assert set(APPLIED_KINDS).issuperset(kinds), "these event kinds are not traced on apply"
    found = {
        incarnation: [event for event in events if event.k in kinds]
        for incarnation, events in trace.derive(_applied).items()
    }
    return {incarnation: events for incarnation, events in found.items() if events}


def applied_from_start(trace: Trace, *kinds: str) -> list[tuple[Incarnation, list[Event]]]:
    """Return each incarnation's applied changes from index 1 until it exits or installs a snapshot.

    On a long-lived cluster, every replica may have started from a snapshot. A run's changes are then joined from all.
    """
    views = applied_streams(trace, *kinds).items()
    streams = sorted((incarnation, events) for incarnation, events in views if "#" not in incarnation[1])
    if trace.is_compacted and len(streams) < len(views) and trace.derive(has_complete_log):
        joined = committed_changes(trace, *kinds)
        if all(len(events) < len(joined) for _, events in streams):
            streams.append(((joined[-1].n, joined[-1].inc), joined))
    return streams


def committed_changes(trace: Trace, *kinds: str) -> list[Event]:
    """Return the changes of these kinds in log order, each index as one incarnation applied it.

    `deterministic-apply` checks that it does not matter which one. See `has_complete_log` for missing indexes.
    """
    by_index: dict[int, list[Event]] = {}
    for events in applied_streams(trace, *kinds).values():
        for index, changes in groupby(events, lambda event: event.number("index")):
            # A killed replica may have traced only part of its last index.
            by_index[index] = max(by_index.get(index, []), list(changes), key=len)
    return [event for index in sorted(by_index) for event in by_index[index]]


def has_complete_log(trace: Trace) -> bool:
    """Return whether every index up to the last was applied by an incarnation whose trace has no gaps."""
    applies = [event for event in trace.kind("apply") if not trace.incarnations[event.n, event.inc].gap]
    reached = 0
    for first, last in sorted((event.number("first"), event.number("index")) for event in applies):
        if first > reached + 1:
            return False
        reached = max(reached, last)
    return reached >= max((event.number("index") for event in trace.kind("apply")), default=1)


class _Node:
    """The resources and ports allocated on one node."""

    def __init__(self) -> None:
        self.registered: Event | None = None
        self.address = ""
        self.numa_memory: Sequence[int] = ()
        self.allocated: dict[str, Event] = {}
        self.totals: Counter[str] = Counter()
        self.ports: dict[int | str, Event] = {}

    def allocate(self, event: Event) -> None:
        """Allocate an attempt's resources and ports."""
        self.release(event)
        self.allocated[_attempt(event)] = event
        self._add(event, 1)
        for port in _ports(event):
            self.ports[port] = event

    def release(self, event: Event) -> None:
        """Free an attempt's resources and ports."""
        allocated = self.allocated.pop(_attempt(event), None)
        if allocated is not None:
            self._add(allocated, -1)
            for port in _ports(allocated):
                if self.ports.get(port) is allocated:
                    del self.ports[port]

    def _add(self, event: Event, sign: int) -> None:
        for resource, value in event.mapping("requests").items():
            self.totals[resource] += sign * value if isinstance(value, int) else 0


def _ports(event: Event) -> list[int | str]:
    """Return the event's ports: a number for TCP, otherwise a string such as "53/UDP"."""
    ports = [p[-1] if isinstance(p, list | tuple) and p else p for p in event.sequence("ports")]
    return [port for port in ports if isinstance(port, int | str)]


def _attempt(event: Event) -> str:
    return f"{event.text('allocation')}@{event.number('attempt')}"


def capacity(trace: Trace) -> Finding:
    """Check that no node, NUMA node or GPU is ever over-allocated, and that no port or CPU is allocated twice.

    The total may reach the node's capacity times its pool's overcommit factor. A single request may not exceed the
    physical capacity.
    """
    verdict = Verdict("capacity")
    for incarnation, events in applied_from_start(trace, "place", "node", "pool"):
        nodes, allocatable = dict[str, _Node](), Allocatable()
        for event in events:
            if event.k in ("node", "pool"):
                allocatable.update(event)
            if event.k == "pool":
                continue
            node = nodes.setdefault(event.text("node"), _Node())
            if event.k == "node":
                node.registered, node.address = event, event.text("address") or node.address
                node.numa_memory = event.sequence("numa_memory") or node.numa_memory  # a change of labels omits it
            elif event.get("do") == "release":
                node.release(event)
            elif event.get("do") == "bind":
                verdict.checked += 1
                _check_ports(verdict, node, event, nodes.values())
                node.allocate(event)
                _check_fit(verdict, incarnation[0], node, event, allocatable)
                _check_gpus(verdict, node, event)
                _check_cpus(verdict, node, event)
                _check_bound_memory(verdict, node, event)
    return verdict.finding("nothing was placed")


def _check_fit(verdict: Verdict, seen_by: str, node: _Node, event: Event, allocatable: Allocatable) -> None:
    """Check a node's totals, which already include the placement `event`. `seen_by` names the replica."""
    if node.registered is None:
        verdict.violated(
            f"{event.text('allocation')} was placed on {event.text('node')}, which never registered", event
        )
        return
    limits, capacity = allocatable.of(event.text("node")), allocatable.capacity.get(event.text("node"), {})
    for resource, single in event.mapping("requests").items():
        requested = node.totals[resource]
        limit = limits.get(resource, 0 if "/" in resource else None)  # a node may lack an extended resource
        if single > capacity.get(resource, single):  # overcommit does not apply to a single request
            requested, limit = single, capacity[resource]
        if single and limit is not None and requested > limit:
            others = [other for other in islice(node.allocated.values(), REFS_MAX) if other is not event]
            verdict.violated(
                f"{event.text('node')} is over capacity at index {event.number('index')} (as applied by {seen_by}): "
                f"{resource} {requested} of {limit}",
                node.registered,
                event,
                *others,
            )
            return


def _check_gpus(verdict: Verdict, node: _Node, event: Event) -> None:
    """Check that the shares of each GPU add up to at most one device."""
    for device in _devices(event):
        sharing = [other for other in node.allocated.values() if device in _devices(other)]
        if sum(_devices(other)[device] for other in sharing) > 1000:
            verdict.violated(f"GPU {device} of {event.text('node')} is over-allocated", *sharing[-REFS_MAX:])


def _check_cpus(verdict: Verdict, node: _Node, event: Event) -> None:
    """Check that the exclusive CPUs of the attempts on a node are disjoint."""
    for cpu in event.sequence("cpus"):
        holders = [other for other in node.allocated.values() if cpu in other.sequence("cpus")]
        if len(holders) > 1:
            verdict.violated(f"CPU {cpu} of {event.text('node')} is exclusive to two attempts", *holders[-REFS_MAX:])


def _check_bound_memory(verdict: Verdict, node: _Node, event: Event) -> None:
    """Check that the sets of NUMA nodes to which memory is bound do not overlap, and that each has enough."""
    mems = set(event.sequence("mems"))
    if not mems:
        return
    where = f"NUMA node {'+'.join(map(str, sorted(mems)))} of {event.text('node')}"
    sharing = [other for other in node.allocated.values() if not mems.isdisjoint(other.sequence("mems"))]
    bound_bytes = sum(other.mapping("requests").get("memory_bytes", 0) for other in sharing)
    size_bytes = sum(size for numa, size in enumerate(node.numa_memory) if numa in mems)
    if any(set(other.sequence("mems")) != mems for other in sharing):
        verdict.violated(f"memory is bound to {where}, and to a set that overlaps it", *sharing[-REFS_MAX:])
    elif bound_bytes > size_bytes:
        verdict.violated(f"{bound_bytes} bytes are bound to {where}, which has {size_bytes}", *sharing[-REFS_MAX:])


def _devices(event: Event) -> dict[int, int]:
    """Return the allocated thousandths by GPU index."""
    gpus = event.mapping("gpus")
    listed, share = gpus.get("devices"), gpus.get("thousandths")
    return dict.fromkeys(listed, share) if isinstance(listed, list | tuple) and isinstance(share, int) else {}


def _check_ports(verdict: Verdict, node: _Node, event: Event, nodes: Iterable[_Node]) -> None:
    """Check that a port is free on its node. A dynamic port must be free on all nodes with the same address."""
    for port in _ports(event):
        number = str(port).partition("/")[0]
        shared = node.address and number.isdecimal() and int(number) in DYNAMIC_PORTS
        for holder in [other for other in nodes if other.address == node.address] if shared else [node]:
            other = holder.ports.get(port)
            if other is not None and _attempt(other) != _attempt(event):
                verdict.violated(f"port {port} of {event.text('node')} is allocated twice", other, event)


def virtual_ips(trace: Trace) -> Finding:
    """Check that no virtual IP has two owners at any index."""
    verdict = Verdict("virtual-ips")
    for _, events in applied_from_start(trace, "address"):
        held: dict[str, Event] = {}
        for event in events:
            if not (address := event.text("address")):
                verdict.unknown("an address event has no address")
            elif event.get("do") == "free":
                held.pop(address, None)
            else:
                verdict.checked += 1
                if (other := held.get(address)) is not None:
                    verdict.violated(f"{event.text('owner')} shares {address} with {other.text('owner')}", other, event)
                held[address] = event
    return verdict.finding("no virtual IP was assigned")


def placeable(trace: Trace) -> Finding:
    """Check that, at the index of each placement, the job is not stopped and the node is ready and has a lease.

    A provisional attempt already runs, so it may be adopted on a node that is not ready.
    """
    verdict = Verdict("placeable")
    _check_leases(trace, verdict)
    for incarnation, events in applied_from_start(trace, "place", "node", "job"):
        ineligible: dict[str, Event] = {}
        for event in events:
            do, subject = event.get("do"), event.text("node" if event.k == "node" else "job")
            if event.k == "place":
                if do != "bind":
                    continue
                verdict.checked += 1
                names = (subject,) if is_provisional(event.number("epoch")) else (subject, event.text("node"))
                for cause in [ineligible[name] for name in names if name in ineligible]:
                    verdict.violated(
                        f"{event.text('allocation')} was placed on {event.text('node')} at index "
                        f"{event.number('index')} (as applied by {incarnation[0]}), though {_ineligible_reason(cause)}",
                        cause,
                        event,
                    )
            elif do == "stop" or (event.k == "node" and do != "marks" and event.get("state") != "ready"):
                ineligible[subject] = event
            elif do != "marks":
                ineligible.pop(subject, None)
    return verdict.finding("nothing was placed")


def _ineligible_reason(event: Event) -> str:
    at = f"since index {event.number('index')}"
    return f"the node is {event.text('state')} {at}" if event.k == "node" else f"the job is stopped {at}"


def quota(trace: Trace) -> Finding:
    """Check that no placement takes a namespace over its quota. Lowering a quota does not stop allocations.

    An attempt on a lost node counts until its replacement is placed, and instead of that if it is kept after all.
    One that has no replacement counts until its `uncharge` event.
    """
    verdict = Verdict("quota")
    for incarnation, events in applied_from_start(trace, "place", "namespace", "node", "keep", "uncharge"):
        lost: set[str] = set()
        replaced: dict[tuple[str, int], Event] = {}
        binds: dict[str, list[Event]] = {}
        quotas: dict[str, dict[str, int]] = {}
        allocated: dict[tuple[str, int], Event] = {}
        usage_by_namespace: dict[str, Counter[str]] = {}
        for event in events:
            if event.k == "namespace":
                quotas[event.text("namespace")] = event.mapping("quota")
                continue
            if event.k == "node":
                if event.get("do") == "lost":
                    lost.add(event.text("node"))
                elif event.get("do") == "register":
                    lost.discard(event.text("node"))
                continue
            name = event.text("allocation").partition("/")[0]
            usage = usage_by_namespace.setdefault(name, Counter())
            if event.k == "uncharge":
                if event.text("node") in lost and _copy(event) in allocated:
                    usage.subtract(_quota_usage(allocated.pop(_copy(event))))
                continue
            do = event.get("do")
            if event.k == "keep":
                if do == "kept" and (kept := replaced.pop(_copy(event), None)) is not None:
                    allocated[_copy(kept)] = kept
                    usage.update(_quota_usage(kept))
                for cancelled in binds.get(event.text("allocation"), ()) if do == "kept" else ():
                    if cancelled.number("epoch") in event.sequence("stopped") and _copy(cancelled) in allocated:
                        usage.subtract(_quota_usage(allocated.pop(_copy(cancelled))))
                continue
            if do in ("bind", "release") and (before := allocated.pop(_copy(event), None)) is not None:
                usage.subtract(_quota_usage(before))
            if do != "bind":
                continue
            for earlier in binds.get(event.text("allocation"), ()):
                if earlier.text("node") in lost and allocated.pop(_copy(earlier), None) is not None:
                    replaced[_copy(earlier)] = earlier
                    usage.subtract(_quota_usage(earlier))
            binds.setdefault(event.text("allocation"), []).append(event)
            allocated[_copy(event)] = event
            added = _quota_usage(event)
            usage.update(added)
            for resource, limit in quotas.get(name, {}).items():
                verdict.checked += 1
                if resource in added and type(limit) is int and usage[resource] > limit:
                    verdict.violated(
                        f"{event.text('allocation')} takes namespace {name} over its quota at index "
                        f"{event.number('index')} (as applied by {incarnation[0]}): "
                        f"{resource} {usage[resource]} of {limit}",
                        event,
                    )
    return verdict.finding("nothing was placed under a quota")


def _copy(event: Event) -> tuple[str, int]:
    return event.text("allocation"), event.number("epoch")


def _quota_usage(bound: Event) -> dict[str, int]:
    """Return an attempt's usage, keyed by quota name."""
    requests = bound.mapping("requests").items()
    usage = {_QUOTAS.get(name, name): value for name, value in requests if value and type(value) is int}
    return {"allocations": 1, **usage}


def _check_leases(trace: Trace, verdict: Verdict) -> None:
    """Check that a node got no placement between the end of its lease and its loss."""
    binds: dict[tuple[str, str], list[Event]] = {}
    for event in trace.kind("place"):
        if event.get("do") == "bind" and not is_provisional(event.number("epoch")):
            binds.setdefault((event.n, event.text("node")), []).append(event)
    for lost in trace.kind("lease"):
        if lost.get("do") != "lost" or lost.number("lease_ms") <= 0:
            continue
        renewed_s = lost.t - lost.number("silent_ms") / 1000
        expired_s = renewed_s + lost.number("lease_ms") / 1000
        for bind in binds.get((lost.n, lost.text("node")), ()):
            if expired_s + PLAN_DELAY_S < bind.t < lost.t and not _may_delay_plans(trace, renewed_s, bind.t):
                text = f"{bind.text('allocation')} was placed on {bind.text('node')}, whose lease had expired"
                verdict.violated(text, bind, lost)


def _may_delay_plans(trace: Trace, since_s: float, until_s: float) -> bool:
    """Return whether a fault in this time may have affected the replicas or the links between them."""
    agents = {event.text("node") for event in trace.kind("node")}
    faults = (fault for fault in trace.derive(known_faults) if fault.overlaps(since_s, until_s))
    return any(not fault.nodes or not agents.issuperset(fault.nodes) for fault in faults)


def one_bind_per_attempt(trace: Trace) -> Finding:
    """Check that each attempt is bound once, and that an allocation has one live attempt at a time.

    An attempt on a lost node keeps its resources but may be replaced, and an adoption replaces a live attempt. Attempt
    numbers restart when a job is garbage collected, when a submission restores allocations that a scale-down removed,
    and when a surge allocation returns.
    """
    verdict = Verdict("one-bind-per-attempt")
    for _, events in applied_from_start(trace, "place", "node", "job", "roll", "migrate", "keep"):
        bindings = _Bindings(trace, verdict)
        for event in events:
            bindings.replay(event)
    return verdict.finding("nothing was placed")


class _Bindings:
    """The state of `one_bind_per_attempt` for one replica's log. An attempt is represented by its `bind` event."""

    def __init__(self, trace: Trace, verdict: Verdict) -> None:
        self._trace = trace
        self._verdict = verdict
        self._bound: dict[str, dict[str, Event]] = {}
        """By job and "allocation@number", the attempts that must not be bound again."""
        self._live: dict[str, Event] = {}
        """By allocation, the attempt that must end before another one is bound."""
        self._destinations: dict[int, Event] = {}
        """By epoch, which is also their migration's ID, the attempts that become live once it is committed."""
        self._first_surge: dict[str, int] = {}
        """The ordinal of each job's first surge allocation."""
        self._lost_nodes: set[str] = set()

    def replay(self, event: Event) -> None:
        """Process the next applied change, and check it if it binds an attempt."""
        match event.k:
            case "place" if event.get("do") == "bind":
                self._check_bind(event)
            case "place" if event.get("do") == "release":
                allocation = event.text("allocation")
                if allocation in self._live and _attempt(self._live[allocation]) == _attempt(event):
                    del self._live[allocation]
            case "keep":
                self._change_live_attempt(event)
            case "migrate" if event.get("do") in COMMITTED_PHASES and event.number("id") in self._destinations:
                self._live[event.text("allocation")] = self._destinations.pop(event.number("id"))
            case "node" if event.get("do") == "lost":
                # A lost node cannot report exits, so its attempts may be replaced without a release.
                node = event.text("node")
                self._live = {name: bind for name, bind in self._live.items() if bind.text("node") != node}
                self._lost_nodes.add(node)
            case "node" if event.get("do") == "register":
                self._lost_nodes.discard(event.text("node"))
            case "job":
                replicas = event.mapping("surge").get("replicas")
                if isinstance(replicas, int):
                    self._first_surge[event.text("job")] = ReplicaOrdinals.of(event, replicas).end
                if event.get("do") in ("collect", "submit"):
                    self._allow_number_reuse(event.text("job"), first_ordinal=0)
            case "roll" if event.number("surge") > 0 and event.text("job") in self._first_surge:
                self._allow_number_reuse(event.text("job"), first_ordinal=self._first_surge[event.text("job")])

    def _change_live_attempt(self, keep: Event) -> None:
        self._live.pop(keep.text("allocation"), None)
        for bind in self._bound.get(keep.text("job"), {}).values():
            if attempt_of(bind) == attempt_of(keep) and bind.text("node") not in self._lost_nodes:
                self._live[keep.text("allocation")] = bind

    def _allow_number_reuse(self, job: str, *, first_ordinal: int) -> None:
        """Forget the past attempts of allocations that may be created again, and would then restart their numbers."""
        bound = self._bound.get(job, {})
        for attempt, bind in tuple(bound.items()):
            allocation = bind.text("allocation")
            ordinal = allocation.rpartition(".")[2]
            is_unaffected = ordinal.isdecimal() and int(ordinal) < first_ordinal
            if not is_unaffected and self._live.get(allocation) is not bind:
                del bound[attempt]

    def _check_bind(self, event: Event) -> None:
        allocation, attempt = event.text("allocation"), _attempt(event)
        bound = self._bound.setdefault(event.text("job"), {})
        self._verdict.checked += 1
        if attempt in bound:
            self._verdict.violated(f"{attempt} was bound twice", bound[attempt], event)
        elif is_destination(event):
            # The source of a migration stays the live attempt until the migration is committed.
            bound[attempt] = self._destinations[event.number("epoch")] = event
            return
        elif allocation in self._live:
            # An adopted attempt has already been started, so a merge does not wait for the live one to exit.
            live = self._live[allocation]
            live_since = log_position(self._trace, *attempt_of(live))
            if not is_adopted_between(self._trace, allocation, since=live_since, until=event.number("index")):
                self._verdict.violated(f"{allocation} was bound again while an attempt is live", live, event)
        bound[attempt] = self._live[allocation] = event
        is_adopted_on_lost_node = event.text("node") in self._lost_nodes and is_provisional(event.number("epoch"))
        if is_adopted_on_lost_node:
            del self._live[allocation]  # like the node's other attempts, it may be replaced at once


def deterministic_apply(trace: Trace) -> Finding:
    """Check that every replica makes the same changes at the same index (Raft paper §5.4.3).

    Between different versions, as during an upgrade, only the fields that both trace are compared. An upgrade's replay
    of older entries is left out, because it follows other rules. `upgrade_agreement` covers its outcome.
    """
    verdict = Verdict("deterministic-apply")
    versions = {(event.n, event.inc): event.text("revision") for event in trace.kind("meta")}
    first_seen: dict[int, tuple[Incarnation, list[Event]]] = {}
    streams = applied_streams(trace, "place", "node", "job")
    ends = {incarnation: max(event.number("index") for event in events) for incarnation, events in streams.items()}
    replayed = {(event.n, event.inc): event.number("index") for event in _upgrade_steps(trace, "replay")}
    for incarnation, events in sorted(streams.items()):
        by_index: dict[int, list[Event]] = {}
        for event in events:
            if event.number("index") > replayed.get((event.n, event.inc), 0):
                by_index.setdefault(event.number("index"), []).append(event)
        for index, own_events in by_index.items():
            other, theirs = first_seen.setdefault(index, (incarnation, own_events))
            if other == incarnation:
                continue
            verdict.checked += 1
            # An incarnation may have traced only part of its last index.
            partial = index in (ends[incarnation], ends[other])
            equal = eq if _version(versions, incarnation) == _version(versions, other) else _agree
            _compare(verdict, index, theirs, own_events, equal, tolerant=partial)
    return verdict.finding("no index was applied twice")


def upgrade_agreement(trace: Trace) -> Finding:
    """Check that all replicas begin with the same state after an upgrade has changed the rules of apply."""
    verdict = Verdict("upgrade-agreement")
    first_seen: dict[int, Event] = {}
    for event in _upgrade_steps(trace, "install"):
        first = first_seen.setdefault(event.number("index"), event)
        verdict.checked += first is not event
        if event.text("digest") != first.text("digest"):
            text = f"{first.n} and {event.n} installed different states at index {event.number('index')}"
            verdict.violated(text, first, event)
    return verdict.finding("no two replicas were upgraded")


def _upgrade_steps(trace: Trace, step: str) -> list[Event]:
    return [event for event in trace.kind("upgrade") if event.text("do") == step]


def _version(versions: dict[Incarnation, str], incarnation: Incarnation) -> str:
    """Return the software version of an incarnation, ignoring any "#" suffix."""
    return versions.get((incarnation[0], incarnation[1].partition("#")[0]), "")


def _agree(one: Fields, other: Fields) -> bool:
    """Return whether the fields that both events have are equal."""
    return all(other.get(name, value) == value for name, value in one.items())


def _compare(
    verdict: Verdict,
    index: int,
    one: list[Event],
    two: list[Event],
    equal: Callable[[Fields, Fields], bool],
    *,
    tolerant: bool,
) -> None:
    for a, b in zip(one, two, strict=False):
        if a.k != b.k or not equal(a.raw, b.raw):
            verdict.violated(f"{a.n} and {b.n} applied different changes at index {index}", a, b)
            return
    if len(one) != len(two) and not tolerant:
        verdict.violated(f"{one[0].n} and {two[0].n} applied a different number of changes at {index}", one[0], two[0])


def start_requires_placement(trace: Trace) -> Finding:
    """Check that a node starts only attempts that were placed on it, under the epoch of that placement."""
    verdict = Verdict("start-requires-placement")
    bound: dict[tuple[str, int], Event] = {}
    applied = trace.derive(AppliedRanges)
    for event in trace.kind("place"):
        if event.get("do") == "bind":
            bound.setdefault((event.text("allocation"), event.number("epoch")), event)
    bound |= {attempt_of(event): event for event in fork_events(trace, "place")}
    for event in trace.kind("run"):
        if event.get("do") not in ("start", "began"):
            continue
        epoch = event.number("epoch")
        placement = bound.get((event.text("allocation"), epoch))
        if placement is None:
            if is_provisional(epoch):  # any replica's fork may have placed it
                would_be_traced = all(map(trace.is_complete, trace.voters))
            else:  # a committed epoch is the log index of the placement
                would_be_traced = applied.applied_by_any(epoch)
            if not would_be_traced:
                verdict.unknown(f"no replica's trace covers index {epoch}")
                continue
            verdict.checked += 1
            verdict.violated(
                f"{event.n} ran {event.text('allocation')} under epoch {epoch}, which bound nothing", event
            )
            continue
        verdict.checked += 1
        if placement.text("node") != event.n:
            verdict.violated(
                f"{event.n} ran {event.text('allocation')}, which was placed on {placement.text('node')}",
                placement,
                event,
            )
    return verdict.finding("nothing ran")


class AppliedOnce(Rule):
    """A replica applies each entry once: a plan never finds its own placement already made."""

    name = "applied-once"
    empty_reason = "nothing was placed"

    def __init__(self) -> None:
        super().__init__()
        self._bound: dict[Incarnation, tuple[int, dict[str, Event]]] = {}

    def on_disk(self, event: Event) -> None:
        """Reset after a snapshot replaces the state, because entries are then applied again."""
        if event.get("op") in STATE_REPLACED:
            self._bound.pop((event.n, event.inc), None)

    def on_place(self, event: Event) -> None:
        """Check a placement that was bound or rejected."""
        incarnation, index, do = (event.n, event.inc), event.number("index"), event.get("do")
        if do not in ("bind", "refuse"):
            return
        at, bound = self._bound.get(incarnation, (0, {}))
        if at != index:
            at, bound = self._bound[incarnation] = (index, {})
        allocation = event.text("allocation")
        self.verdict.checked += 1
        if allocation in bound and bound[allocation].number("attempt") == event.number("attempt"):
            self.verdict.violated(
                f"{event.n} applied entry {index} twice: it bound {allocation}, and then processed it again",
                bound[allocation],
                event,
            )
        elif do == "bind":
            bound[allocation] = event


class NoSlotLeaked(Rule):
    """Garbage collecting a job frees its table rows: rows in use never outnumber the remaining attempts."""

    name = "no-slot-leaked"
    empty_reason = "no job was collected"

    def __init__(self) -> None:
        super().__init__()
        self._bound: dict[Incarnation, dict[str, set[AttemptId]]] = {}
        self._skipped: set[Incarnation] = set()

    def on_disk(self, event: Event) -> None:
        """Skip incarnations that install a snapshot, because they do not trace every attempt."""
        if event.get("op") in STATE_REPLACED:
            self._skipped.add((event.n, event.inc))

    def on_place(self, event: Event) -> None:
        """Count the row of a new attempt."""
        if event.get("do") == "bind":
            self._add(event)

    def on_merge(self, event: Event) -> None:
        """Count the row of an adopted attempt, which is not bound if it has already exited."""
        if event.get("do") == "adopted":
            self._add(event)

    def _add(self, event: Event) -> None:
        by_job = self._bound.setdefault((event.n, event.inc), {})
        by_job.setdefault(event.text("job"), set()).add(attempt_of(event))

    def on_job(self, event: Event) -> None:
        """Check the row count after a collection. Only the last event of a batch reports it."""
        incarnation = (event.n, event.inc)
        if event.get("do") != "collect" or incarnation in self._skipped:
            return
        by_job = self._bound.setdefault(incarnation, {})
        by_job.pop(event.text("job"), None)
        rows = event.number("rows")
        if rows < 0:
            return
        self.verdict.checked += 1
        left = sum(len(attempts) for attempts in by_job.values())
        if rows > left:
            self.verdict.violated(
                f"{event.n} keeps {rows} rows after {event.text('job')} was collected, but only {left} attempts remain",
                event,
            )


def one_copy_per_node(trace: Trace) -> Finding:
    """Check that a system job never has two live attempts on one node."""
    verdict = Verdict("one-copy-per-node")
    for _, events in applied_from_start(trace, "job", "place"):
        is_system: dict[str, bool] = {}
        live: dict[tuple[str, str], Event] = {}
        for event in events:
            job, action = event.text("job"), event.text("do")
            if event.k == "job":
                is_system[job] = bool(event.get("system"))
                continue
            node = event.text("node")
            if action == "release":
                live.pop((job, node), None)
            elif action == "bind" and is_system.get(job):
                verdict.checked += 1
                if (other := live.setdefault((job, node), event)) is not event:
                    verdict.violated(f"the system job {job} has two live copies on {node}", other, event)
    return verdict.finding("no system job was placed")
