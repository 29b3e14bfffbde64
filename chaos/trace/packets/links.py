"""Look up when the directed links between members carried data, and when they were silent."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from typing import Final

from msgspec import Struct

from chaos.trace.events import Trace
from chaos.trace.packets.coverage import Coverage, first_between
from chaos.trace.packets.model import Packet, Traffic
from chaos.trace.packets.reader import traffic_of
from cluster.faults.effects import Pair

SILENCE_US_MIN: Final = 1_000_000


class Silence(Struct, frozen=True):
    """A time in which a member kept sending, and nothing arrived. An idle link is not silent.

    Attributes:
        until_us: The next arrival, or None if the capture ends or has a gap first.
        packets: How many were dropped or held up, not counting retransmissions.
    """

    link: Pair
    since_us: int
    until_us: int | None
    packets: int


class Links:
    """An index of a run's traffic by (source, target). Packets that the network forged are left out."""

    def __init__(self, traffic: Traffic) -> None:
        self.traffic = traffic
        self.sent: dict[Pair, list[Packet]] = {}
        self._coverage = Coverage(traffic.info)
        self.unrouted_us: dict[str, list[int]] = {}
        """By source, when packets were sent to a service that may have chosen any member."""
        for packet in traffic.packets:
            if not packet.target:
                self.unrouted_us.setdefault(packet.source, []).append(packet.sent_us)
            if packet.target and packet.source not in ("", packet.target) and not packet.is_forged:
                self.sent.setdefault((packet.source, packet.target), []).append(packet)
        self._anonymous_us: dict[str, list[int]] = {}
        """When data from an unknown member arrived, by target."""
        for (source, target), times_us in traffic.unpaired_us.items():
            if source:
                self.sent.setdefault((source, target), [])
            else:
                self._anonymous_us[target] = times_us
        self._data_arrivals_us = {
            link: self._arrivals_us(link, [packet for packet in packets if packet.kind == "data"])
            for link, packets in self.sent.items()
        }

    def is_recorded(self, members: tuple[str, ...], since_us: int, until_us: int) -> bool:
        """Return whether the capture has all packets of these members in this time. "" stands for every member."""
        for target, times_us in self._anonymous_us.items():
            if (target in members or "" in members) and first_between(times_us, since_us, until_us) is not None:
                return False
        return all(self._coverage.is_complete(member, since_us, until_us) for member in members)

    def first_data_us(self, link: Pair, since_us: int, until_us: int) -> int | None:
        """Return when data first arrived over a link in this time."""
        return first_between(self._data_arrivals_us.get(link, []), since_us, until_us)

    def silences(self) -> list[Silence]:
        """Return the silences of all links, in order."""
        silences = [silence for link in self.sent for silence in self._silences(link)]
        return sorted(silences, key=lambda silence: silence.since_us)

    def _silences(self, link: Pair) -> list[Silence]:
        arrivals_us = self._arrivals_us(link, self.sent[link])
        by_next_arrival = defaultdict[int, list[Packet]](list)
        for packet in self.sent[link]:
            if packet.fate in ("dropped", "delayed"):
                by_next_arrival[bisect_right(arrivals_us, packet.sent_us)].append(packet)
        silences = []
        for index, packets in by_next_arrival.items():
            since_us = packets[0].sent_us
            until_us = arrivals_us[index] if index < len(arrivals_us) else None
            is_brief = until_us is not None and until_us - since_us < SILENCE_US_MIN
            # One lost burst on a link that then falls idle says nothing about the time after it.
            is_retried = any(packet.retransmissions for packet in packets)
            kept_sending = is_retried or packets[-1].sent_us - since_us >= SILENCE_US_MIN / 2
            if is_brief or not kept_sending or not self.is_recorded(link, since_us, since_us + SILENCE_US_MIN):
                continue
            if until_us is not None and not self.is_recorded(link, since_us, until_us):
                until_us = None
            silences.append(Silence(link, since_us, until_us, len(packets)))
        return silences

    def _arrivals_us(self, link: Pair, packets: list[Packet]) -> list[int]:
        paired_us = [packet.received_us for packet in packets if packet.received_us is not None]
        return sorted(paired_us + self.traffic.unpaired_us.get(link, []))


def links_of(trace: Trace) -> Links | None:
    """Return the index, or None if the run has no capture. Call it through `Trace.derive`."""
    traffic = trace.derive(traffic_of)
    return None if traffic is None else Links(traffic)
