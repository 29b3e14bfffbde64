"""Resource and host port fit, and the free and used shares of each node."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np

from scheduler.engine.rules.selectors import Int64s, Mask, NodeSlots, mask_of

Amounts = Mapping[str, int]

PRODUCT_MAX: Final = 1 << 62
"""The limit for an amount times a score unit, so that it fits in int64. Larger amounts are clamped."""

_UDP: Final = 1 << 16


def fit_mask(left: Int64s, need: int) -> Mask:
    """Return the nodes on which `need` fits. A need of 0 fits even on an overallocated node."""
    return np.ones(len(left), dtype=bool) if need <= 0 else left >= need


def free_share(capacity: Int64s, used: Int64s, need: int, unit: int) -> Int64s:
    """Return the share of each node that stays free, from 0 to `unit`. It is 0 without capacity."""
    total = np.minimum(capacity, PRODUCT_MAX // unit)
    return np.maximum(total - used - need, 0) * unit // np.maximum(total, 1)


def used_share(capacity: Int64s, used: Int64s | int, need: int, unit: int) -> Int64s:
    """Return the share of each node that is used, from 0 to `unit`. It is 0 without capacity."""
    total = np.minimum(capacity, PRODUCT_MAX // unit)
    taken = np.minimum(np.maximum(used + need, 0), total)
    return (taken * unit) // np.maximum(total, 1)


def port_key(number: int, protocol: str = "TCP") -> int:
    """Encode a host port and its protocol as one integer. A TCP port is its own number."""
    return number | _UDP if protocol == "UDP" else number


def port_number(encoded: int) -> int:
    """Return the number of a port key, without its protocol."""
    return encoded & ~_UDP


def format_port(encoded: int) -> int | str:
    """Format a port key for output: 80 or "53/UDP"."""
    return f"{encoded ^ _UDP}/UDP" if encoded & _UDP else encoded


def ports_free(wanted: Sequence[int], held: Mapping[int, NodeSlots], count: int) -> Mask:
    """Return the nodes on which none of the `wanted` port keys is in use."""
    mask = np.ones(count, dtype=bool)
    for port in wanted:
        mask &= ~mask_of(held.get(port, {}), count)
    return mask
