"""Client streams over real sockets: concurrent requests, limits and protocol violations."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
import msgspec
import pytest

from cluster.auth import Access, Authorizer, Scope
from cluster.errors import BodyTooLarge, NotFound
from cluster.http.server import Api, Call, Route
from cluster.http.stream_protocol import STREAM_PATH, decode_responses, encode_requests, encode_responses
from cluster.http.streams import StreamLimits, StreamServer, stream_handler
from cluster.net.interfaces import Listening
from cluster.net.tcp import AiohttpNetwork
from skerry.base.errors import OutcomeUnknown
from skerry.client.client import Client
from skerry.client.stream import Stream, open_stream
from tests.support.polling import eventually

TOKEN = "token-that-reads"
LIMITS = StreamLimits(calls_max=4, body_bytes_max=1000, write_s=0.2, streams_max=3)
READER = Access(Scope.READ)


class Bed:
    """A replica's API port with a few routes, and clients of it."""

    def __init__(self) -> None:
        self.entered: list[str] = []
        self.gates: dict[str, asyncio.Event] = {}
        self.leader = "n1"
        self.counted: set[str] = set()
        self.streams: StreamServer
        self.listening: Listening
        self.http: aiohttp.ClientSession

    async def show(self, call: Call) -> dict[str, Any]:
        """Answers at once, or when its gate opens."""
        name = call.path["name"]
        self.entered.append(name)
        if name in self.gates:
            await self.gates[name].wait()
        if name == "missing":
            raise NotFound("there is no thing of this name", hint="look")
        return {"name": name}

    async def large(self, call: Call) -> bytes:
        return bytes(4 << 20)

    async def follow(self, call: Call) -> None:
        await call.request.begin(media="application/jsonl", headers={})

    def api(self) -> Api:
        routes = [
            Route(method="GET", path="/v1/nodes/{name}", handler=self.show, summary="Show.", access=READER),
            Route(method="GET", path="/large", handler=self.large, summary="A long answer.", access=READER),
            Route(method="GET", path="/follow", handler=self.follow, summary="A stream.", access=READER, stream=True),
            Route(
                method="GET", path="/operate", handler=self.large, summary="Not for all.", access=Access(Scope.OPERATE)
            ),
        ]
        authority = Authorizer({TOKEN: Scope.READ})
        return Api(routes, title="Things", version="1", authorizer=authority, observe=self.count)

    def count(self, method: str, path: str, status: int, seconds: float) -> None:
        self.counted.add(method)

    async def raw(self) -> aiohttp.ClientWebSocketResponse:
        """A stream's WebSocket after its welcome, to misuse."""
        ws = await self.http.ws_connect(
            f"http://{self.listening.address}{STREAM_PATH}",
            headers={"Authorization": f"Bearer {TOKEN}"},
            max_msg_size=0,
        )
        await ws.receive_bytes()
        return ws


@asynccontextmanager
async def bed(limits: StreamLimits = LIMITS) -> AsyncIterator[Bed]:
    made = Bed()
    api = made.api()
    made.streams = StreamServer(
        node="n1", serve=stream_handler(api), authorizer=api.authorizer, leader=lambda: made.leader, limits=limits
    )
    made.listening = await AiohttpNetwork().listen("127.0.0.1:0", key="test", api=api, sockets=made.streams.sockets())
    async with aiohttp.ClientSession() as made.http:
        try:
            yield made
        finally:
            made.streams.close()
            await made.listening.close()


@asynccontextmanager
async def opened(place: Bed) -> AsyncIterator[Stream]:
    async with AiohttpNetwork().client() as client:
        stream = await open_stream(client, place.listening.address, TOKEN)
        try:
            yield stream
        finally:
            await stream.close()


