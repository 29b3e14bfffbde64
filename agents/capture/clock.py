"""The clock of packet captures."""

from __future__ import annotations

import time
from functools import cache
from pathlib import Path


def now_us() -> int:
    """Return the time on the clock with which the kernel stamps packets."""
    return time.time_ns() // 1000


@cache
def clock_id() -> str:
    """Identify the kernel, whose real-time clock all its containers share. Return "" if that is not possible."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""
