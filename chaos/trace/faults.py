"""Pair the `fault` and `heal` events of a trace into intervals, and tell which nodes each fault affected.

Readers decide by a fault's effects and links. Its `kind` is only a name to show, so a new fault needs no new reader.
An *observed* fault is one that only the affected process has recorded. It has the same form as an injected one.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import permutations

from msgspec import Struct, to_builtins
from msgspec.structs import replace

from chaos.trace.events import AMOUNT_MAX, Event, Trace
from chaos.trace.processes import Interruption, interruptions
from cluster.faults.effects import LinkEffect, LinkTraffic, NodeAction, NodeEffect, Pair
from cluster.trace_codes import NoteCode

FOREVER = float("inf")
HEALTHY = LinkEffect()
RESTART = "restart"
"""The ``by`` of a heal that stands for a `faults-reset` event."""
_APPLIED_FIELDS = ("id", "kind", "target", "node_effect", "link_effect", "links")
SLOW_TO_APPLY_MS = 50
RESUME_S = 1.0
"""A process runs again within this time after the heal of a pause."""
ROUNDING_S = 0.002
"""A heal event reports two durations in whole milliseconds, so the start derived from them can be this early."""


class FaultInterval(Struct, frozen=True):
    """One fault, from injection to heal. Times are trace seconds, and `until_s` is `FOREVER` if it was not healed.

    `effective_s` is the (start, end) of the period in which the fault was fully in effect. `sides` are the event's
    `groups`. See `cluster.trace_events.experiments.Fault` for the other attributes.
    """

    kind: str
    nodes: tuple[str, ...]
    sides: tuple[tuple[str, ...], ...]
    since_s: float
    until_s: float
    effective_s: tuple[float, float]
    fault: Event
    heal: Event | None
    link_effect: LinkEffect = LinkEffect()
    links: tuple[Pair, ...] = ()
    workload_links: tuple[Pair, ...] = ()
    period_ms: int = 0
    node_effect: NodeEffect = NodeEffect()
    action: NodeAction = NodeAction()
    is_incomplete: bool = False
    """Whether its injection failed. Its effects may then excuse what a checker finds, but must not be told as facts."""
    observed: Interruption | None = None
    """What the process recorded, if no injected fault explains that."""

    @property
    def is_disconnection(self) -> bool:
        """Whether its target only observed that it got no response, so that the links are not known."""
        return self.observed is not None and self.observed.kind == "disconnection"

    @property
    def on_links(self) -> bool:
        """Whether it is a network fault."""
        return bool(self.links or self.workload_links) or self.is_disconnection

    @property
    def is_toxic(self) -> bool:
        """Whether it was added by hand, through the Toxiproxy API."""
        return self.fault.has("stream")

    @property
    def blocks(self) -> bool:
        """Whether all traffic on its links is lost. Traffic passes between the pulses of a periodic reset."""
        effect = self.link_effect
        return not effect.port and (effect.cut or (effect.reset and not self.period_ms))

    @property
    def link_state(self) -> LinkEffect:
        """The fault's link effect, with `cut` set if nothing gets through for any reason."""
        return replace(self.link_effect, cut=self.blocks or self.link_effect.hold)

    @property
    def suspends(self) -> bool:
        """Whether its target exists but does not run."""
        return self.node_effect.paused or self.node_effect.frozen

    @property
    def applying_ms(self) -> int:
        """How long it took to come fully into effect. It is 0 if that was quick, or if there is no heal to tell."""
        took_ms = 1000 * (self.effective_s[0] - self.since_s)
        return round(took_ms) if SLOW_TO_APPLY_MS <= took_ms <= AMOUNT_MAX and not self.is_incomplete else 0

    @property
    def absence(self) -> str:
        """A name for the time in which it keeps its target from running, or "" if it does not."""
        if self.is_incomplete:
            return ""
        if not self.node_effect.is_down:
            return "pause" if self.suspends else ""
        return "power cut" if self.is_power_cut else self.kind or "kill"

    @property
    def is_power_cut(self) -> bool:
        """Whether it cuts the power, other than as a means to damage a disk."""
        return self.node_effect.powered_off and self.action == NodeAction()

    @property
    def skews_clock(self) -> bool:
        """Whether its target's wall clock is wrong."""
        return self.node_effect.skews_clock

    @property
    def traffic(self) -> tuple[LinkTraffic, ...]:
        """The traffic that the backend counted on the control links. A stock Toxiproxy server counts nothing."""
        return () if self.heal is None else self.heal.typed("traffic", tuple[LinkTraffic, ...])

    def touches(self, node: str) -> bool:
        """Return whether the fault involves this machine."""
        return node in self.nodes

    def overlaps(self, since_s: float, until_s: float) -> bool:
        """Return whether the fault was active at any time in the interval."""
        return self.since_s <= until_s and since_s <= self.until_s

    def lasts_through(self, since_s: float, until_s: float) -> bool:
        """Return whether the fault was fully in effect for the whole interval."""
        return not self.is_incomplete and self.effective_s[0] <= since_s and until_s <= self.effective_s[1]

    def separates(self, one: str, other: str) -> bool:
        """Return whether the fault definitely prevents round trips between two machines."""
        if self.node_effect.killed or self.node_effect.powered_off:  # a process that is shutting down still responds
            return (one in self.nodes) != (other in self.nodes)
        # A toxic acts on one stream, which may carry only handshakes.
        return self.blocks and not self.is_toxic and ((one, other) in self.links or (other, one) in self.links)