async def test_responses_arrive_out_of_order_and_requests_wait_for_credits() -> None:
    async with bed() as place, opened(place) as stream:
        place.gates = {f"slow{i}": asyncio.Event() for i in range(4)}
        slow = [asyncio.ensure_future(stream.call("GET", f"/v1/nodes/slow{i}")) for i in range(4)]
        await eventually(lambda: len(place.entered) == 4, "four calls are in progress")
        late = asyncio.ensure_future(stream.call("GET", "/v1/nodes/late"))
        place.gates["slow2"].set()
        assert (await slow[2]).body == b'{"name":"slow2"}'
        assert (await late).body == b'{"name":"late"}', "the credit of slow2 was free"
        assert [each.done() for each in slow] == [False, False, True, False]
        for gate in place.gates.values():
            gate.set()
        assert [(await each).status for each in slow] == [200] * 4


async def test_routed_address_is_dialed_at_its_route() -> None:
    async with bed() as place, AiohttpNetwork({"n1.example:7100": place.listening.address}).client() as client:
        stream = await open_stream(client, "n1.example:7100", TOKEN)
        assert (await stream.call("GET", "/v1/nodes/a")).status == 200
        await stream.close()


async def test_unknown_http_methods_share_one_metric_label() -> None:
    async with bed() as place, opened(place) as stream:
        calls = [stream.call(method, "/v1/nodes/a") for method in ("GET", "GIVE", "TAKE")]
        assert [each.status for each in await asyncio.gather(*calls)] == [200, 405, 405]
    assert place.counted == {"GET", ""}, "a replica would keep a row of metrics for each"


async def test_cancelled_request_returns_its_credit() -> None:
    async with bed() as place, opened(place) as stream:
        place.gates = {"slow": asyncio.Event()}
        calls = [asyncio.ensure_future(stream.call("GET", "/v1/nodes/slow")) for _ in range(4)]
        await eventually(lambda: len(place.entered) == 4, "four calls are in progress")
        unsent = asyncio.ensure_future(stream.call("GET", "/v1/nodes/never"))
        await asyncio.sleep(0)
        for call in (*calls, unsent):
            call.cancel()
        place.gates["slow"].set()
        answers = await asyncio.gather(*(stream.call("GET", f"/v1/nodes/t{i}") for i in range(8)))
        assert [each.status for each in answers] == [200] * 8
        assert "never" not in place.entered


async def test_failures_are_the_same_problem_documents_as_over_http() -> None:
    async with bed() as place, opened(place) as stream:
        for target, status, code in (
            ("/v1/nodes/missing", 404, "not-found"),
            ("/nowhere", 404, "not-found"),
            ("/v1/nodes/x?y=1", 400, "bad-request"),
            ("/follow", 400, "bad-request"),
            ("/operate", 403, "forbidden"),
        ):
            answered = await stream.call("GET", target)
            problem = msgspec.json.decode(answered.body)
            assert (answered.status, problem["code"], problem["outcome"]) == (status, code, "not-done")
        with pytest.raises(BodyTooLarge):
            await stream.call("POST", "/v1/nodes/x", bytes(1001))


HOSTILE: dict[str, Callable[[], bytes]] = {
    "no MessagePack": lambda: b"\xc1",
    "no list": lambda: msgspec.msgpack.encode({"id": 1}),
    "no call": lambda: msgspec.msgpack.encode([]),
    "a call that lacks a field": lambda: msgspec.msgpack.encode([[1, "GET"]]),
    "a negative id": lambda: msgspec.msgpack.encode([[-1, "GET", "/", b""]]),
    "a target without end": lambda: encode_requests([(1, "GET", "/" * 9000, b"")]),
    "lists without end": lambda: b"\x91" * 5000,
    "a length that lies": lambda: b"\xdd\xff\xff\xff\xff",
    "more calls than credits": lambda: encode_requests([(i, "GET", "/v1/nodes/x", b"") for i in range(5)]),
    "a frame past its bound": lambda: bytes(3 << 20),
}


@pytest.mark.parametrize("what", HOSTILE)
async def test_a_client_that_breaks_the_protocol_is_disconnected_and_others_are_served(what: str) -> None:
    async with bed() as place, opened(place) as other:
        ws = await place.raw()
        await ws.send_bytes(HOSTILE[what]())
        message = await ws.receive(timeout=5)
        assert message.type in (aiohttp.WSMsgType.CLOSE, aiohttp.WSMsgType.CLOSED)
        await ws.close()
        assert (await other.call("GET", "/v1/nodes/x")).status == 200
        assert "x" not in place.entered[:-1], "nothing of the frame was carried out"


