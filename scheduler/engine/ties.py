from __future__ import annotations

from typing import Final
from zlib import crc32

from scheduler.engine.selectors import Int32s

_MIXER: Final = 0x9E3779B1
"""2^32 divided by the golden ratio, which maps similar ids far apart (Knuth, volume 3, section 6.4)."""


def tie_break_start(allocation: str, count: int) -> int:
    """Return the slot at which tie-breaking starts. It is seeded by the allocation id, so equal nodes share the
    load.
    """
    return ((crc32(allocation.encode()) * _MIXER & 0xFFFFFFFF) * count) >> 32


def first_best(row: Int32s, start: int) -> int:
    """Return the slot with the highest total. Among equals, take the first from `start` on, wrapping around."""
    best = int(row.argmax())
    if best >= start:
        return best
    ahead = start + int(row[start:].argmax())
    return ahead if row.item(ahead) == row.item(best) else best
