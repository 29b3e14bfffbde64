"""Work out from the nodes' batches what a capture covers. No I/O.

Only a batch proves that a time was recorded. All other time is a gap, whether the agent was dead, refused the capture
or sent a response that got lost.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from agents.capture.protocol import Attempt, CaptureBatch, Frontend, Interval
from chaos.trace.members import member_name
from chaos.trace.packets.model import Address, CaptureInfo, Gap

GAPS_MAX: Final = 16_384
"""Each member gets an equal share, and its last gap absorbs any further ones."""
REASON_LENGTH_MAX: Final = 300


class ClockOffset:
    """How far a node's clock is ahead of the harness's. Each request bounds that from both sides, as in NTP."""

    def __init__(self) -> None:
        self.offset_us = 0
        self.error_us = 0
        self._at_least_us, self._at_most_us, self._round_trip_us = -(1 << 63), 1 << 63, 1 << 63

    def add(self, sent_us: int, node_us: int, received_us: int, *, is_same_kernel: bool) -> None:
        """Take the node's time from the response to a request."""
        self._at_least_us = low_us = max(self._at_least_us, node_us - received_us)
        self._at_most_us = high_us = min(self._at_most_us, node_us - sent_us)
        self._round_trip_us = min(self._round_trip_us, abs(received_us - sent_us))
        if is_same_kernel and low_us <= 0 <= high_us:  # clones of a virtual machine have one boot ID, but two clocks
            return
        self.offset_us = (low_us + high_us) // 2
        self.error_us = abs(high_us - low_us) // 2 + 1
        if low_us > high_us:  # a clock has drifted or was set
            self.error_us += self._round_trip_us

    def convert(self, since_us: int, until_us: int) -> Interval:
        """Convert an interval from the node's clock to the harness's."""
        return since_us - self.offset_us, max(since_us, until_us) - self.offset_us


class NodeCoverage:
    """The coverage that one node has reported. Times are stored on the node's clock, and returned on the harness's."""

    def __init__(self, name: str, failure: str = "") -> None:
        self.name = name
        self.clock = ClockOffset()
        self.node_addresses: set[str] = set()
        self.failure = failure
        """Why there has been no batch since the last one."""
        self._covered: list[tuple[int, int, str]] = []
        """Each interval has the reason for the gap before it."""
        self._overflows: dict[int, int] = {}
        self._withheld: dict[str, Interval] = {}
        self._attempts: dict[tuple[str, int, str], Attempt] = {}
        self._frontends: dict[tuple[Frontend, int], int] = {}

    def add(self, batch: CaptureBatch) -> None:
        """Take a batch whose packets have been stored."""
        (since_us, until_us), why = batch.covers, self.failure
        if self._covered and self._covered[-1][1] == since_us:
            since_us, _, why = self._covered.pop()
        self._covered.append((since_us, until_us, why))
        self.failure = ""
        self._overflows.update(batch.overflows)
        for peer, interval in batch.withheld:
            times_us = (*interval, *self._withheld.get(peer, ()))
            self._withheld[peer] = min(times_us), max(times_us)
        self.node_addresses.update(batch.node_addresses)
        for frontend, (since_us, until_us) in batch.frontends:
            self._frontends[frontend, since_us] = until_us
        for attempt in batch.attempts:
            # An attempt that has outlived an agent has kept its address in between.
            key = (attempt.allocation, attempt.epoch, attempt.address)
            self._attempts[key] = replace(attempt, since_us=self._attempts.get(key, attempt).since_us)

    def frontends(self) -> Iterator[tuple[Frontend, Interval]]:
        """Yield the namespace's frontends, and when it had them."""
        for (frontend, since_us), until_us in self._frontends.items():
            yield frontend, self.clock.convert(since_us, until_us)

    def addresses(self) -> Iterator[Address]:
        """Yield the addresses that members had on this node."""
        for attempt in self._attempts.values():
            if attempt.address:
                interval = self.clock.convert(attempt.since_us, attempt.address_until_us)
                yield Address(member_name(attempt.allocation), attempt.address, *interval)

    def stays(self) -> Iterator[tuple[str, str, Interval]]:
        """Yield the member and address of each attempt, and when it is known to have been on this node."""
        for attempt in self._attempts.values():
            interval = self.clock.convert(attempt.since_us, attempt.until_us)
            yield member_name(attempt.allocation), attempt.address, interval

    def outages(self, since_us: int, until_us: int) -> Iterator[tuple[Interval, str]]:
        """Yield the parts of an interval that no batch covers, each with its reason."""
        interrupted = f"the capture on {self.name} was interrupted"
        for node_since_us, node_until_us, why in self._covered:
            start_us, end_us = self.clock.convert(node_since_us, node_until_us)
            if start_us > since_us:
                yield (since_us, start_us), why or interrupted
            since_us = max(since_us, end_us)
        if since_us < until_us:
            yield (since_us, until_us), self.failure or interrupted

    def omissions(self, addresses: Iterable[Address]) -> Iterator[tuple[Interval, str]]:
        """Yield when and why the batches lack packets between members, given the addresses of all members."""
        for overflow in self._overflows.items():
            yield self.clock.convert(*overflow), f"packets came faster than {self.name} could record them"
        for address in addresses:
            if withheld := self._withheld.get(address.address):
                since_us, until_us = self.clock.convert(*withheld)
                since_us, until_us = max(since_us, address.since_us), min(until_us, address.until_us)
                if since_us <= until_us:
                    yield (since_us, until_us), f"{self.name} took {address.member}'s address for another namespace's"


