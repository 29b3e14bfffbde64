"""The event stream's lines: heartbeats, gaps, slow readers, the end."""

from __future__ import annotations

import asyncio
import json
from typing import Any

from scheduler.api.endpoints.events import LINES_MAX, EventStreamHandler
from scheduler.replication.events import EventBroker


class Response:
    """Collects lines; can be made slow."""

    def __init__(self) -> None:
        self.lines: list[dict[str, Any]] = []
        self.may_write = asyncio.Event()
        self.may_write.set()
        self.wakeup = asyncio.Event()

    async def write(self, data: bytes) -> None:
        await self.may_write.wait()
        self.lines += [json.loads(line) for line in data.splitlines()]
        self.wakeup.set()

    async def got(self, count: int) -> list[dict[str, Any]]:
        async with asyncio.timeout(5):
            while len(self.lines) < count:
                self.wakeup.clear()
                await self.wakeup.wait()
        return self.lines


class Services:
    def __init__(self, changes_max: int = 1000) -> None:
        self.event_broker = EventBroker(changes_max=changes_max)


def start(
    services: Services, response: Response, since: int, **options: Any
) -> tuple[EventStreamHandler, asyncio.Task[None]]:
    events = EventStreamHandler(services, **options)  # type: ignore[arg-type]
    return events, asyncio.create_task(events._follow(response, since))  # type: ignore[arg-type]


async def test_changes_come_in_order_then_heartbeats_then_the_end() -> None:
    services, response = Services(), Response()
    for index in (1, 2):
        services.event_broker.add(index, [("job", {"job": f"d/{index}"})])
    events, task = start(services, response, 0, heartbeat_s=0.01)
    lines = await response.got(4)
    assert [(line["k"], line["index"]) for line in lines[:4]] == [
        ("job", 1), ("job", 2), ("heartbeat", 2), ("heartbeat", 2),
    ]  # fmt: skip
    events.close()
    await task
    assert (lines[-1]["k"], lines[-1]["index"]) == ("end", 2)


async def test_subscriber_of_dropped_changes_is_notified_of_the_gap() -> None:
    services, response = Services(changes_max=2), Response()
    for index in range(1, 6):
        services.event_broker.add(index, [("job", {})])
    events, task = start(services, response, 1)
    lines = await response.got(3)
    assert [(line["k"], line["index"]) for line in lines] == [("gap", 3), ("job", 4), ("job", 5)]
    events.close()
    await task


async def test_slow_subscriber_is_disconnected_with_a_final_line() -> None:
    services, response = Services(changes_max=3), Response()
    services.event_broker.add(1, [("job", {})])
    _, task = start(services, response, 0)
    await response.got(1)
    response.may_write.clear()
    services.event_broker.add(2, [("job", {})])
    services.event_broker.wake()
    for index in range(3, 10):
        await asyncio.sleep(0)
        services.event_broker.add(index, [("job", {})])
    response.may_write.set()
    async with asyncio.timeout(5):
        await task
    last = response.lines[-1]
    assert last["k"] == "dropped"
    assert last["hint"] == f"resume with ?since={last['index']}"


async def test_long_replay_yields_to_the_event_loop() -> None:
    pages = 4
    services, response = Services(changes_max=pages * LINES_MAX), Response()
    for index in range(1, pages * LINES_MAX + 1):
        services.event_broker.add(index, [("job", {})])
    events, task = start(services, response, 0)
    turns = 0
    while len(response.lines) < pages * LINES_MAX:
        await asyncio.sleep(0)
        turns += 1
    assert turns >= pages
    events.close()
    await task
