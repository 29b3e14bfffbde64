"""Pair the `fault` and `heal` events of a trace into intervals, and tell which nodes each fault affected.

Event fields:

- ``id`` links a heal to its fault.
- ``target`` is a comma-separated list of nodes, or ``a~b`` for a proxy's fault on a single link.
- ``args.groups`` lists the sides of a partition.
- ``args.fault`` refines ``kind``. For example, a power loss has the kind ``kill``.
- ``args.whole_ms`` and ``args.healing_ms``, on a scenario's heal, say how long the fault was fully in effect and how
  long healing took.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct

from chaos.trace.events import Event, Trace

FOREVER = float("inf")
APART = ("partition", "one-way-partition", "bridge", "cut")
"""Faults that prevent round trips between groups."""
ALONE = ("isolate",)
"""Faults that cut machines off from all others in both directions."""
DOWN = ("kill", "power", "power-all", "wipe", "bit-rot")
"""Faults during which a replica's process is not running."""
MACHINE_DOWN = ("power", "power-agent", "power-all")
"""Faults that kill every process on the machine."""
BEYOND = ("pause", "stall", "clock-drift")
"""Faults that break the timing assumptions of leases. At-most-one-effect still holds, at-most-one-process may not."""
STOPPED_PROCESS = "stopped-process"
"""SIGSTOP of a single process. The rest of its machine keeps running and can still fence workloads."""
STILL = (*BEYOND, STOPPED_PROCESS)
"""Faults under which a process cannot keep track of time."""


class Affliction(Struct, frozen=True):
    """One fault, from injection to heal. Times are trace seconds, and `until_s` is `FOREVER` if it was not healed.

    `effective_s` is the (start, end) of the period in which the fault was fully in effect.
    """

    kind: str
    nodes: tuple[str, ...]
    sides: tuple[tuple[str, ...], ...]
    link: tuple[str, str] | None
    since_s: float
    until_s: float
    whole_s: tuple[float, float]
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
        return self.whole_s[0] <= since_s and until_s <= self.whole_s[1]

    def parts(self, one: str, other: str) -> bool:
        """Return whether the fault definitely prevents round trips between two machines."""
        if self.kind in (*ALONE, "drop-inbound", "drop-outbound", *DOWN):
            return (one in self.nodes) != (other in self.nodes) or (one in self.nodes and self.kind in ALONE)
        if self.kind in APART and len(self.sides) > 1:
            found = [[name in side for side in self.sides] for name in (one, other)]
            return any(found[0]) and any(found[1]) and found[0] != found[1]
        return False


def afflictions(trace: Trace) -> tuple[Affliction, ...]:
    """Return every fault of the run, in order."""
    heals = {event.text("id"): event for event in trace.kind("heal")}
    return tuple(_affliction(fault, heals.get(fault.text("id"))) for fault in trace.kind("fault"))


def beyond_promise(trace: Trace, nodes: Iterable[str], since_s: float, until_s: float) -> Affliction | None:
    """Return a pause or clock drift that affected one of these machines during the interval, if any."""
    wanted = set(nodes)
    for each in trace.derive(afflictions):
        if each.kind in BEYOND and each.overlaps(since_s, until_s) and any(each.touches(node) for node in wanted):
            return each
    return None


def drifted(trace: Trace, since_s: float, until_s: float) -> bool:
    """Return whether any replica's clock drifted during the interval. A fast leader expires leases early."""
    found = [
        each for each in trace.derive(afflictions) if each.kind == "clock-drift" and each.overlaps(since_s, until_s)
    ]
    return any(each.touches(replica) for each in found for replica in trace.voters)


def _affliction(fault: Event, heal: Event | None) -> Affliction:
    target = fault.text("target")
    link = None
    if "~" in target:
        source, _, goal = target.partition("~")
        link = (source, goal)
    groups = fault.part("args").get("groups")
    sides = tuple(tuple(group) for group in groups) if isinstance(groups, list | tuple) else ()
    nodes = tuple(dict.fromkeys(name for side in sides for name in side))
    if not nodes and link is None:
        nodes = tuple(name for name in target.split(",") if name)
    kind = str(fault.part("args").get("fault") or fault.text("kind"))
    if kind == "pause" and fault.part("by").get("rule") == "SIGSTOP":
        kind = STOPPED_PROCESS
    until_s = heal.t if heal is not None else FOREVER
    whole_s = fault.t, until_s
    if heal is not None and "whole_ms" in (told := heal.part("args")):
        mending_s = heal.t - told["healing_ms"] / 1000
        whole_s = mending_s - told["whole_ms"] / 1000, mending_s
    return Affliction(kind, nodes, sides, link, fault.t, until_s, whole_s, fault, heal)
