"""Keep the smoothed load of pools up to date, for the leader's controllers.

The controllers share one `LoadTracker` per pool. With trackers of their own, a pool would be sampled twice, and a
controller that begins to watch a measured pool would have to wait for half a window. The meter has no loop: each
controller calls `measure` in its own rhythm, and a sample that another one has just taken is not repeated.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from math import inf

from cluster.telemetry.log import Logger
from scheduler.features.rebalancing.load import LoadTracker
from scheduler.model.features.rebalancing import RebalancePolicy
from scheduler.model.node_metrics import AllocationUsage
from scheduler.state import ClusterState
from scheduler.usage.feed import InPools, Page, UsageFeed
from scheduler.usage.fitting import fit_in_thread


class LoadMeter:
    """The load of the pools that some controller watches. The pool's `RebalancePolicy` says how it is smoothed."""

    def __init__(self, feed: UsageFeed, state: ClusterState, wall_ms: Callable[[], int], log: Logger) -> None:
        self._feed = feed
        self._state = state
        self._wall_ms = wall_ms
        self._log = log
        self._watched: dict[object, Sequence[str]] = {}
        """The pools by watcher."""
        self._trackers: dict[str, LoadTracker] = {}
        self._sampled_s: dict[str, float] = {}
        self._sampling = asyncio.Lock()

    def tracker(self, pool: str) -> LoadTracker | None:
        """Return the measurements of a pool, or None if no controller watches it."""
        return self._trackers.get(pool)

    def watch(self, watcher: object, pools: Sequence[str]) -> None:
        """Replace the pools that a controller watches. A pool that nobody watches loses its measurements."""
        self._watched[watcher] = pools
        before, self._trackers = self._trackers, {}
        for pool in dict.fromkeys(pool for watched in self._watched.values() for pool in watched):
            policy, tracker = self._state.store.pools.row(pool).rebalance, before.get(pool)
            if tracker is None or tracker.policy.forecast != policy.forecast:
                tracker = LoadTracker(policy)
                self._sampled_s.pop(pool, None)
            tracker.policy = policy
            self._trackers[pool] = tracker
        self._sampled_s = {pool: at_s for pool, at_s in self._sampled_s.items() if pool in self._trackers}

    async def measure(self, watcher: object, pools: Sequence[str], interval_s: float) -> None:
        """Watch these pools, and sample each pool without a recent sample. The caller returns every `interval_s`."""
        self.watch(watcher, pools)
        async with self._sampling:
            now_s = asyncio.get_running_loop().time()
            due = [pool for pool in pools if now_s >= self._sampled_s.get(pool, -inf) + interval_s / 2]
            if not due:
                return
            self._sampled_s |= dict.fromkeys(due, now_s)
            trackers = {pool: self._trackers[pool] for pool in due}
            await self._sample(trackers)
            for tracker in trackers.values():
                for predictor, fit in tracker.fits_due(self._wall_ms()):
                    await fit_in_thread(predictor, fit, self._log)

    async def sample_once(self, pool: str, policy: RebalancePolicy) -> LoadTracker:
        """Return a new tracker with a single sample, for a pool that is not watched."""
        tracker = LoadTracker(policy)
        await self._sample({pool: tracker})
        return tracker

    async def _sample(self, trackers: Mapping[str, LoadTracker]) -> None:
        """Add one sample of every node. The nodes of an unreachable replica count as unmeasured."""
        now_ms = self._wall_ms()

        def observe(page: Page) -> None:
            by_node: dict[str, dict[str, AllocationUsage]] = {node: {} for node in page.nodes}
            for sample in page.samples:
                by_node[sample.node][sample.allocation] = sample.usage
            for node, usage in by_node.items():
                entry = self._state.registration(node)
                if entry is not None and entry.pool in trackers:
                    trackers[entry.pool].observe(now_ms, node, usage)

        await self._feed.read_all(InPools(tuple(trackers)), observe)
        for tracker in trackers.values():
            for _ in tracker.end_sample_in_steps(now_ms):
                await asyncio.sleep(0)
