"""Encode a system's traffic for the page: counts per link for the whole run, and single packets where they matter."""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Collection, Sequence

from msgspec import Struct

from chaos.report.pages.columns import Column, column, delta_encode
from chaos.report.pages.timeline import Timeline
from chaos.trace.packets.model import Fate, Packet, Traffic

PACKETS_MAX = 200_000
TEXT_CHARACTERS_MAX = 8_000_000
"""Payloads may not compress at all, so long ones reduce the number of packets that are kept."""
BINS_MAX = 200_000
"""The most bins of all links together."""
BIN_MIN_US = 1000
_COPIED_FIELDS = (
    "kind",
    "fate",
    "protocol",
    "source_port",
    "target_port",
    "payload_bytes",
    "retransmissions",
    "text",
    "is_forged",
)


class LinkCounts(Struct, frozen=True):
    """How many packets with one outcome were sent on a directed link.

    Attributes:
        source: A lane, or -1 for a service's address. So is `target`.
        outcome: See `_outcome`.
        bins: The delta-encoded numbers of the bins that have packets.
    """

    source: int
    target: int
    outcome: str
    bins: list[int]
    counts: list[int]


class TrafficTable(Struct, frozen=True):
    """The traffic of a run. Times are microseconds on the axis.

    Attributes:
        sent: The delta-encoded times of the packets that are kept. `columns` has their other fields.
        counted: The (start, end) of each period in which packets were left out.
        gaps: The (lane, start, end, reason) of each period in which a member's packets may not have been recorded.
    """

    total: int
    bin_us: int
    links: list[LinkCounts]
    sent: list[int]
    columns: dict[str, Column]
    counted: list[tuple[int, int]]
    gaps: list[tuple[int, int, int, str]]
    clock_error_us: int
    has_payloads: bool


def peers_of(traffic: Traffic) -> set[str]:
    """Return the members that sent or received a packet, or that have a gap."""
    names = {packet.source for packet in traffic.packets} | {packet.target for packet in traffic.packets}
    return (names | {gap.member for gap in traffic.info.gaps}) - {""}


def traffic_table(traffic: Traffic, timeline: Timeline, moments: Collection[int]) -> TrafficTable:
    """Encode the traffic. If there are too many packets, keep those nearest to `moments`, which are on the axis."""
    packets, origin_us = traffic.packets, timeline.origin_us
    lanes = timeline.number | {"": -1}
    windows = _detail_windows(packets, [origin_us + moment for moment in moments])
    kept = [packet for window in windows for packet in packets[window.start : window.stop]]
    columns = {name: column([getattr(packet, name) for packet in kept]) for name in _COPIED_FIELDS}
    columns["source"] = column([lanes[packet.source] for packet in kept])
    columns["target"] = column([lanes[packet.target] for packet in kept])
    columns["outcome"] = column([_outcome(packet) for packet in kept])
    columns["flight_us"] = Column(
        r=[None if packet.received_us is None else packet.received_us - packet.sent_us for packet in kept]
    )

    omitted_starts = [0, *(window.stop for window in windows)]
    omitted_stops = [*(window.start for window in windows), len(packets)]
    counted = [
        (packets[start].sent_us - origin_us, packets[stop - 1].sent_us - origin_us)
        for start, stop in zip(omitted_starts, omitted_stops, strict=True)
        if start < stop
    ]
    bin_us = _bin_us(packets)
    return TrafficTable(
        total=len(packets),
        bin_us=bin_us,
        links=_link_counts(packets, lanes, origin_us, bin_us),
        sent=delta_encode([packet.sent_us - origin_us for packet in kept]),
        columns=columns,
        counted=counted,
        gaps=_gaps(traffic, timeline),
        clock_error_us=traffic.info.clock_error_us,
        has_payloads=traffic.info.has_payloads,
    )


def _outcome(packet: Packet) -> Fate | str:
    """Return the packet's fate, or "reset". A link that carries only resets and refusals must not look healthy."""
    return "reset" if packet.kind in ("refuse", "reset") and packet.received_us is not None else packet.fate


def _detail_windows(packets: Sequence[Packet], moments_us: Collection[int]) -> list[range]:
    """Return the indexes of the packets to keep: as many before and after each moment as the limits allow."""
    longest_text = max((len(packet.text) for packet in packets), default=0)
    limit = min(PACKETS_MAX, TEXT_CHARACTERS_MAX // max(1, longest_text))
    centres = sorted({bisect_left(packets, at_us, key=lambda packet: packet.sent_us) for at_us in moments_us}) or [0]

    def windows(radius: int) -> list[range]:
        merged: list[range] = []
        for centre in centres:
            start = max(0, centre - radius)
            if merged and start <= merged[-1].stop:
                start = merged.pop().start
            merged.append(range(start, min(len(packets), centre + radius)))
        return merged

    # Binary search for the smallest radius whose windows hold too many packets.
    too_wide = bisect_right(range(len(packets) + 1), limit, key=lambda radius: sum(map(len, windows(radius))))
    return windows(too_wide - 1)


def _bin_us(packets: Sequence[Packet]) -> int:
    if len(packets) <= BINS_MAX:  # empty bins are not stored
        return BIN_MIN_US
    links = {(packet.source, packet.target) for packet in packets}
    duration_us = packets[-1].sent_us - packets[0].sent_us
    return BIN_MIN_US * max(1, math.ceil(duration_us * len(links) / BINS_MAX / BIN_MIN_US))


def _link_counts(packets: Sequence[Packet], lanes: dict[str, int], origin_us: int, bin_us: int) -> list[LinkCounts]:
    counts = Counter(
        (packet.source, packet.target, _outcome(packet), (packet.sent_us - origin_us) // bin_us) for packet in packets
    )
    series: dict[tuple[int, int, str], dict[int, int]] = {}
    for (source, target, outcome, number), count in counts.items():
        series.setdefault((lanes[source], lanes[target], outcome), {})[number] = count
    return [LinkCounts(*key, delta_encode(list(bins)), list(bins.values())) for key, bins in sorted(series.items())]


def _gaps(traffic: Traffic, timeline: Timeline) -> list[tuple[int, int, int, str]]:
    info, origin_us = traffic.info, timeline.origin_us
    gaps = [
        (timeline.number[gap.member], gap.since_us - origin_us, gap.until_us - origin_us, gap.why)
        for gap in info.gaps
        if gap.member in timeline.number
    ]
    since_us, until_us = info.since_us - origin_us, max(0, info.until_us - origin_us)
    for number, lane in enumerate(timeline.lanes):
        if lane.kind == "member" and since_us > 0:
            gaps.append((number, 0, since_us, "the capture had not started"))
        if lane.kind == "member" and until_us < timeline.end:
            gaps.append((number, until_us, timeline.end, traffic.damage or "the capture had ended"))
    return gaps
