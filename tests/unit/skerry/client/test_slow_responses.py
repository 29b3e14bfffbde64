"""With the default timeout, a refusal that takes as long as the API may take arrives as a refusal.

The event loop skips idle time here, so that the tests can use the real durations.
"""

from __future__ import annotations

import asyncio
import selectors
import socket
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest
from aiohttp import web

from cluster.errors import OutcomeUnknown, SkerryError
from raft.core.membership import SLOW_NS_MAX
from scheduler.api.common import READ_S
from scheduler.model.timeouts import DRY_RUN_S, REQUEST_S, WAIT_S_MAX
from scheduler.replication.proposals import LEADERLESS_S
from skerry.client.client import Client
from tests.support.fakes.http_api import JOB, Answer, accepts, hangs, refuses, replica

IDLE_S = 0.005
FROZEN = None
"""Stands for a replica whose kernel accepts a connection, but whose process does not perform the TLS handshake."""


class SkippingSelector(selectors.DefaultSelector):
    """Skips to the next timer once no socket has had anything to read for `IDLE_S`."""

    now_s = time.monotonic()

    def select(self, timeout: float | None = None) -> Any:
        events = super().select(IDLE_S if timeout else timeout)
        if not events and timeout:
            self.now_s += timeout
        return events


def outcome(answers: list[Answer | None], call: Callable[[Client], Awaitable[Any]]) -> tuple[Any, float]:
    """Return the result or the error of a call with the default timeout, and how long it took."""
    selector = SkippingSelector()

    class SkippingLoop(asyncio.SelectorEventLoop):
        def time(self) -> float:
            return selector.now_s

    async def run() -> tuple[Any, float]:
        async with AsyncExitStack() as stack:
            addresses = []
            for answer in answers:
                if answer is FROZEN:
                    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
                    addresses.append(f"https://127.0.0.1:{listener.getsockname()[1]}")
                else:
                    addresses.append(await stack.enter_async_context(replica(answer)))
            client = await stack.enter_async_context(Client(addresses, token="t"))
            began_s = selector.now_s
            try:
                return await call(client), selector.now_s - began_s
            except SkerryError as error:
                return error, selector.now_s - began_s

    with asyncio.Runner(loop_factory=lambda: SkippingLoop(selector)) as runner:
        return runner.run(run())


def after(delay_s: float, answer: Answer, seen: list[str] | None = None) -> Answer:
    """A replica that is alive, and takes `delay_s` for each API request."""

    async def answer_late(request: web.Request) -> web.StreamResponse:
        if request.path == "/healthz":
            return web.json_response({})
        if seen is not None:
            seen.append(request.path)
        await asyncio.sleep(delay_s)
        return await answer(request)

    return answer_late


async def refuses_for_good(_: web.Request) -> web.StreamResponse:
    return web.json_response({"code": "quorum-at-risk", "retryable": False, "outcome": "not-done"}, status=409)


def submit(client: Client) -> Awaitable[Any]:
    return client.jobs.submit(JOB, request_id="first")


CALLS: dict[str, Callable[[Client], Awaitable[Any]]] = {
    "remove": lambda client: client.members.remove("n2"),
    "submit": submit,
    "apply": lambda client: client.applications.apply(jobs=[JOB]),
    "remove-application": lambda client: client.applications.remove("default", "shop"),
    "read": lambda client: client.jobs.get("hello"),
}


@pytest.mark.parametrize("count", [1, 2, 3, 5])
def test_slow_final_refusal_arrives_and_no_copy_of_the_request_can_take_effect_later(count: int) -> None:
    seen: list[str] = []
    error, _ = outcome([after(WAIT_S_MAX, refuses_for_good, seen)] * count, CALLS["remove"])
    assert error.code == "quorum-at-risk"
    assert seen == ["/v1/members/n2/remove"]


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("delay_s", [LEADERLESS_S, READ_S, WAIT_S_MAX])
@pytest.mark.parametrize("count", [3, 5])
@pytest.mark.slow_combinations
def test_slow_refusal_of_every_replica_is_not_an_unknown_outcome(count: int, delay_s: float, call: str) -> None:
    error, _ = outcome([after(delay_s, refuses)] * count, CALLS[call])
    assert (error.code, error.outcome) == ("no-quorum", "not-done")


def test_refusal_arrives_after_frozen_replicas() -> None:
    error, _ = outcome([FROZEN, FROZEN, *[after(SLOW_NS_MAX / 1e9, refuses_for_good)] * 3], CALLS["remove"])
    assert (error.code, error.repeated) == ("quorum-at-risk", False)
    error, _ = outcome([FROZEN, FROZEN, FROZEN, *[after(LEADERLESS_S, refuses)] * 2], submit)
    assert (error.code, error.outcome) == ("no-quorum", "not-done")


def test_dry_run_has_time_to_wait_for_its_turn_and_to_run() -> None:
    error, _ = outcome([after(WAIT_S_MAX + DRY_RUN_S, refuses_for_good)] * 5, lambda client: client.jobs.plan(JOB))
    assert error.code == "quorum-at-risk"


@pytest.mark.parametrize(
    "first",
    [[hangs] * 4, [after(3600, accepts)], [after(WAIT_S_MAX, refuses)], [hangs, after(WAIT_S_MAX, refuses)]],
    ids=["hung", "alive but stuck", "slow to refuse", "both"],
)
def test_bad_replicas_leave_time_for_a_good_one(first: list[Answer]) -> None:
    response, took_s = outcome([*first, *[accepts] * (5 - len(first))], submit)
    assert response.outcome == "first"
    assert took_s < REQUEST_S


@pytest.mark.parametrize("others", [after(3600, accepts), after(LEADERLESS_S, refuses), FROZEN])
def test_write_that_a_live_replica_never_answers_is_unknown_in_time(others: Answer | None) -> None:
    error, took_s = outcome([after(3600, accepts), others, others], submit)
    assert isinstance(error, OutcomeUnknown)
    assert took_s == pytest.approx(REQUEST_S)
