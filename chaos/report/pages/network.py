"""Turn the directed link state into fault bands, the reachability matrix and drawings of the network.

Everything here is derived from the links, not from the names of faults, so five partitions can be one ring.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from itertools import combinations, permutations

from markupsafe import Markup
from msgspec import Struct
from msgspec.structs import replace

from chaos.report.pages.markup import render_template
from chaos.report.pages.timeline import Timeline
from chaos.trace.faults import HEALTHY, injected_faults
from chaos.trace.members import member_phase, target_name
from chaos.trace.observed import observed_faults
from chaos.trace.reachability import Phase, reachability, sides_of
from cluster.faults.effects import DNS, LinkEffect, Pair

TRANSITION_US = 50_000
"""Faults that are due together are applied one after another. A shorter state between two others is not drawn."""
NAMED_LINKS_MAX = 4
MATRIX_NODES_MAX = 12


class Period(Struct, frozen=True):
    """A time in which the links stayed impaired in one way, in microseconds on the axis.

    `phase` has the control links, and `members` the links between workloads.
    """

    start: int
    end: int
    phase: Phase
    members: Phase
    label: str

    @property
    def links(self) -> dict[Pair, LinkEffect]:
        """The impaired links of both kinds."""
        return _impaired(self.phase) | _impaired(self.members)


class Band(Struct, frozen=True):
    """A fault, drawn across lanes from `start` to `end`.

    Attributes:
        cut: Whether any link is blocked completely.
        sides: The lanes on each side of a partition, smallest first; empty if no group is fully separated.
        links: Directed pairs of lanes: the cut links, or else the degraded ones.
        first: The trace position of the event that began it.
        process: Whether it is a kill or a pause, which the timeline draws on the process's own lane.
        observed: Whether only the affected process recorded it.
    """

    start: int
    end: int
    label: str
    first: int
    cut: bool = False
    sides: tuple[tuple[int, ...], ...] = ()
    links: tuple[tuple[int, int], ...] = ()
    process: bool = False
    observed: bool = False


def _impaired(phase: Phase) -> dict[Pair, LinkEffect]:
    return {pair: state for pair, state in phase.links.items() if state != HEALTHY}


def _changes(timeline: Timeline) -> list[Period]:
    """Return a period for every state of the links, including the healthy ones."""
    found: list[Period] = []
    longest_ms = 0
    for phase in timeline.trace.derive(reachability):
        lasted_ms = phase.until_ms - phase.since_ms
        members = member_phase(timeline.trace, phase)
        if found and found[-1].links == _impaired(phase) | _impaired(members):
            if lasted_ms > longest_ms:  # routes follow a fault with a delay, so keep the routes that lasted longest
                rerouted = replace(found[-1].phase, routes=phase.routes)
                found[-1] = replace(found[-1], phase=rerouted)
                longest_ms = lasted_ms
            continue
        longest_ms = lasted_ms
        start = max(timeline.us(phase.began), found[-1].start if found else 0)
        if found:
            found[-1] = replace(found[-1], end=start)
        parts = [describe(timeline, phase)] if _impaired(phase) or not members.links else []
        parts += [f"workloads: {describe_members(members)}"] if members.links else []
        found.append(Period(start, timeline.end, phase, members, "; ".join(parts)))
    return found


def periods(timeline: Timeline) -> list[Period]:
    """Return the periods in which some link was impaired, without the brief steps into and out of them."""
    changes = [period for period in _changes(timeline) if period.links]

    def is_step(period: Period, neighbours: Sequence[Period]) -> bool:
        return period.end - period.start < TRANSITION_US and any(
            (other.start == period.end or other.end == period.start) and len(other.links) > len(period.links)
            for other in neighbours
        )

    return [period for at, period in enumerate(changes) if not is_step(period, changes[max(0, at - 1) : at + 2])]


def bands(timeline: Timeline, member_lanes: Mapping[str, int] | None = None) -> list[Band]:
    """Build a band for each period of impaired links, and one for each other fault.

    With `member_lanes`, the sides and links are those between the members of a system under test.
    """
    found = []
    number = member_lanes or timeline.number
    agents = [] if member_lanes else _agents(timeline)
    for period in periods(timeline):
        phase = period.members if member_lanes else period.phase
        pairs = sorted(phase.cuts or _impaired(phase))
        links = tuple((number[a], number[b]) for a, b in pairs if a in number and b in number)
        sides = tuple(
            tuple(number[name] for name in side if name in number)
            for side in sides_of(phase.voters, agents, phase.cuts)
        )
        first = timeline.at(phase.began)
        cut = bool(phase.cuts or period.members.cuts)
        is_only_members = member_lanes and not _impaired(period.phase)
        label = describe_members(period.members) if is_only_members else period.label
        found.append(Band(period.start, period.end, label, first, cut, sides, links))
    for interval in timeline.trace.derive(injected_faults):
        if interval.is_incomplete or not interval.on_links or interval.link_effect == HEALTHY:
            start = timeline.us(interval.fault)
            end = timeline.end if interval.heal is None else max(start, timeline.us(interval.heal))
            targets = " ".join(
                target_name(timeline.trace, target) for target in interval.fault.text("target").split(",")
            )
            process = bool(interval.absence)
            sync = interval.fault.number("sync")
            detail = f"at sync {sync}" if sync > 0 else interval.fault.text("label")
            if interval.is_incomplete:
                detail = "failed to apply"
            label = ": ".join(filter(None, (f"{interval.kind} {targets}".strip(), detail)))
            found.append(Band(start, end, label, timeline.at(interval.fault), process=process))
    for fault in timeline.trace.derive(observed_faults):
        seen = fault.interruption
        start, end = timeline.place(seen.since_ms / 1000), timeline.place(seen.until_ms / 1000)
        found.append(Band(start, end, fault.label, timeline.at(seen.began), process=True, observed=True))
    return sorted(found, key=lambda band: band.start)


def _agents(timeline: Timeline) -> list[str]:
    return [lane.name for lane in timeline.lanes if lane.kind == "agent"]


def describe(timeline: Timeline, phase: Phase) -> str:
    """Name the state of the links, such as ``ring n1–n2–n3–n4–n1`` or ``delay 500 ms between all replicas``."""
    return _describe(phase, _agents(timeline), "between all replicas")


def describe_members(members: Phase) -> str:
    """Name the state of the links between workloads."""
    on_dns = {pair: state for pair, state in members.links.items() if DNS in pair}
    parts = [f"{'failing' if state.cut else 'slow'} DNS in {member}" for (_, member), state in on_dns.items()]
    others = replace(members, links={pair: state for pair, state in members.links.items() if pair not in on_dns})
    if _impaired(others) or not parts:
        parts.insert(0, _describe(others, (), "between all"))
    return "; ".join(parts[:NAMED_LINKS_MAX])


def _describe(phase: Phase, agents: Sequence[str], everywhere: str) -> str:
    parts = [_describe_cuts(phase, agents)] if phase.cuts else []
    degraded: dict[str, list[Pair]] = {}
    for pair, state in _impaired(phase).items():
        if not state.cut:
            degraded.setdefault(impairment(state), []).append(pair)
    for what, pairs in degraded.items():
        is_everywhere = len(pairs) > 2 and set(pairs) == set(permutations(phase.voters, 2))
        parts.append(f"{what} {everywhere if is_everywhere else _name_links(pairs)}")
    return "; ".join(parts) or "all links work"


def _describe_cuts(phase: Phase, agents: Sequence[str]) -> str:
    shape = phase.shape
    isolated = f"; {' '.join(shape.isolated)} isolated" if shape.isolated else ""
    if sides := sides_of(phase.voters, agents, phase.cuts):
        return "partition " + " | ".join(" ".join(side) for side in sides)
    if shape.kind == "ring":
        return "ring " + "–".join([*shape.groups[0], shape.groups[0][0]]) + isolated
    if shape.kind == "bridge":
        groups = " | ".join(" ".join(group) for group in shape.groups)
        return f"partial partition {groups}, bridged by {' '.join(shape.bridges)}{isolated}"
    return f"{'one-way cut' if shape.kind == 'one-way' else 'cut'} {_name_links(phase.cuts)}"


def _name_links(pairs: Collection[Pair]) -> str:
    """Name directed links briefly: ``n1 ↔ n2 n3`` if they share a node, or else as in ``n1→n2 n3↔n4``."""
    links = set(pairs)
    if len(links) > 2:
        for node in sorted(min(links)):  # a node that all links share is an end of any one of them
            if all(node in pair for pair in links):
                targets = sorted(b for a, b in links if a == node)
                sources = sorted(a for a, b in links if b == node)
                if targets == sources:
                    return f"{node} ↔ {' '.join(targets)}"
                if not sources or not targets:
                    return f"{' '.join(sources) or node} → {' '.join(targets) or node}"
    names = []
    for source, target in sorted(links):
        if (target, source) not in links:
            names.append(f"{source}→{target}")
        elif source <= target:
            names.append(f"{source}↔{target}")
    more = f" and {len(names) - NAMED_LINKS_MAX} more" if len(names) > NAMED_LINKS_MAX else ""
    return " ".join(names[:NAMED_LINKS_MAX]) + more


def _effects(state: LinkEffect) -> list[tuple[str, str]]:
    """Return each impairment of a link as (text for a matrix cell, text for a sentence)."""
    jitter = f" ± {state.jitter_ms:g}" if state.jitter_ms else ""
    effects = (
        (state.cut, "✕", "cut"),
        (state.latency_ms or state.jitter_ms, f"{state.latency_ms:.0f}ms", f"delay {state.latency_ms:g}{jitter} ms"),
        (state.loss, f"{state.loss:.0%}", f"loss {100 * state.loss:.3g} %"),
        (state.bytes_per_s, "slow", f"bandwidth {state.bytes_per_s / 1000:g} kB/s"),
        (state.reset, "reset", "connection resets"),
        (state.silence, "silent", "open connections silenced"),
        (state.port and state == LinkEffect(port=state.port), "✕", "cut"),  # it is no cut of the whole link
        (state.port, f":{state.port}", f"only on port {state.port}"),
    )
    return [(short, long) for present, short, long in effects if present]


def impairment(state: LinkEffect) -> str:
    """Describe an impaired link, such as ``delay 50 ms, loss 5 %``."""
    return "cut" if state.cut else ", ".join(long for _, long in _effects(state))


class MatrixPhase(Struct, frozen=True):
    """The impaired links of one period, each as (from, to, is cut, short label, description)."""

    label: str
    links: list[tuple[int, int, bool, str, str]]


class Matrix(Struct, frozen=True):
    """The states of the links over time. A member is a name and a kind. `x` has the start of each phase."""

    members: list[tuple[str, str]]
    nodes: int
    """The number of members, including those that are not shown."""
    x: list[int]
    phases: list[MatrixPhase]


def matrix(timeline: Timeline, since_us: int = 0, *, only_workloads: bool = False) -> Matrix:
    """Encode every state of the links between the allocations, the replicas and the agents whose links are impaired.

    If only workloads are ever affected, the replicas are left out.
    Faults that ended before `since_us` add no members, because they belong to earlier runs.
    """
    changes = _changes(timeline)
    kinds = _matrix_members(timeline, [period for period in changes if period.end >= since_us])
    if only_workloads:
        kinds = {name: "workload" for name, kind in kinds.items() if kind in ("workload", "both")}
    row_of = {name: row for row, name in enumerate(list(kinds)[:MATRIX_NODES_MAX])}
    return Matrix(
        members=[(name, kinds[name]) for name in row_of],
        nodes=len(kinds),
        x=[period.start for period in changes],
        phases=[_matrix_phase(period, row_of) for period in changes],
    )


def _matrix_members(timeline: Timeline, periods: Sequence[Period]) -> dict[str, str]:
    """Return the kind of each member of the matrix, by name. "both" is an agent that also stands for its workloads."""
    on_impaired_control_links = {name for period in periods for pair in _impaired(period.phase) for name in pair}
    kinds = {name: "workload" for period in periods for name in period.members.voters}
    if on_impaired_control_links or not kinds:
        kinds |= {lane.name: "replica" for lane in timeline.lanes if lane.kind == "replica"}
    for agent in _agents(timeline):
        if agent in on_impaired_control_links:  # a cluster can have far more agents than the matrix has rows
            kinds[agent] = "both" if agent in kinds else "agent"
    return kinds


def _matrix_phase(period: Period, row_of: Mapping[str, int]) -> MatrixPhase:
    links = []
    for (source, target), state in period.links.items():
        if source in row_of and target in row_of:
            cell_text, _ = _effects(state)[0]  # a cell has room for only one impairment
            links.append((row_of[source], row_of[target], state.cut, cell_text, impairment(state)))
    return MatrixPhase(period.label, links)


def drawing(phase: Phase, leaders: Collection[str], label: str) -> Markup:
    """Draw the voters on a circle as SVG. A link that works in one direction only is an arrow."""
    shape = phase.shape
    order = [name for group in shape.groups for name in group]
    names = [*order, *(name for name in phase.voters if name not in order)][:MATRIX_NODES_MAX]
    angles = {name: 2 * math.pi * number / len(names) for number, name in enumerate(names)}
    places = {name: complex(85 + 62 * math.sin(angle), 80 - 62 * math.cos(angle)) for name, angle in angles.items()}
    links = []
    for a, b in combinations(names, 2):
        working = [pair for pair in ((a, b), (b, a)) if not phase.link(*pair).cut]
        source, target = (places[name] for name in (working or [(a, b)])[0])
        path = f"M{_point(source)}L{_point(target)}"
        if len(working) == 1:
            # Points are complex numbers, so multiplying the unit vector `back` rotates it into the arrowhead's sides.
            back = (source - target) / abs(source - target)
            tip = target + 17 * back
            path += f"M{_point(tip + back * (9 + 5j))}L{_point(tip)}L{_point(tip + back * (9 - 5j))}"
        style = "good" if phase.link(a, b) == phase.link(b, a) == HEALTHY else "warn" if working else "cut"
        links.append((style, path))
    return render_template(
        "network.svg",
        label=label,
        height=round(max((place.imag for place in places.values()), default=0)) + 18,
        links=links,
        members=list(zip(names, short_labels(names), map(_point, places.values()), strict=True)),
        leaders=leaders,
    )


def short_labels(names: Sequence[str]) -> list[str]:
    """Shorten names to fit their circles: ``etcd.0`` becomes ``e.0``.

    A Compose cluster has a job for each member, and their names tend to differ only at the end.
    """
    parts = [name.rpartition(".") for name in names]
    by_index = [f"{job[:1]}.{index[-2:]}" if dot else index[-4:] for job, dot, index in parts]
    by_job = [f"{job[:-1][:3]}{job[-1:]}" if dot else index[-4:] for job, dot, index in parts]
    by_both = [f"{job[:1]}{job[-1:]}.{index[-1:]}" if dot else index[-4:] for job, dot, index in parts]
    return max(by_index, by_job, by_both, key=lambda labels: len(set(labels)))


def _point(place: complex) -> str:
    return f"{place.real:.1f} {place.imag:.1f}"
