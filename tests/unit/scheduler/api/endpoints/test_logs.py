"""The log endpoint."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from scheduler.api.endpoints.logs import LogsHandler, LogsQuery
from scheduler.model.commands import Run, StartRuns
from scheduler.model.types import CronSchedule
from scheduler.sessions.logs import MergedLogs
from tests.support.scheduler.scheduler_world import SchedulerWorld, job


@pytest.mark.parametrize("name", ["web", "web.0"])
async def test_logs_of_a_scheduled_job_end_only_when_it_is_stopped(name: str) -> None:
    world = SchedulerWorld("a1")
    world.submit(job(kind="batch", cron=CronSchedule("* * * * *")))
    world.now_ms += 60_000
    world.apply(StartRuns((Run("default/web", 1, world.now_ms),), world.now_ms))
    world.schedule()
    world.ends("default/web.0")
    reader = SimpleNamespace(read=AsyncMock(return_value=MergedLogs([], {}, True, {}, True)))
    services: Any = SimpleNamespace(state=world.state, read_barrier=AsyncMock(), log_reader=reader)
    call: Any = SimpleNamespace(path={"namespace": "default", "name": name}, query=LogsQuery())
    assert not (await LogsHandler(services).show(call)).ended
    world.stop()
    assert (await LogsHandler(services).show(call)).ended
