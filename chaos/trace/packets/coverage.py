"""Look up which member had an address, and whether a capture covers a member at some time."""

from __future__ import annotations

import contextlib
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from ipaddress import IPv4Address
from operator import attrgetter, itemgetter

from chaos.trace.packets.model import Address, CaptureInfo

_SINCE = attrgetter("since_us")
_START = itemgetter(0)


class Coverage:
    """An index of a `CaptureInfo`."""

    def __init__(self, info: CaptureInfo) -> None:
        self._info = info
        self._owners: dict[int, list[Address]] = {}
        for address in sorted(info.addresses, key=_SINCE):
            with contextlib.suppress(ValueError):
                self._owners.setdefault(int(IPv4Address(address.address)), []).append(address)
        self._gaps: dict[str, list[tuple[int, int]]] = {}
        """Disjoint and in order. Those of all members together are under ""."""
        for gap in sorted(info.gaps, key=_SINCE):
            for member in (gap.member, ""):
                gaps = self._gaps.setdefault(member, [])
                if gaps and gap.since_us <= gaps[-1][1]:
                    gaps[-1] = gaps[-1][0], max(gaps[-1][1], gap.until_us)
                else:
                    gaps.append((gap.since_us, gap.until_us))

    def owner(self, address: int, at_us: int) -> str:
        """Return the last member that had the address, or "". Peers keep sending to a member that has died."""
        owners = self._owners.get(address, ())
        index = bisect_right(owners, at_us, key=_SINCE)
        return owners[index - 1].member if index else ""

    def has_gap_after(self, member: str, at_us: int) -> bool:
        """Return whether `member` has a gap between this time and the end of the capture."""
        gaps = self._gaps.get(member)
        return gaps is not None and gaps[-1][1] >= at_us

    def is_complete(self, member: str, since_us: int, until_us: int) -> bool:
        """Return whether all packets of `member` in this time were recorded. "" stands for every member."""
        since_us -= self._info.clock_error_us
        until_us += self._info.clock_error_us
        if since_us < self._info.since_us or until_us > self._info.until_us:
            return False
        gaps = self._gaps.get(member, ())
        index = bisect_right(gaps, until_us, key=_START)
        return not index or gaps[index - 1][1] < since_us


def first_between(times_us: Sequence[int], since_us: int, until_us: int) -> int | None:
    """Return the first of the sorted times that is in an interval."""
    index = bisect_left(times_us, since_us)
    return times_us[index] if index < len(times_us) and times_us[index] <= until_us else None
