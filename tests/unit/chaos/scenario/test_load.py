"""An interrupted load leaves no job behind."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from chaos.backends.protocols import ApiResponse
from chaos.errors import ResponseInvalid
from chaos.scenario.load import LoadGenerator
from chaos.scenario.schema import parse_scenario
from scheduler.api.common import WRITE_S
from scheduler.model.responses.jobs import JobWriteResponse
from tests.support.fakes.responses import document_of
from tests.support.virtual_loop import run_virtually


class SlowReplica:
    """Never answers the first submission, which may therefore be applied at any time."""

    replicas = ("n1",)

    def __init__(self) -> None:
        self.requests: list[tuple[str, str]] = []
        self.has_request = asyncio.Event()

    async def request(self, replica: str, path: str, *, body: dict[str, Any], timeout_s: float) -> ApiResponse:
        self.requests.append((path.rpartition("/")[2], body["request_id"]))
        if not self.has_request.is_set():
            self.has_request.set()
            await asyncio.Event().wait()
        return ApiResponse(200, document_of(JobWriteResponse, index=len(self.requests)))


def test_submission_in_flight_is_completed_before_its_job_is_stopped() -> None:
    async def main() -> list[tuple[str, str]]:
        api: Any = SlowReplica()
        settings = parse_scenario('name = "test"\nload.rate = "1/s"', "test.toml").load
        load = LoadGenerator(settings, api, Mock(), "run", 10)
        running = asyncio.create_task(load.run(asyncio.Event()))
        await api.has_request.wait()
        running.cancel()
        await asyncio.wait([running])
        assert await load.stop_jobs()
        await load.purgeable_jobs()
        assert asyncio.get_running_loop().time() >= WRITE_S, "until then, the first request could create the job again"
        return list(api.requests)

    first, repeated, stop = run_virtually(main())
    assert (repeated, stop[0]) == (first, "stop")


def test_job_is_stopped_although_no_response_decodes() -> None:
    api = Mock(replicas=("n1",), request=AsyncMock(return_value=ApiResponse(200, {"index": 1})))

    async def main() -> bool:
        settings = parse_scenario('name = "test"\nload.rate = "1/s"', "test.toml").load
        load = LoadGenerator(settings, api, Mock(), "run", 10)
        with pytest.raises(ExceptionGroup) as raised:
            await load.run(asyncio.Event())
        assert raised.group_contains(ResponseInvalid)
        return await load.stop_jobs()

    assert run_virtually(main())
    assert api.request.call_args.args[1].endswith("/stop")
