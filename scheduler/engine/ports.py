from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np

from scheduler.engine.selectors import Mask, NodeSlots, mask_of

_UDP: Final = 1 << 16


def port_key(number: int, protocol: str = "TCP") -> int:
    """Encode a host port and its protocol as one integer. A TCP port is its own number."""
    return number | _UDP if protocol == "UDP" else number


def format_port(encoded: int) -> int | str:
    """Format a port key for output: 80 or "53/UDP"."""
    return f"{encoded ^ _UDP}/UDP" if encoded & _UDP else encoded


def ports_free(wanted: Sequence[int], held: Mapping[int, NodeSlots], count: int) -> Mask:
    """Return the nodes on which none of the `wanted` port keys is in use."""
    mask = np.ones(count, dtype=bool)
    for port in wanted:
        mask &= ~mask_of(held.get(port, {}), count)
    return mask
