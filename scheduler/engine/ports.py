from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np

from scheduler.engine.selectors import Flags, Holders, flags_of

_UDP: Final = 1 << 16


def key(number: int, protocol: str = "TCP") -> int:
    """Encode a host port and its protocol as one integer. A TCP port is its own number."""
    return number | _UDP if protocol == "UDP" else number


def shown(key: int) -> int | str:
    """Format a port key for output: 80 or "53/UDP"."""
    return f"{key ^ _UDP}/UDP" if key & _UDP else key


def free(wanted: Sequence[int], held: Mapping[int, Holders], count: int) -> Flags:
    """Return the nodes on which none of the `wanted` port keys is in use."""
    open_ = np.ones(count, dtype=bool)
    for port in wanted:
        open_ &= ~flags_of(held.get(port, {}), count)
    return open_
