"""A tenant gets only its share of a server's slots and time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from chaos.simulation.net.request import BufferedRequest
from cluster.auth import Access, Authorizer, Caller, Reach, Scope
from cluster.http.server import Api, Call, HttpLimits, Route
from cluster.http.tenants import BURST_NS, PAUSE_NS_MAX, SLOTS_DIVISOR, WRITES_MAX, Tenants
from tests.support.virtual_loop import run_virtually

MS = 1_000_000
SHARE = 512 // SLOTS_DIVISOR


class Tokens:
    """Each token is the name of its namespace."""

    async def find(self, token: str) -> Caller:
        return Caller(id=token, scope=Scope.SUBMIT, namespaces=(token,))

    def check(self, caller: Caller) -> None:
        pass

    async def catch_up(self) -> None:
        pass


class Server:
    """An API with one handler, and a clock that the handler advances by calling `work`."""

    def __init__(self, handler: Callable[[Call], Awaitable[None]]) -> None:
        self.busy_ns = 0
        self.tenants = Tenants(self.now_ns, 20)
        routes = [
            Route(
                method=method, path="/", handler=handler, summary="", access=Access(Scope.READ, Reach.ANY, (), writes)
            )
            for method, writes in (("GET", False), ("POST", True))
        ]
        authorizer = Authorizer({"operator": Scope.ADMIN}, Tokens())
        self.api = Api(routes, title="", version="", authorizer=authorizer, limits=HttpLimits(), tenants=self.tenants)

    def now_ns(self) -> int:
        return round(asyncio.get_running_loop().time() * 1e9) + self.busy_ns

    def work(self, duration_ns: int) -> None:
        self.busy_ns += duration_ns

    async def call(self, token: str, method: str = "GET") -> int:
        response = await self.api.respond(BufferedRequest(method, "/", {"authorization": f"Bearer {token}"}, b""))
        assert response is not None
        return response.status


@pytest.mark.parametrize(("token", "is_limited"), [("noisy", True), ("operator", False)])
def test_requests_that_resume_together_use_only_the_tenants_share_of_the_time(token: str, is_limited: bool) -> None:
    barrier = asyncio.Event()
    steps_s: list[float] = []

    async def handler(call: Call) -> None:
        await barrier.wait()
        steps_s.append(asyncio.get_running_loop().time())
        server.work(10 * MS)

    server = Server(handler)

    async def main() -> None:
        calls = asyncio.gather(*(server.call(token) for _ in range(50)))
        await asyncio.sleep(1)
        began_ns = server.now_ns()
        barrier.set()
        assert set(await calls) == {204}
        busy_share = server.busy_ns / (server.now_ns() - began_ns)
        assert (0.19 < busy_share < 0.22) == is_limited

    run_virtually(main())
    without_pause_ns = 10 * MS * max(map(steps_s.count, steps_s))
    assert (without_pause_ns <= BURST_NS + 10 * MS) == is_limited


def test_tenant_over_its_slot_and_time_budgets_does_not_delay_another() -> None:
    async def handler(call: Call) -> None:
        if call.caller.namespaces == ("noisy",):
            server.work(50 * MS)
            await asyncio.sleep(60)

    server = Server(handler)

    async def main() -> None:
        held = asyncio.gather(*(server.call("noisy") for _ in range(SHARE)))
        await asyncio.sleep(0.01)
        began_s = asyncio.get_running_loop().time()
        assert (await server.call("noisy"), await server.call("shop")) == (429, 204)
        assert asyncio.get_running_loop().time() == began_s
        await held
        assert await server.call("noisy") == 204

    run_virtually(main())


def test_writes_are_queued_and_charged_for_their_apply_time() -> None:
    writing: list[int] = [0]

    async def handler(call: Call) -> None:
        writing.append(writing[-1] + 1)
        await asyncio.sleep(0.01)
        server.tenants.charge("other", 3600_000 * MS)
        writing.append(writing[-1] - 1)

    server = Server(handler)

    async def main() -> None:
        await asyncio.gather(*(server.call("noisy", "POST") for _ in range(SHARE)))
        assert (max(writing), server.tenants.paused_ns) == (WRITES_MAX, 0)
        server.tenants.charge("noisy", 3600_000 * MS)
        await server.call("noisy")
        assert server.tenants.paused_ns == pytest.approx(PAUSE_NS_MAX, rel=0.01)
        server.tenants.charge("noisy", 3600_000 * MS)  # an operator's command: the tenant has not written lately
        await server.call("noisy")
        assert server.tenants.paused_ns == pytest.approx(PAUSE_NS_MAX, rel=0.01)

    run_virtually(main())


def test_paused_handler_sees_its_own_timeout_and_a_cancellation() -> None:
    seen: list[type[BaseException]] = []

    async def handler(call: Call) -> None:
        server.work(200 * MS)
        try:
            async with asyncio.timeout(0.1):
                await asyncio.sleep(0)
        except TimeoutError:
            seen.append(TimeoutError)
        try:
            await asyncio.sleep(0)
        except asyncio.CancelledError:
            seen.append(asyncio.CancelledError)
            raise

    server = Server(handler)

    async def main() -> None:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(server.call("noisy"), 0.2)

    run_virtually(main())
    assert seen == [TimeoutError, asyncio.CancelledError]
