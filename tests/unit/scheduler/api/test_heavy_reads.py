"""Expensive reads take turns by tenant, and end when their client disconnects."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Any

import pytest

from cluster.auth import Caller, Scope
from raft.errors import Overloaded
from scheduler.api.heavy_reads import Turns, run_cancellable
from tests.support.api_calls import api_call


def call_of(namespace: str, token: str = "1") -> Any:
    return api_call(caller=Caller(id=token, scope=Scope.READ, namespaces=(namespace,)))


async def test_tenant_waits_for_at_most_one_read_of_another_whose_excess_is_refused() -> None:
    turns, served = Turns("reads", slots=1, per_tenant_max=4, wait_s=60), []

    async def read(call: Any) -> None:
        async with turns.take(call):
            served.append(call.caller.namespaces[0])
            await asyncio.sleep(0)

    calls = [*(call_of("noisy", token=str(number)) for number in range(6)), call_of("shop")]
    calls[3].request.is_disconnected = True
    results = await asyncio.gather(*map(read, calls), return_exceptions=True)
    assert served == ["noisy", "shop", "noisy", "noisy"]
    assert [type(result) for result in results[3:6]] == [ConnectionResetError, Overloaded, Overloaded]


async def test_read_that_gets_no_turn_in_time_is_refused_and_holds_nothing() -> None:
    turns = Turns("reads", slots=1, per_tenant_max=1, wait_s=0.001)
    async with turns.take(call_of("noisy")):
        for _ in range(2):
            with pytest.raises(Overloaded, match="busy with other reads"):
                async with turns.take(call_of("shop")):
                    pass


@pytest.mark.parametrize("error", [ConnectionResetError, asyncio.CancelledError])
async def test_thread_ends_when_the_client_disconnects_or_the_handler_is_cancelled(error: type[BaseException]) -> None:
    call, loop, started, ended = call_of("noisy"), asyncio.get_running_loop(), asyncio.Event(), []

    def endless(checkpoint: Callable[[], None]) -> None:
        loop.call_soon_threadsafe(started.set)
        try:
            while True:
                checkpoint()
        finally:
            ended.append(threading.current_thread().name)

    task = asyncio.create_task(run_cancellable(call, endless))
    await started.wait()
    if error is ConnectionResetError:
        call.request.is_disconnected = True
    else:
        task.cancel()
    with pytest.raises(error):
        await task
    assert ended[0].startswith("dry-run")
