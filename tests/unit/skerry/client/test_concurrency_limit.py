"""The client queues requests beyond its concurrency limit."""

from __future__ import annotations

import asyncio
import json
from typing import Self

from scheduler.model.responses.jobs import JobWriteResponse
from skerry.client.client import Client
from skerry.client.transport import CONCURRENT_CALLS_MAX
from tests.support.api_calls import as_json, fake_response
from tests.support.virtual_loop import run_virtually

SERVED_S = 0.01
CALLS = 3_000


class SlowCluster(Client):
    """A client of replicas that process 100 requests per second, including abandoned ones."""

    def __init__(self) -> None:
        super().__init__("n1:1, n2:1, n3:1", token="t", timeout_s=10.0)
        self.asked: list[str] = []
        self._free_s = 0.0

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        self._transport._exchange.send = self._send
        return self

    async def _send(self, method: str, address: str, target: str, body: bytes = b"", on_send: object = None) -> bytes:
        self.asked.append(target)
        now_s = asyncio.get_running_loop().time()
        self._free_s = max(self._free_s, now_s) + SERVED_S
        await asyncio.sleep(self._free_s - now_s)
        written = as_json(fake_response(JobWriteResponse, {"job": address}))
        return json.dumps(written | {"session": "s", "node": "a1"}).encode()


def test_queued_requests_neither_time_out_nor_repeat() -> None:
    async def burst() -> list[str]:
        async with SlowCluster() as client:
            answers = await asyncio.gather(*(client.jobs.submit({"name": "x"}) for _ in range(CALLS)))
        assert {answer.job for answer in answers} == {"https://n1:1"}
        return client.asked

    assert len(run_virtually(burst())) == CALLS


def test_lock_renewal_skips_the_queue_and_node_writes_do_not_deadlock() -> None:
    async def busy() -> list[str]:
        async with SlowCluster() as client:
            changes = [asyncio.create_task(client.nodes.cordon("a1")) for _ in range(2 * CONCURRENT_CALLS_MAX)]
            await asyncio.sleep(SERVED_S)
            await client._transport.call("POST", "/v1/sessions/s/renew", {}, timeout_s=3.0)
            assert not all(change.done() for change in changes)
            await asyncio.gather(*changes)
        return client.asked

    assert run_virtually(busy()).index("/v1/sessions/s/renew") <= CONCURRENT_CALLS_MAX + 1
