"""Observe how a burst of work is spread over event loop iterations."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import pairwise


async def largest_step(count: Callable[[], int], target: int) -> int:
    """Wait until `count` returns `target`, and return its largest change in one iteration."""
    counts = [count()]
    while counts[-1] != target:
        await asyncio.sleep(0)
        counts.append(count())
    return max(abs(after - before) for before, after in pairwise(counts))
