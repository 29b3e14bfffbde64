"""Replay recorded arrivals through a function's warm pool in virtual time, beside pools of a fixed size."""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from agents.wasm.function import WarmPool
from benchmarks.policies.baselines import fixed_pool
from benchmarks.policies.results import Cell
from scheduler.model.containers.task import FUNCTION_INSTANCES_MAX
from skerry.errors import UsageError
from skerry.replay.files import read_csv

COLD_STARTS_MS: Final = (0.5, 6, 100, 1000)
"""The first two are about those that `benchmarks.sandboxes.functions` measures."""
_FIGURE: Final = "Warm starts (pool size), by cold start time"


def warm_share(arrivals_s: Sequence[float], cold_s: float) -> tuple[float, float]:
    """Return the share of warm starts, and the pool's mean size at an arrival. Every refill takes `cold_s`.

    Requests take no time, so the limit on instances applies only to the pool.
    """
    pool: WarmPool[bool] = WarmPool(FUNCTION_INSTANCES_MAX)
    pool.begin_refill(0)
    pool.end_refill(True, cold_s)
    refills: deque[float] = deque()
    sizes = []

    def refill(now_s: float) -> None:
        while pool.begin_refill(now_s):
            refills.append(now_s + cold_s)

    for now_s in arrivals_s:
        while refills and refills[0] <= now_s:
            pool.end_refill(True, cold_s)
            refill(refills.popleft())
        pool.take(now_s)
        pool.release()
        sizes.append(pool.size(now_s))
        refill(now_s)
    return pool.starts["warm"] / len(arrivals_s), statistics.fmean(sizes)


def shares(traces: Path) -> Iterator[Cell]:
    """Compare with a fixed pool of the same mean size, and one with an instance more. Raises UsageError."""
    file = traces / "azure_llm/conv.csv.gz"
    arrivals_s = sorted(row.number("arrival_s", 0) for row in read_csv(file, ("arrival_s",)))
    if not arrivals_s:
        raise UsageError(f"{file} has no requests", hint="give each request a row")
    for cold_ms in COLD_STARTS_MS:
        case = f"{cold_ms:g} ms"
        share, mean_size = warm_share(arrivals_s, cold_ms / 1000)
        yield Cell(_FIGURE, "Skerry", case, share, f"{share:.1%} ({mean_size:.1f})")
        for policy, size in (("Simple: fixed size", round(mean_size)), ("Simple: one more", round(mean_size) + 1)):
            share = fixed_pool(arrivals_s, cold_ms / 1000, size)
            yield Cell(_FIGURE, policy, case, share, f"{share:.1%} ({size})")


PARTS: Final = {"share": shares}
