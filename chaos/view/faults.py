from __future__ import annotations

import itertools
from collections.abc import Iterable
from typing import Any

import msgspec
from msgspec import Struct

from chaos.trace.events import Event
from chaos.view.bars import Bar, Timeline

TOGETHER_US = 1_500_000
LINKS_MAX = 4096
DEGRADING_FAULTS = ("delay", "loss", "throttle", "reset")
"""Faults that degrade a link without cutting it."""


class Band(Struct, frozen=True):
    """A fault, drawn across lanes from `start` to `end`.

    Attributes:
        cut: Whether the links are blocked completely.
        sides: The lanes on each side of a partition; empty if no group is fully separated.
        links: Directed pairs of lanes; empty if it is not a network fault.
        tints: A background colour per side. The largest side has 0. The others differ from concurrent partitions.
    """

    start: int
    end: int
    label: str
    cut: bool
    sides: tuple[tuple[int, ...], ...]
    links: tuple[tuple[int, int], ...]
    first: int
    last: int
    tints: tuple[int, ...] = ()


class ToxicBurst(Struct, frozen=True):
    """Proxy faults of one kind that were added and removed together."""

    start: int
    end: int
    faults: tuple[Event, ...]
    last: int


def toxic_bursts(timeline: Timeline) -> list[ToxicBurst]:
    """Group the proxy's faults into bursts."""
    groups: list[list[tuple[Event, Event | None]]] = []
    latest: dict[tuple[str, str, str], list[tuple[Event, Event | None]]] = {}
    for fault in timeline.trace.kind("fault"):
        if not fault.mapping("by").get("proxy"):
            continue
        heal = timeline.heals.get(fault.text("id"))
        key = (fault.n, fault.text("kind"), repr(fault.f.get("args")))
        group = latest.get(key)
        if (
            group is None
            or timeline.us(fault) - timeline.us(group[0][0]) > TOGETHER_US
            or _healed(timeline, group, fault)
        ):
            group = latest[key] = []
            groups.append(group)
        group.append((fault, heal))
    found = []
    for group in groups:
        heals = [heal for _, heal in group if heal is not None]
        end = max((timeline.us(heal) for heal in heals), default=timeline.end)
        last = timeline.at(heals[-1]) if heals else -1
        found.append(ToxicBurst(timeline.us(group[0][0]), end, tuple(fault for fault, _ in group), last))
    return found


def _healed(timeline: Timeline, group: list[tuple[Event, Event | None]], fault: Event) -> bool:
    return any(heal is not None and timeline.us(heal) < timeline.us(fault) for _, heal in group)


def toxic_bars(timeline: Timeline, found: list[ToxicBurst]) -> list[Bar]:
    """Build a bar on the proxy's lane for each burst."""
    return [
        Bar(
            timeline.number[each.faults[0].n],
            each.start,
            each.end,
            "toxic",
            timeline.at(each.faults[0]),
            each.last,
            f"{each.faults[0].text('kind')} on {_links_label(each.faults)}",
            row=number % 3,
            number=len(each.faults),
        )
        for number, each in enumerate(found)
        if timeline.lanes[timeline.number[each.faults[0].n]].kind == "proxy"
    ]


def _links_label(faults: Iterable[Event]) -> str:
    links = sorted({fault.text("target") for fault in faults})
    return links[0] if len(links) == 1 else f"{len(links)} links"


def bands(timeline: Timeline, found: list[ToxicBurst]) -> list[Band]:
    """Build a band for each scenario or simulator fault, and for each burst of toxics outside them."""
    result = [band for event in timeline.trace.kind("fault") if (band := _of_scenario(timeline, event)) is not None]
    for burst in found:
        if not any(_covers(band, burst) for band in result):
            result.append(_of_toxics(timeline, burst))
    return _tinted(sorted(result, key=lambda band: band.start))


def _tinted(ordered: list[Band]) -> list[Band]:
    found: list[Band] = []
    for band in ordered:
        taken = {tint for other in found if other.end > band.start for tint in other.tints}
        free = (tint for tint in itertools.count(1) if tint not in taken)
        largest = max(range(len(band.sides)), key=lambda side: len(band.sides[side]), default=0)
        tints = tuple(0 if side == largest else next(free) for side in range(len(band.sides)))
        found.append(msgspec.structs.replace(band, tints=tints))
    return found


def _covers(band: Band, burst: ToxicBurst) -> bool:
    return band.start - TOGETHER_US <= burst.start <= band.end


