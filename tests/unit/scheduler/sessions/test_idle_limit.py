"""A replica tolerates the same delay of a heartbeat, whether or not heartbeats are sparse."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from scheduler.leases.table import LeaseTiming
from scheduler.sessions.registry import SessionRegistry
from scheduler.state.catalog.feed import CatalogFeed
from tests.support.scheduler.scheduler_world import SchedulerWorld
from tests.support.virtual_loop import run_virtually


@pytest.mark.parametrize(("renewals_per_s", "interval_s"), [(1, 10), (0.01, 20)], ids=["normal", "sparse"])
def test_heartbeat_may_be_a_third_of_a_lease_late(renewals_per_s: float, interval_s: int) -> None:
    state = SchedulerWorld("a1").state
    state.store.nodes.lease_bound_ms = 60_000
    timing = LeaseTiming(lease_ns=10**10, reconnect_ns=0, drift_ppm=0, fence_margin_ns=0, renewals_per_s=renewals_per_s)
    assert timing.heartbeat_ms(60 * 10**9, 1) == interval_s * 1000

    async def main() -> None:
        registry = SessionRegistry(
            state=state,
            proposer=AsyncMock(),
            new_session=Mock(),
            generation=lambda: 1,
            wall_ms=lambda: 0,
            timing=timing,
            check_open=lambda: None,
            catalog=CatalogFeed(state),
            catalog_messages_per_s=0,
        )
        session, now_s = Mock(node="a1"), asyncio.get_running_loop().time()
        await registry.add(session)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(registry.run(), 1)
        session.close_if_idle.assert_called_once_with(pytest.approx(now_s - interval_s - 20))

    run_virtually(main())