def fault_intervals(trace: Trace) -> tuple[FaultInterval, ...]:
    """Return every fault that its injector has traced, in order."""
    heals = {event.text("id"): event for event in reversed(trace.kind("heal"))}  # the first heal counts
    incomplete = {note.text("fault") for note in trace.kind("note") if note.get("code") == NoteCode.FAULT_INCOMPLETE}
    return tuple(
        _fault_interval(
            fault,
            _end(trace, fault, heals.get(fault.text("id"))),
            is_incomplete=fault.text("id").partition(":")[0] in incomplete,
        )
        for fault in trace.kind("fault")
    )


def _end(trace: Trace, fault: Event, heal: Event | None) -> Event | None:
    """Return a fault's `heal`, unless the proxy or supervisor that kept the fault in place restarted before that."""
    for reset in trace.kind("faults-reset"):
        targets = reset.sequence("targets")
        is_on_target = fault.has("node_effect") and fault.text("target") in targets
        is_keeper = is_on_target if targets else fault.has("links")
        if is_keeper and fault.hlc < reset.hlc and (heal is None or reset.hlc < heal.hlc):
            return _stand_in(reset, "heal", _identity(fault) | {"by": RESTART})
    return heal


def _identity(fault: Event) -> dict[str, object]:
    """Return the fields that a `heal` event repeats."""
    return {key: fault.get(key) for key in ("id", "kind", "target")}


def injected_faults(trace: Trace) -> tuple[FaultInterval, ...]:
    """Return `fault_intervals`, and the faults that only a supervisor or the proxy has traced.

    `skerry chaos inject` leaves no events in a remote cluster. A checker that did not know of its drift would accuse
    the node, even in a later run.
    """
    faults = list(trace.derive(fault_intervals))
    traced = {fault.fault.text("id") for fault in faults}
    for event in trace.kind("applied-fault"):
        if event.text("id") not in traced:
            fault = _stand_in(event, "fault", {key: event.get(key) for key in _APPLIED_FIELDS if event.has(key)})
            ends = (end for end in trace.kind("applied-heal") if end.text("id") == event.text("id"))
            ended = next((end for end in ends if end.hlc > event.hlc), None)
            heal = _stand_in(ended, "heal", _identity(fault)) if ended else None
            faults.append(_fault_interval(fault, _end(trace, fault, heal), is_incomplete=False))
    return tuple(sorted(faults, key=lambda fault: fault.fault.hlc))


def known_faults(trace: Trace) -> tuple[FaultInterval, ...]:
    """Return the `injected_faults` and the observed ones, in order. A checker looks here for what excuses a delay.

    A disconnection is listed even if it only follows from another fault.
    """
    injected = trace.derive(injected_faults)
    unexplained = [
        interruption
        for interruption in trace.derive(interruptions)
        if not any(_explains(fault, interruption) for fault in injected)
    ]
    observed = [_observed_fault(trace, interruption) for interruption in unexplained]
    return tuple(sorted((*injected, *observed), key=lambda fault: fault.fault.hlc))


def _explains(fault: FaultInterval, interruption: Interruption) -> bool:
    """Return whether an injected fault accounts for a process's stop or freeze."""
    if fault.on_links or not fault.touches(interruption.node):
        return False
    since_s, until_s = interruption.since_ms / 1000, interruption.until_ms / 1000
    if interruption.is_stop:
        effect = fault.node_effect
        may_stop = effect.is_down or effect.disk_reverts or effect.joined_as or fault.action != NodeAction()
        return bool(may_stop) and fault.overlaps(interruption.earliest_ms / 1000, until_s)
    # A slow disk or clock also makes timers late.
    return interruption.kind == "freeze" and fault.since_s <= since_s and until_s <= fault.until_s + RESUME_S


def _observed_fault(trace: Trace, interruption: Interruption) -> FaultInterval:
    """Give an interruption the form of a fault, whose events are dated to the time that the trace proves."""
    kind, process, ended = interruption.kind, interruption.process, interruption.ended
    effect = NodeEffect()
    if kind == "freeze":  # an agent may pause, as long as its sandboxer can fence the workloads
        effect = NodeEffect(paused=True) if process == "agent" else NodeEffect(frozen=True)
    elif interruption.is_stop and process != "sandboxer":  # which has no link to the cluster
        effect = NodeEffect(killed=True)
    id = f"observed {kind} {interruption.began.ref}"
    fields = {"id": id, "kind": kind, "target": interruption.node, "node_effect": to_builtins(effect)}
    if process == "proxy":  # which carries all traffic between the replicas
        fields |= {"links": list(permutations(trace.voters, 2)), "link_effect": {"cut": True}}
    fault = _stand_in(interruption.began, "fault", fields, interruption.since_ms)
    heal = ended and _stand_in(ended, "heal", fields, interruption.until_ms)
    return replace(
        _fault_interval(fault, heal, is_incomplete=False),
        since_s=interruption.earliest_ms / 1000,
        until_s=ended.t if ended else FOREVER,
        observed=interruption,
    )


