"""The event stream delivers each change exactly once, even when replicas fail."""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import AsyncExitStack
from typing import Any

import pytest
from aiohttp import web

from skerry.client.client import Client
from skerry.client.retry import EventCursor
from skerry.errors import Unreachable
from tests.support.fakes.http_api import Answer, hangs, refuses, replica


def change(index: int, what: str) -> dict[str, Any]:
    return {"k": "place", "index": index, "what": what}


ALL = [change(1, "a"), change(3, "b"), change(3, "c"), change(3, "d"), change(4, "e")]


def told(following: EventCursor, events: Iterable[dict[str, Any]]) -> str:
    return "".join(event.get("what", event["k"]) for event in events if following.accept(event))


def after(since: int) -> list[dict[str, Any]]:
    return [event for event in ALL if event["index"] > since]


@pytest.mark.parametrize("seen", range(len(ALL) + 1))
def test_stream_resumes_at_any_point_on_another_replica(seen: int) -> None:
    following = EventCursor(0)
    first = told(following, after(following.resume())[:seen])
    assert first + told(following, after(following.resume())) == "abcde"


def test_events_repeated_by_a_lagging_replica_are_skipped() -> None:
    following = EventCursor(0)
    told(following, [*ALL, {"k": "heartbeat", "index": 4}])
    assert following.resume() == 4
    assert told(following, [{"k": "gap", "index": 1}, *ALL[1:], change(5, "f")]) == "f"


def test_gap_is_delivered_but_end_of_stream_is_not() -> None:
    following = EventCursor(9)
    assert told(following, [{"k": "gap", "index": 2}, change(3, "b"), {"k": "end", "index": 3}]) == "gapb"
    assert following.resume() == 3


def tells(events: list[dict[str, Any]]) -> Answer:
    async def answer(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        for event in events:
            if event["index"] > int(request.query["since"]):
                await response.write(json.dumps(event).encode() + b"\n")
        assert request.transport is not None
        request.transport.close()
        return response

    return answer


async def test_events_fail_over_and_end_when_no_replica_has_more(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("skerry.client.resources.events.READ_TIMEOUT_S", 0.2)
    async with AsyncExitStack() as stack:
        answers = (tells(ALL[:1]), refuses, hangs, tells(ALL[:3]), tells(ALL))
        addresses = [await stack.enter_async_context(replica(answer)) for answer in answers]
        client = await stack.enter_async_context(Client(addresses, token="t"))
        events = client.events.stream()
        assert [(await anext(events))["what"] for _ in ALL] == list("abcde")
        with pytest.raises(Unreachable, match="event stream"):
            await anext(events)