async def test_a_text_message_ends_the_stream() -> None:
    async with bed() as place:
        ws = await place.raw()
        await ws.send_str("[]")
        assert (await ws.receive(timeout=5)).type is aiohttp.WSMsgType.CLOSE


async def test_client_that_stops_reading_is_disconnected() -> None:
    async with bed() as place:
        ws = await place.raw()
        transport = ws._response.connection.transport  # type: ignore[union-attr]
        transport.pause_reading()
        await ws.send_bytes(encode_requests([(i, "GET", "/large", b"") for i in range(4)]))
        await eventually(lambda: not place.streams._open, "the client was cut")


async def test_fast_client_is_rate_limited() -> None:
    async with bed(StreamLimits(calls_max=50, calls_per_s_max=200)) as place, opened(place) as stream:
        clock = asyncio.get_running_loop().time
        began = clock()
        await asyncio.gather(*(stream.call("GET", f"/v1/nodes/t{i}") for i in range(150)))
        assert clock() - began > 0.3, "150 calls at 200 a second"


async def test_idle_stream_is_closed_and_the_client_notices() -> None:
    async with bed(StreamLimits(idle_s=0.05)) as place, opened(place) as stream:
        await eventually(lambda: stream.ended, "the stream ended")
        assert not place.streams._open


async def test_a_token_is_needed_and_streams_are_bounded() -> None:
    async with bed() as place:
        url = f"http://{place.listening.address}{STREAM_PATH}"
        headers = {"Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": "13"}
        async with place.http.get(url, headers=headers) as refused:
            assert (refused.status, (await refused.json())["code"]) == (401, "unauthorized")
        headers = {"Authorization": f"Bearer {TOKEN}"}
        async with place.http.get(url, headers=headers) as refused:
            assert (refused.status, (await refused.json())["code"]) == (400, "bad-request")
        sockets = [await place.raw() for _ in range(3)]
        with pytest.raises(aiohttp.WSServerHandshakeError) as caught:
            await place.raw()
        assert caught.value.status == 429
        for ws in sockets:
            await ws.close()


async def test_leader_change_is_pushed_to_the_client() -> None:
    async with bed() as place, opened(place) as stream:
        assert (stream.node, stream.leader) == ("n1", "n1")
        place.leader = "n3"
        place.streams.leader_changed()
        await eventually(lambda: stream.leader == "n3", "the client heard of n3")


async def test_calls_that_overlap_share_a_stream_and_outlive_its_connection() -> None:
    async with bed() as place, Client([place.listening.address], token=TOKEN, timeout_s=5) as client:
        place.gates = {"slow": asyncio.Event()}
        calls = [asyncio.ensure_future(client.nodes.get("slow")) for _ in range(3)]
        await eventually(lambda: len(place.entered) == 3, "three calls are in progress")
        assert len(place.streams._open) == 1, "the first was alone and went by HTTP"
        place.streams.close()
        await eventually(lambda: len(place.entered) == 5, "the two of the stream were asked again")
        place.gates["slow"].set()
        assert [(await each)["name"] for each in calls] == ["slow"] * 3


async def test_in_flight_request_has_unknown_outcome_after_a_disconnect() -> None:
    async with bed() as place, opened(place) as stream:
        place.gates = {"slow": asyncio.Event()}
        call = asyncio.ensure_future(stream.call("GET", "/v1/nodes/slow"))
        await eventually(lambda: len(place.entered) == 1, "the call is in progress")
        place.streams.close()
        with pytest.raises(OutcomeUnknown):
            await call


def test_response_frames_round_trip() -> None:
    frame = decode_responses(encode_responses("n1", [(7, 200, b"yes"), (8, 404, b"")]))
    assert (frame.leader, [(each.id, each.status, each.body) for each in frame.responses]) == (
        "n1",
        [(7, 200, b"yes"), (8, 404, b"")],
    )