def describe(nodes: Sequence[NodeCoverage], members: Collection[str], since_us: int, until_us: int) -> CaptureInfo:
    """Combine the nodes' reports. `members` adds the members that no capture may have seen."""
    stays: dict[str, list[tuple[str, str, Interval]]] = {member: [] for member in members}
    for node in nodes:
        for member, address, interval in node.stays():
            stays.setdefault(member, []).append((node.name, address, interval))
    addresses = tuple(address for node in nodes for address in node.addresses())
    omissions = {node: list(node.omissions(addresses)) for node in nodes}
    gaps: list[Gap] = []
    for member in sorted(stays):
        own = [
            Gap(member, max(start_us, since_us), min(end_us, until_us), why[:REASON_LENGTH_MAX])
            for (start_us, end_us), why in sorted(_gaps_of(stays[member], omissions, since_us, until_us))
            if start_us < until_us and end_us > since_us
        ]
        last = GAPS_MAX // len(stays)
        if own[last:]:
            own[last:] = [replace(own[last], until_us=max(gap.until_us for gap in own[last:]))]
        gaps += own
    errors_us = sorted(node.clock.error_us for node in nodes)
    return CaptureInfo(since_us, until_us, addresses, tuple(gaps), clock_error_us=sum(errors_us[-2:]))


def _gaps_of(
    stays: list[tuple[str, str, Interval]],
    omissions: Mapping[NodeCoverage, list[tuple[Interval, str]]],
    since_us: int,
    until_us: int,
) -> Iterator[tuple[Interval, str]]:
    """Yield the gaps of a member, given the node, address and time of each of its attempts."""
    if not all(address for _, address, _ in stays):
        yield (since_us, until_us), "packets on the host network are not recorded"
        return
    for node, omitted in omissions.items():
        here = [interval for name, _, interval in stays if name == node.name]
        elsewhere = [interval for name, _, interval in stays if name != node.name]
        for interval, why in omitted:
            if _touches(interval, here):
                yield interval, why
        for outage, why in node.outages(since_us, until_us):
            # A member may have come and gone during the outage, unless it is known to have been elsewhere.
            for part in [outage] if _touches(outage, here) else _without(outage, elsewhere):
                yield part, why


def _touches(interval: Interval, others: Iterable[Interval]) -> bool:
    return any(since_us <= interval[1] and interval[0] <= until_us for since_us, until_us in others)


def _without(interval: Interval, others: Iterable[Interval]) -> Iterator[Interval]:
    since_us, until_us = interval
    for start_us, end_us in sorted([*others, (until_us, until_us)]):
        if since_us < min(start_us, until_us):
            yield since_us, min(start_us, until_us)
        since_us = max(since_us, end_us)
