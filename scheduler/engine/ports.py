"""Host ports: which nodes have the asked ones free.

Owns: when two ports clash.  Must not know: who holds them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np

from scheduler.engine.selectors import Flags, Holders, flags_of

_UDP: Final = 1 << 16


def key(number: int, protocol: str = "TCP") -> int:
    """A port at all addresses as one number, by which it is booked: TCP's are the numbers themselves."""
    return number | _UDP if protocol == "UDP" else number


def shown(key: int) -> int | str:
    """As people and traces are told: 80, or "53/UDP"."""
    return f"{key ^ _UDP}/UDP" if key & _UDP else key


def free(wanted: Sequence[int], held: Mapping[int, Holders], count: int) -> Flags:
    """Return which of `count` nodes hold none of the wanted ports, given by `key`."""
    open_ = np.ones(count, dtype=bool)
    for port in wanted:
        open_ &= ~flags_of(held.get(port, {}), count)
    return open_