def _of_scenario(timeline: Timeline, event: Event) -> Band | None:
    kind, args = event.text("kind"), event.mapping("args")
    if event.mapping("by").get("proxy") or kind in ("kill", "pause"):
        return None
    pairs = _pairs(timeline, args.get("links"))
    groups = _groups(timeline, args.get("groups")) if kind != "cut" else ()  # a one-way cut is not a partition
    heal = timeline.heals.get(event.text("id"))
    end = timeline.us(heal) if heal is not None else timeline.end
    cut = bool(pairs or groups) and kind not in DEGRADING_FAULTS
    sides = (groups or _sides(timeline, pairs)) if cut else ()
    label = _label(timeline, kind, sides, pairs) if cut else f"{kind} {event.text('target')}"
    return Band(timeline.us(event), end, label, cut, sides, pairs, timeline.at(event), timeline.at(heal))


def _of_toxics(timeline: Timeline, burst: ToxicBurst) -> Band:
    kind = burst.faults[0].text("kind")
    pairs = _pairs(timeline, sorted({fault.text("target") for fault in burst.faults}))
    cut = kind in ("timeout", "down")
    first = timeline.at(burst.faults[0])
    sides = _sides(timeline, pairs) if cut else ()
    return Band(burst.start, burst.end, _label(timeline, kind, sides, pairs), cut, sides, pairs, first, burst.last)


def _pairs(timeline: Timeline, links: Any) -> tuple[tuple[int, int], ...]:
    found = []
    for link in links[:LINKS_MAX] if isinstance(links, list) else []:
        source, tilde, target = link.partition("~") if isinstance(link, str) else ("", "", "")
        if tilde and source in timeline.number and target in timeline.number:
            found.append((timeline.number[source], timeline.number[target]))
    return tuple(found)


def _groups(timeline: Timeline, groups: Any) -> tuple[tuple[int, ...], ...]:
    if not isinstance(groups, list):
        return ()
    sides = []
    for group in groups:
        names = [name for name in group if isinstance(name, str)] if isinstance(group, list) else []
        sides.append(tuple(sorted(timeline.number[name] for name in names if name in timeline.number)))
    return tuple(side for side in sides if side) if len(sides) > 1 else ()


def _sides(timeline: Timeline, pairs: tuple[tuple[int, int], ...]) -> tuple[tuple[int, ...], ...]:
    """Return the connected components of replicas and agents without these links, or () if there is only one.

    Two replicas are disconnected only if both directions are cut. An agent has a single link to each replica. Agents
    that reach no replica are grouped into one component.
    """
    cut = set(pairs)
    kinds = [lane.kind for lane in timeline.lanes]
    members = [lane for lane, kind in enumerate(kinds) if kind in ("replica", "agent")]
    left = dict.fromkeys(members)
    parts: list[tuple[int, ...]] = []
    while left:
        start = next(iter(left))
        part, frontier = [start], [start]
        del left[start]
        while frontier:
            here = frontier.pop()
            for other in [lane for lane in left if _connected(kinds, cut, here, lane)]:
                del left[other]
                part.append(other)
                frontier.append(other)
        parts.append(tuple(sorted(part)))
    lone = tuple(lane for part in parts if all(kinds[lane] == "agent" for lane in part) for lane in part)
    parts = [part for part in parts if part[0] not in lone] + ([lone] if lone else [])
    parts.sort(key=len)  # the smaller side is the one that is cut off
    return tuple(parts) if len(parts) > 1 else ()


def _connected(kinds: list[str], cut: set[tuple[int, int]], a: int, b: int) -> bool:
    both_agents = kinds[a] == "agent" == kinds[b]
    if both_agents:
        return False
    if kinds[a] == "replica" == kinds[b]:
        return (a, b) not in cut or (b, a) not in cut
    return (a, b) not in cut and (b, a) not in cut


def _label(
    timeline: Timeline, kind: str, sides: tuple[tuple[int, ...], ...], pairs: tuple[tuple[int, int], ...]
) -> str:
    """Return a short label for a band."""
    if sides:
        word = kind if kind == "flap" else "partition"  # a flapping partition keeps its own name
        return f"{word} " + " | ".join(" ".join(timeline.lanes[lane].name for lane in side) for side in sides)
    named = [f"{timeline.lanes[a].name}→{timeline.lanes[b].name}" for a, b in pairs]
    shown = " ".join(named[:6]) + (f" +{len(named) - 6}" if len(named) > 6 else "")
    return f"{kind} {shown}"
