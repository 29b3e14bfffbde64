"""Ties: which of the equally good nodes, the same on every machine.

Owns: the seeded choice.  Must not know: what a score means.

The seed is the allocation's id, so that equal nodes share the load instead of the first one taking it all.  The search
for the best node goes once around all of them, beginning where the seed says, and takes the first of the best.
"""

from __future__ import annotations

from typing import Final
from zlib import crc32

from scheduler.engine.selectors import Int32s

_MIXER: Final = 0x9E3779B1
"""2³² over the golden ratio: similar ids begin far from each other (Knuth, volume 3, 6.4)."""


def start_of(allocation: str, count: int) -> int:
    """The slot, of `count`, at which the search for this allocation begins."""
    return ((crc32(allocation.encode()) * _MIXER & 0xFFFFFFFF) * count) >> 32


def first_best(row: Int32s, start: int) -> int:
    """The slot of the highest entry of a row; among equals the first that the search comes to.

    Args:
        row: what each node is worth.
        start: where the search begins; it goes once around.
    """
    best = int(row.argmax())
    if best >= start:
        return best
    ahead = start + int(row[start:].argmax())
    return ahead if row.item(ahead) == row.item(best) else best