def _stand_in(evidence: Event, kind: str, fields: dict[str, object], at_ms: int | None = None) -> Event:
    """Return the `fault` or `heal` event that the trace lacks. It has the ID of `evidence`, so that it can be cited."""
    event = replace(evidence, k=kind, raw=fields)
    # A heal sorts after a fault of the same millisecond.
    return event if at_ms is None else replace(event, hlc=(at_ms << 16) + (kind == "heal"), t=at_ms / 1000)


def observed_end(trace: Trace, fault: FaultInterval) -> Event | None:
    """Return a fault's heal or, if the process that it kept down ran again only later, that process's first event."""
    if fault.heal is None or fault.observed or not fault.node_effect.is_down:
        return fault.heal
    starts = (info.first_hlc for info in trace.incarnations_of(fault.fault.text("target")))
    start_hlc = next((hlc for hlc in starts if hlc > fault.fault.hlc), 0)
    if start_hlc <= fault.heal.hlc:
        return fault.heal
    position = bisect_left(
        trace.events, (start_hlc, fault.fault.text("target")), key=lambda event: (event.hlc, event.n)
    )
    return trace.events[position]


def separating_fault(trace: Trace, faults: Sequence[FaultInterval], one: str, other: str) -> FaultInterval | None:
    """Return a fault that prevents round trips between two replicas, unless relays could carry them around `faults`."""
    direct = next((fault for fault in faults if fault.separates(one, other)), None)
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


def timing_fault(
    trace: Trace, nodes: Iterable[str], since_s: float, until_s: float, *, is_injected: bool = False
) -> FaultInterval | None:
    """Return a freeze or clock drift of one of these machines during the interval, if any.

    These break the timing assumptions of leases: at-most-one-effect still holds, at-most-one-process may not. A paused
    process does not, because the rest of its machine can still fence workloads. With `is_injected`, an observed freeze
    does not count either.
    """
    wanted = set(nodes)
    for fault in trace.derive(injected_faults if is_injected else known_faults):
        breaks_timing = fault.node_effect.frozen or fault.node_effect.clock_drift_ppm
        if breaks_timing and fault.overlaps(since_s, until_s) and not wanted.isdisjoint(fault.nodes):
            return fault
    return None


def replica_clock_drifted(trace: Trace, since_s: float, until_s: float) -> bool:
    """Return whether any replica's clock drifted during the interval. A fast leader expires leases early."""
    found = [
        fault
        for fault in trace.derive(known_faults)
        if fault.node_effect.clock_drift_ppm and fault.overlaps(since_s, until_s)
    ]
    return any(fault.touches(replica) for fault in found for replica in trace.voters)


def _fault_interval(fault: Event, heal: Event | None, *, is_incomplete: bool) -> FaultInterval:
    sides = fault.typed("groups", tuple[tuple[str, ...], ...])
    targets = fault.text("target").split("~" if fault.has("stream") else ",")
    nodes = [name for side in sides for name in side] or targets
    until_s = heal.t if heal is not None else FOREVER
    effective_s = fault.t, until_s
    if heal is not None and heal.has("whole_ms"):
        healing_s = heal.t - heal.typed("healing_ms", int) / 1000
        effective_s = healing_s - heal.typed("whole_ms", int) / 1000, healing_s
    return FaultInterval(
        kind=fault.text("kind"),
        nodes=tuple(dict.fromkeys(filter(None, nodes))),
        sides=sides,
        since_s=fault.t,
        until_s=until_s,
        effective_s=effective_s,
        fault=fault,
        heal=heal,
        link_effect=fault.typed("link_effect", LinkEffect),
        links=fault.typed("links", tuple[Pair, ...]),
        workload_links=_workload_links(fault, heal),
        period_ms=fault.typed("period_ms", int),
        node_effect=fault.typed("node_effect", NodeEffect),
        action=fault.typed("action", NodeAction),
        is_incomplete=is_incomplete,
    )


def _workload_links(fault: Event, heal: Event | None) -> tuple[Pair, ...]:
    """Return a fault's links between workloads. Only its heal lists those of allocations that appeared later."""
    counted = (str(link).partition(" -> ") for link in (heal.mapping("touched") if heal else ()))
    later = [(source, target) for source, _, target in counted if target]
    return tuple(dict.fromkeys((*fault.typed("workload_links", tuple[Pair, ...]), *later)))
