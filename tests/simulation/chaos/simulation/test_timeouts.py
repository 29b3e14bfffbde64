"""Timeouts in the simulator behave as they do in asyncio."""

from __future__ import annotations

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chaos.simulation.world import World


async def ended_by(delays: list[float | None], sleep_s: float) -> int | None:
    """Return which of the nested timeouts (outermost first) interrupts a sleep, or None if none does."""
    if not delays:
        await asyncio.sleep(sleep_s)
        return None
    try:
        async with asyncio.timeout(delays[0]) as outermost:
            inner = await ended_by(delays[1:], sleep_s)
            return None if inner is None else inner + 1
    except TimeoutError:
        assert outermost.expired()
        return 0


@given(
    delays=st.lists(st.one_of(st.none(), st.integers(0, 10**6)), max_size=5, unique=True),
    sleep=st.integers(1, 10**6),
)
def test_shortest_nested_timeout_fires(delays: list[int | None], sleep: int) -> None:
    given_s = [None if delay_ms is None else delay_ms / 1000 for delay_ms in delays]
    with World(seed=1) as world:
        found = world.run(ended_by(given_s, (sleep + 0.5) / 1000))
        took_ns = world.now_ns
    ends = [delay_ms for delay_ms in delays if delay_ms is not None and delay_ms <= sleep]
    assert found == (delays.index(min(ends)) if ends else None)
    assert took_ns == pytest.approx((min(ends) if ends else sleep + 0.5) * 1e6, abs=2)


def test_external_cancellation_is_not_reported_as_a_timeout() -> None:
    async def waits() -> None:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(fails())
                await asyncio.sleep(9)
        except ExceptionGroup:
            pass
        async with asyncio.timeout(5):
            await asyncio.sleep(9)

    async def fails() -> None:
        raise ValueError

    async def main() -> tuple[bool, bool]:
        cancelled, late = asyncio.create_task(waits()), asyncio.create_task(waits())
        await asyncio.sleep(1)
        cancelled.cancel()
        await asyncio.wait([cancelled, late])
        return cancelled.cancelled(), isinstance(late.exception(), TimeoutError)

    with World(seed=1) as world:
        assert world.run(main()) == (True, True)


def test_timeout_can_be_rescheduled() -> None:
    async def moved() -> None:
        async with asyncio.timeout(1) as limit:
            limit.reschedule(asyncio.get_running_loop().time() + 3)
            await asyncio.sleep(2)
            limit.reschedule(0.0)
            await asyncio.sleep(9)

    with World(seed=1) as world:
        with pytest.raises(TimeoutError):
            world.run(moved())
        assert world.now_ns == 2_000_000_000
