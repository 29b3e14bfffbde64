"""Pair the `fault` and `heal` events of a trace into intervals, and tell which nodes each fault affected.

Event fields:

- ``id`` links a heal to its fault.
- ``target`` is a comma-separated list of nodes, or ``a~b`` for a proxy's fault on a single link.
- ``args.groups`` lists the sides of a partition.
- ``args.traffic`` is ``workloads`` if a network fault left all control links alone.
- ``args.touched``, on the heal of a fault on workloads, counts the packets or processes that the fault affected.
- ``args.fault`` refines ``kind``. For example, a power loss has the kind ``kill``.
- ``args.whole_ms`` and ``args.healing_ms``, on a scenario's heal, say how long the fault was fully in effect and how
  long healing took.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec import Struct

from chaos.trace.events import Event, Trace

FOREVER = float("inf")
PARTITION_FAULTS = ("partition", "one-way-partition", "bridge", "cut")
"""Faults that prevent round trips between groups."""
ISOLATION_FAULTS = ("isolate",)
"""Faults that cut machines off from all others in both directions."""
PROCESS_DOWN_FAULTS = ("kill", "power", "power-all", "wipe", "bit-rot")
"""Faults during which a replica's process is not running."""
ROUNDING_S = 0.002
"""A heal event reports two durations in whole milliseconds, so the start derived from them can be this early."""
POWER_FAULTS = ("power", "power-agent", "power-all")
"""Faults that kill every process on the machine."""
TIMING_FAULTS = ("pause", "stall", "clock-drift")
"""Faults that break the timing assumptions of leases. At-most-one-effect still holds, at-most-one-process may not."""
STOPPED_PROCESS = "stopped-process"
"""SIGSTOP of a single process. The rest of its machine keeps running and can still fence workloads."""
CLOCK_OR_PAUSE_FAULTS = (*TIMING_FAULTS, STOPPED_PROCESS)
"""Faults under which a process cannot keep track of time."""


class FaultInterval(Struct, frozen=True):
    """One fault, from injection to heal. Times are trace seconds, and `until_s` is `FOREVER` if it was not healed.

    `effective_s` is the (start, end) of the period in which the fault was fully in effect.
    """

    kind: str
    nodes: tuple[str, ...]
    sides: tuple[tuple[str, ...], ...]
    link: tuple[str, str] | None
    since_s: float
    until_s: float
    effective_s: tuple[float, float]
    fault: Event
    heal: Event | None

    def touches(self, node: str) -> bool:
        """Return whether the fault involves this machine."""
        return node in self.nodes or (self.link is not None and node in self.link)

    def overlaps(self, since_s: float, until_s: float) -> bool:
        """Return whether the fault was active at any time in the interval."""
        return self.since_s <= until_s and since_s <= self.until_s

    def lasts_through(self, since_s: float, until_s: float) -> bool:
        """Return whether the fault was fully in effect for the whole interval."""
        return self.effective_s[0] <= since_s and until_s <= self.effective_s[1]

    def separates(self, one: str, other: str) -> bool:
        """Return whether the fault definitely prevents round trips between two machines."""
        if self.fault.mapping("args").get("traffic") == "workloads":
            return False
        if self.kind in (*ISOLATION_FAULTS, "drop-inbound", "drop-outbound", *PROCESS_DOWN_FAULTS):
            return (one in self.nodes) != (other in self.nodes) or (one in self.nodes and self.kind in ISOLATION_FAULTS)
        if self.kind in PARTITION_FAULTS and len(self.sides) > 1:
            found = [[name in side for side in self.sides] for name in (one, other)]
            return any(found[0]) and any(found[1]) and found[0] != found[1]
        return False


def fault_intervals(trace: Trace) -> tuple[FaultInterval, ...]:
    """Return every fault of the run, in order."""
    heals = {event.text("id"): event for event in reversed(trace.kind("heal"))}  # the first heal counts
    return tuple(_fault_interval(fault, heals.get(fault.text("id"))) for fault in trace.kind("fault"))


def separating_fault(trace: Trace, faults: Sequence[FaultInterval], one: str, other: str) -> FaultInterval | None:
    """Return a fault that prevents round trips between two replicas, unless relays could carry them around `faults`."""
    direct = next((each for each in faults if each.separates(one, other)), None)
    relays = trace.derive(_relaying_replicas)
    if direct is None or one not in relays:
        return direct
    reached = [one]
    for node in reached:
        unreached = [relay for relay in relays if relay not in reached]
        reached += [relay for relay in unreached if not any(fault.separates(node, relay) for fault in faults)]
    return None if other in reached else direct


def _relaying_replicas(trace: Trace) -> list[str]:
    """Return the replicas that are part of a ring or mesh. Only they trace their routes."""
    return sorted({event.n for event in trace.kind("path")})


def timing_fault(trace: Trace, nodes: Iterable[str], since_s: float, until_s: float) -> FaultInterval | None:
    """Return a pause or clock drift that affected one of these machines during the interval, if any."""
    wanted = set(nodes)
    for each in trace.derive(fault_intervals):
        if (
            each.kind in TIMING_FAULTS
            and each.overlaps(since_s, until_s)
            and any(each.touches(node) for node in wanted)
        ):
            return each
    return None


def replica_clock_drifted(trace: Trace, since_s: float, until_s: float) -> bool:
    """Return whether any replica's clock drifted during the interval. A fast leader expires leases early."""
    found = [
        each for each in trace.derive(fault_intervals) if each.kind == "clock-drift" and each.overlaps(since_s, until_s)
    ]
    return any(each.touches(replica) for each in found for replica in trace.voters)


def _fault_interval(fault: Event, heal: Event | None) -> FaultInterval:
    target = fault.text("target")
    link = None
    if "~" in target:
        source, _, destination = target.partition("~")
        link = (source, destination)
    groups = fault.mapping("args").get("groups")
    sides = tuple(tuple(group) for group in groups) if isinstance(groups, list | tuple) else ()
    nodes = tuple(dict.fromkeys(name for side in sides for name in side))
    if not nodes and link is None:
        nodes = tuple(name for name in target.split(",") if name)
    kind = str(fault.mapping("args").get("fault") or fault.text("kind"))
    if kind == "pause" and fault.mapping("by").get("rule") == "SIGSTOP":
        kind = STOPPED_PROCESS
    until_s = heal.t if heal is not None else FOREVER
    effective_s = fault.t, until_s
    if heal is not None and "whole_ms" in (heal_args := heal.mapping("args")):
        healing_s = heal.t - heal_args["healing_ms"] / 1000
        effective_s = healing_s - heal_args["whole_ms"] / 1000, healing_s
    return FaultInterval(kind, nodes, sides, link, fault.t, until_s, effective_s, fault, heal)
