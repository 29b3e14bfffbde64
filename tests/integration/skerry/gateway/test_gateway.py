"""A gateway between real sockets, with scripted endpoints and a fake control plane."""

from __future__ import annotations

import asyncio
import gzip
import json
import re
import socket
import ssl
import subprocess
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from types import SimpleNamespace

import aiohttp
import pytest
from aiohttp import web
from msgspec import to_builtins
from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families

from cluster.errors import SkerryError
from cluster.net.tcp import listen
from cluster.runtime.clock import SystemClock
from cluster.telemetry.trace import file_tracer
from scheduler.api.endpoints.exports import traefik_config
from scheduler.errors import ObjectNotFound
from skerry.errors import UnexpectedResponse, Unreachable
from skerry.gateway import filters
from skerry.gateway.routing import DURATION_BOUNDS_NS
from skerry.gateway.server import Gateway, Options, read_catalog
from testbed import wasm
from testbed.clusters.dev_cluster import EXAMPLES
from testbed.polling import eventually
from tests.support.gateway import catalog_response

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
FAILED = b"HTTP/1.1 503 No\r\nContent-Length: 0\r\n\r\n"
GET = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
POST = b"POST / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n"
CHUNKED = POST + b"Transfer-Encoding: chunked\r\n\r\n"


class Rig(AsyncExitStack):
    """Runs a gateway, and is its API client."""

    def __init__(self, directory):
        super().__init__()
        self.directory = directory
        self.catalogs = asyncio.Queue()
        self.reports, self.received, self.readers = [], [], []
        self.stop = asyncio.Event()
        self.config_maps, self.refused_reads = {}, 0

    async def config_map(self, *key):
        return SimpleNamespace(version=hash(tuple((await self.config_map_values(*key)).items())), updated_ms=0)

    async def config_map_values(self, *key):
        if self.config_maps is None:
            self.refused_reads += 1
            raise Unreachable("no replica responds")
        if key not in self.config_maps:
            raise ObjectNotFound("there is no such config map")
        return self.config_maps[key]

    read_stale = False

    async def catalog(self, index=0, wait_s=0, *, routed, stale=False):
        self.read_stale |= stale
        response = await self.catalogs.get()
        if isinstance(response, Exception):
            raise response
        return response

    async def report_traffic(self, report, timeout_s):
        self.reports.append(report)

    async def start(self, **options):
        self.stop = asyncio.Event()
        self.tracer = file_tracer("g1", self.directory, SystemClock(), incarnation="00000000")
        self.callback(self.tracer.close)
        options = Options(name="g1", listen="127.0.0.1:0", listen_admin="127.0.0.1:0", **{"drain_s": 0, **options})
        config_maps = SimpleNamespace(get=self.config_map, values=self.config_map_values)
        client = SimpleNamespace(services=self, gateways=self, config_maps=config_maps)
        self.gateway = Gateway(options, client, self.tracer)
        self.proxy, self.task = self.gateway.proxy, asyncio.create_task(self.gateway.run(self.stop))
        self.push_async_callback(self.shut_down)
        await eventually(lambda: ("--listen-tls" if options.listen_tls else "--listen") in self.gateway.listeners)
        self.url = f"http://{self.gateway.listeners['--listen'].address}"
        self.http = await self.enter_async_context(aiohttp.ClientSession())

    async def shut_down(self):
        self.stop.set()
        await self.task
        assert (self.proxy.active, self.proxy.shedder.active) == (0, 0)
        assert not any(r.admitted or r.queued or r.websockets for r in self.proxy.table.routes.values())

    async def route(self, *ports, more=(), **route):
        """Publish a catalog, which must differ from the current one, and wait until the gateway uses it."""
        before = self.proxy.catalog
        self.catalogs.put_nowait(catalog_response([route, *more], {"web": ports}))
        await eventually(lambda: self.proxy.catalog is not before)

    async def script(self, *responses):
        """Start an endpoint that sends `responses` in turn, and repeats the last. A trailing <close> closes."""
        left = list(responses)

        async def serve(reader, writer):
            self.callback(writer.close)
            with suppress(asyncio.IncompleteReadError, ConnectionError):
                while head := await reader.readuntil(b"\r\n\r\n"):
                    length = int(head.partition(b"Content-Length: ")[2].partition(b"\r")[0] or 0)
                    body = reader.readuntil(b"0\r\n\r\n") if b"chunked" in head else reader.readexactly(length)
                    self.received.append(head + await body)
                    response = left.pop(0) if len(left) > 1 else left[0]
                    writer.write(response.removesuffix(b"<close>"))
                    if response.endswith(b"<close>"):
                        break
            writer.close()

        server = await asyncio.start_server(serve, "127.0.0.1", 0, limit=1 << 20)
        self.callback(server.close)
        return server.sockets[0].getsockname()[1]

    async def serve(self, handler):
        listener = await listen(handler, "127.0.0.1:0", key="endpoint")
        self.push_async_callback(listener.close)
        return listener.port

    def dead_port(self):
        bound = self.enter_context(socket.socket())
        bound.bind(("127.0.0.1", 0))
        return bound.getsockname()[1]

    async def connect(self, data, option="--listen", **tls):
        reader, writer = await asyncio.open_connection("127.0.0.1", self.gateway.listeners[option].port, **tls)
        self.callback(writer.transport.abort)
        self.readers.append(reader)  # asyncio discards what arrives for a reader that was garbage collected
        writer.write(data)
        return reader, writer

    async def send(self, data, option="--listen", **tls):
        """Send bytes, and return all that arrives until the gateway closes the connection."""
        reader, _ = await self.connect(data, option, **tls)
        return await asyncio.wait_for(reader.read(), 30)

    async def status(self, data=GET, option="--listen"):
        return int((await self.send(data, option))[9:12])

    async def metric(self, name, **labels):
        text = (await self.send(GET.replace(b"/", b"/metrics", 1), "--listen-admin")).partition(b"\r\n\r\n")[2]
        samples = [sample for family in text_string_to_metric_families(text.decode()) for sample in family.samples]
        return sum(
            s.value for s in samples if s.name == f"skerry_gateway_{name}" and labels.items() <= s.labels.items()
        )

    def trace(self, kind):
        self.proxy.trace_decisions()
        self.tracer.flush()
        events = map(json.loads, (self.directory / "g1-00000000.jsonl").read_text().splitlines())
        return [event for event in events if event["k"] == kind]


@pytest.fixture
async def bare(tmp_path):
    async with Rig(tmp_path) as rig:
        yield rig


@pytest.fixture
async def rig(bare):
    await bare.start()
    return bare


async def echo_socket(request):
    ws = web.WebSocketResponse(protocols=["chat"], max_msg_size=0)
    await ws.prepare(request)
    async for message in ws:
        await (ws.close(code=4001) if message.data == "bye" else ws.send_bytes(message.data))
    return ws


async def test_messages_pass_unchanged_except_for_hop_by_hop_and_forwarding_headers(rig):
    body = gzip.compress(b"hello")
    kept = b"Set-Cookie: a=\xe9\r\nSet-Cookie: b\r\nContent-Encoding: gzip\r\nLocation: /x\r\n"
    length = b"Content-Length: %d\r\n" % len(body)
    hop = b"Connection: x-hop\r\nX-Hop: 1\r\nKeep-Alive: timeout=5\r\n"
    await rig.route(
        await rig.script(b"HTTP/1.1 103 Hint\r\n\r\nHTTP/1.1 302 Over\r\n" + hop + length + kept + b"\r\n" + body)
    )
    line = b"POST /a%2fb//c%7E;d?e=%zz&f=+ HTTP/1.1\r\nHost: Shop:80\r\n"
    dropped = (
        b"Connection: close, x-hop, content-length, host, x-forwarded-for\r\nX-Hop: 1\r\nTE: trailers\r\n"
        b"Upgrade: h2c\r\nProxy: evil\r\nProxy-Authorization: x\r\nForwarded: for=x\r\nX-Real-IP: x\r\n"
        b"Transfer_Encoding: chunked\r\n"
    )
    response = await rig.send(line + dropped + kept + length + b"\r\n" + body)
    added = b"X-Forwarded-For: 127.0.0.1\r\nX-Forwarded-Proto: http\r\nX-Forwarded-Host: Shop:80\r\nVia: 1.1 skerry\r\n"
    assert rig.received == [line + kept + length + added + b"\r\n" + body]
    assert response == b"HTTP/1.1 302 Over\r\n" + kept + length + b"Connection: close\r\n\r\n" + body


@pytest.mark.parametrize(
    "data",
    [
        POST + b"Content-Length: 4\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        POST + b"Content-Length: 0\r\nContent-Length: 5\r\n\r\n",
        POST + b"Content-Length: +0\r\n\r\n",
        POST + b"Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n",
        POST + b"Transfer-Encoding : chunked\r\n\r\n0\r\n\r\n",
        POST + b"X: a\r\n Transfer-Encoding: chunked\r\n\r\n",
        POST + b"X: a\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        POST + b"X: a\rY: b\r\n\r\n",
        POST + b"Host: b\r\n\r\n",
        CHUNKED + b"1\nx\r\n0\r\n\r\n",
        CHUNKED.replace(b"1.1", b"1.0") + b"0\r\n\r\n",
        GET.replace(b"Host: a", b"Host: a@b/c"),
        b"CONNECT a:1 HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\nContent-Length: 1\r\n\r\nx",
    ],
    ids=range(14),
)
async def test_ambiguous_request_reaches_no_endpoint(rig, data):
    await rig.route(await rig.script(OK))
    reader, _ = await rig.connect(data + GET)
    assert b" 400 " in await reader.readline()
    assert rig.received == []
    assert await rig.metric("errors_total", code="bad-request") == 1


def padded(headers_bytes, url_bytes=1):
    """Return a GET request whose headers and URL have exactly these sizes."""
    headers = GET.partition(b"\r\n")[2].removesuffix(b"\r\n") + b"Authorization: "
    return b"GET %b HTTP/1.1\r\n%b\r\n\r\n" % (b"/".ljust(url_bytes, b"u"), headers.ljust(headers_bytes - 2, b"t"))


async def test_largest_request_and_response_heads_pass(rig):
    cookie = b"Set-Cookie: " + b"c" * 65_000
    await rig.route(await rig.script(OK.replace(b"\r\n\r\n", b"\r\n%b\r\n\r\n" % cookie)))
    assert cookie in await rig.send(padded(64 << 10, 32 << 10))
    assert b"t" * 65_000 in rig.received[0]
    assert await rig.status(GET.replace(b"Host", b"X: x\r\n" * 254 + b"Host")) == 200


async def test_bodies_and_earlier_requests_do_not_count_as_headers(rig):
    await rig.route(await rig.script(OK))
    upload = b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 1000000\r\n\r\n" + b"x" * 1_000_000
    large = padded(60_000).replace(b"Connection: close", b"X: y")
    assert (await rig.send(upload + large * 20 + GET)).count(b" 200 ") == 22


@pytest.mark.parametrize(
    ("data", "status", "code"),
    [
        (padded((64 << 10) + 1), 431, "headers-too-large"),
        (padded(70_000), 431, "headers-too-large"),
        (POST + b"X: x\r\n" * 300 + b"\r\n", 431, "headers-too-large"),
        (POST + b"X: %b\r\n" % (b"x" * 8000) * 9 + b"\r\n", 431, "headers-too-large"),
        (POST + b"X: %b\r\n" % (b"x" * 60_000) * 2, 431, "headers-too-large"),
        (padded(100, (32 << 10) + 1), 414, "url-too-long"),
    ],
    ids=["one byte", "one header", "count", "sum", "unfinished", "url"],
)
async def test_oversized_request_is_refused_and_counted(rig, data, status, code):
    await rig.route(await rig.script(OK))
    response = await rig.send(data)
    assert (int(response[9:12]), json.loads(response.partition(b"\r\n\r\n")[2])["code"]) == (status, code)
    assert await rig.metric("errors_total", code=code) == 1
    assert rig.received == []


async def test_body_that_turns_malformed_gets_400_at_once(rig):
    await rig.route(await rig.script(OK))
    reader, writer = await rig.connect(CHUNKED + b"1\r\nx\r\n")
    await eventually(lambda: rig.proxy.active)
    writer.write(b"zz\r\n")
    assert b" 400 " in await asyncio.wait_for(reader.readline(), 30)


@pytest.mark.parametrize("path", [b"//public/admin", b"/\\public/admin", b"http://a//public/admin"])
async def test_matched_prefix_cannot_be_mistaken_for_a_host(rig, path):
    await rig.route(await rig.script(OK), match={"path": "/public"})
    assert await rig.status(GET.replace(b"/", path, 1)) == 200
    assert rig.received[0].startswith(b"GET /public/admin ")


async def test_connection_stays_usable_after_an_offer_of_h2c(rig):
    await rig.route(await rig.script(OK))
    reader, writer = await rig.connect(b"")
    for _ in range(2):  # as Java's HttpClient does
        writer.write(b"POST / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: h2c\r\nContent-Length: 1\r\n\r\nx")
        await asyncio.wait_for(reader.readuntil(b"ok"), 30)


async def test_declined_upgrade_opens_no_tunnel(rig):
    await rig.route(await rig.script(OK), match={"path": "/public"})
    upgrade = b"GET /public HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n"
    response = await rig.send(upgrade + GET)
    assert (response.count(b" 200 OK"), response.count(b" 404 "), len(rig.received)) == (1, 1, 1)


@pytest.mark.parametrize(
    "response",
    [
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nX: " + b"x" * 1_000_000,
        b"HTTP/1.1 101 Switch\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\no<close>",
        b"SSH-2.0\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\t\r\n\r\n0\r\n\r\n<close>",
        b"HTTP/1.1 100 Continue\r\n\r\n" * 30_000,
    ],
    ids=range(8),
)
async def test_invalid_response_becomes_502(rig, response):
    await rig.route(await rig.script(response), retries={"attempts": 0})
    assert await rig.status() == 502


@pytest.mark.parametrize(("method", "extra"), [(b"GET", OK[:20]), (b"GET", OK), (b"HEAD", b"")])
async def test_surplus_bytes_of_an_endpoint_reach_no_client(rig, method, extra):
    await rig.route(await rig.script(OK + extra, OK.replace(b"ok", b"me")), retries={"attempts": 0})
    assert (await rig.send(GET.replace(b"GET", method))).endswith(b"\r\n\r\nok" if extra else b"\r\n\r\n")
    assert (await rig.send(GET)).endswith(b"\r\n\r\nme")


@pytest.mark.parametrize(("method", "status", "reused"), [(b"POST", 200, 1), (b"POST", 404, 0), (b"GET", 200, 0)])
async def test_connection_is_not_reused_if_the_endpoint_may_have_ignored_the_body(rig, method, status, reused):
    async def peer_port(request):
        return web.Response(status=status, text=str(request.protocol.peername[1]))

    await rig.route(await rig.serve(peer_port))
    first = await rig.send(POST.replace(b"POST", method) + b"Content-Length: 1\r\n\r\nx")
    assert (first.split()[-1] == (await rig.send(GET)).split()[-1]) == reused


async def test_client_that_pipelines_without_reading_is_disconnected(rig):
    port = await rig.script(b"HTTP/1.1 200 OK\r\nContent-Length: 60000\r\n\r\n" + bytes(60_000))
    await rig.route(port, timeouts={"idle_ms": 50})
    await rig.connect(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n" * 1000)
    await eventually(lambda: rig.received and not rig.gateway.listeners["--listen"].connections)
    assert len(rig.received) < 1000


async def test_each_kind_of_framing_is_relayed(rig):
    chunked = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n"
    unchanged = b"HTTP/1.1 304 Same\r\nContent-Length: 9\r\n\r\n"
    script = (OK[:-2], unchanged, chunked + b"T: 1\r\n\r\n", b"HTTP/1.0 200 OK\r\n\r\nok<close>", chunked + b"\r\n")
    await rig.route(await rig.script(*script), retries={"attempts": 0})
    again = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"
    old = b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n"
    response = await rig.send(again.replace(b"GET", b"HEAD") + again * 3 + old)
    assert response == OK[:-2] + unchanged + (chunked + b"\r\n") * 2 + b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\nok"


@pytest.mark.parametrize("end", [b"<close>", b""])
async def test_response_that_breaks_off_or_stalls_does_not_look_complete(rig, end):
    port = await rig.script(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n" + end)
    await rig.route(port, timeouts={"idle_ms": 50})
    assert (await rig.send(GET)).endswith(b"ok\r\n")


async def test_bodies_stream_in_both_directions_at_once(rig):
    async def echo(request):
        response = web.StreamResponse()
        await response.prepare(request)
        async for chunk in request.content.iter_any():
            await response.write(chunk)
        return response

    await rig.route(await rig.serve(echo))
    reader, writer = await rig.connect(CHUNKED[:-2] + b"Expect: 100-continue\r\n\r\n")
    await reader.readuntil(b"100 Continue\r\n\r\n")
    for word in (b"ping", b"pong"):
        writer.write(b"4\r\n%b\r\n" % word)
        await reader.readuntil(word)
    writer.write(b"0\r\n\r\n")
    assert (await reader.read()).endswith(b"0\r\n\r\n")


@pytest.mark.parametrize("upgrade", [False, True])
async def test_peer_that_does_not_read_stops_the_sender(rig, upgrade):
    async def flood(writer):
        with suppress(TimeoutError):
            for _ in range(100):
                writer.write(bytes(1 << 20))
                await asyncio.wait_for(writer.drain(), 0.2)
            return "the gateway buffered 100 MiB"

    accepted = asyncio.Queue()
    server = await asyncio.start_server(lambda reader, writer: accepted.put_nowait((reader, writer)), "127.0.0.1", 0)
    rig.callback(server.close)
    await rig.route(server.sockets[0].getsockname()[1])
    headers = b"Connection: upgrade\r\nUpgrade: websocket" if upgrade else b"Content-Length: 1000000000"
    reader, client = await rig.connect(b"GET / HTTP/1.1\r\nHost: a\r\n%b\r\n\r\n" % headers)
    request, endpoint = await accepted.get()
    rig.callback(endpoint.transport.abort)
    await request.readline()
    endpoint.write(b"HTTP/1.1 %d X\r\n%b\r\n\r\n" % (101 if upgrade else 200, headers))
    await reader.readline()
    assert await asyncio.gather(flood(client), flood(endpoint)) == [None, None]


async def test_large_body_arrives_intact(rig):
    async def echo(request):
        return web.Response(body=await request.content.read())

    await rig.route(await rig.serve(echo))
    body = bytes(range(251)) * 20_000
    assert (await rig.send(POST + b"Content-Length: %d\r\n\r\n" % len(body) + body)).endswith(b"\r\n\r\n" + body)


async def test_websocket_outlives_its_route_and_holds_no_request_slot(rig):
    await rig.route(await rig.serve(echo_socket))
    async with rig.http.ws_connect(rig.url, protocols=["chat"], max_msg_size=0) as ws:
        await rig.route(match={"path": "/other"})
        assert (ws.protocol, await rig.status(), await rig.metric("active_requests")) == ("chat", 404, 0)
        await ws.send_bytes(bytes(5 << 20))
        assert await ws.receive_bytes() == bytes(5 << 20)
        await ws.send_str("bye")
        assert (await ws.receive()).data == 4001
    await eventually(lambda: not rig.proxy.active)


@pytest.mark.parametrize("failure", [b"<close>", FAILED, b"", OK[:-1] + b"<close>"])
@pytest.mark.parametrize(
    ("method", "size", "retries", "sent"),
    [(b"POST", 0, {}, 1), (b"POST", 5, {}, 1), (b"POST", 5, {"non_idempotent": True}, 2), (b"PUT", 5, {}, 2),
     (b"GET", 0, {}, 2), (b"GET", 0, {"attempts": 0}, 1), (b"PUT", 70_000, {}, 1)],
)  # fmt: skip
async def test_only_repeatable_requests_are_sent_twice(rig, failure, method, size, retries, sent):
    port = await rig.script(OK, failure, OK)
    await rig.route(port)
    assert await rig.status() == 200  # the failure then hits a reused connection
    await rig.route(port, retries=retries, timeouts={"response_ms": 40_000 if failure else 20})
    await rig.status(POST.replace(b"POST", method) + b"Content-Length: %d\r\n\r\n" % size + bytes(size))
    retried = await rig.metric("retries_total", decision="retried")
    assert bool(retried) == (sent == 2)
    if failure:  # a short timeout can also expire before the request arrives
        assert rig.received[1:] == [rig.received[1]] * sent


async def test_post_that_was_not_sent_goes_to_another_endpoint_and_the_breaker_opens(rig):
    await rig.route(rig.dead_port(), await rig.script(OK))
    assert [await rig.status(POST + b"Content-Length: 1\r\n\r\nx") for _ in range(10)] == [200] * 10
    assert len(rig.received) == 10
    assert await rig.metric("endpoints", breaker="closed") == 1
    assert rig.trace("gateway.breaker")[0]["reason"] == "3 connection attempts in a row failed"


async def test_retries_stay_within_the_budget_when_all_endpoints_fail(rig):
    ports = [await rig.script(FAILED) for _ in range(3)]
    await rig.route(*ports, breaker=None, retries={"budget_min_per_second": 0})
    assert set(await asyncio.gather(*(rig.status() for _ in range(100)))) == {503}
    assert 100 < len(rig.received) <= 120
    assert await rig.metric("retries_total", decision="over-budget") >= 80
    assert await rig.metric("requests_total", status="503") == await rig.metric("request_seconds_count") == 100


async def test_open_breaker_rejects_at_once_and_closes_after_a_trial(rig):
    await rig.route(await rig.script(FAILED, OK), breaker={"min_requests": 1, "open_ms": 60_000})
    assert b"503 No" in await rig.send(GET)
    async with rig.http.get(rig.url) as response:
        assert (response.headers["Skerry-Error"], len(rig.received)) == ("circuit-open", 1)
        assert 1 < int(response.headers["Retry-After"]) <= 60
    for target in rig.proxy.table.routes["default/web"].targets.values():
        target.breaker.open_until_s = 0
    assert await rig.status() == 200
    assert [event["state"] for event in rig.trace("gateway.breaker")] == ["open", "half-open", "closed"]


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (POST + b"Content-Length: 5\r\nExpect: 100-continue\r\n\r\n", b"413"),
        (CHUNKED + b"5\r\nhello\r\n0\r\n\r\n", b"413"),
        (POST + b"Content-Length: 4\r\n\r\nhe", b"408"),
    ],
)
async def test_bad_body_is_not_completed_and_is_not_held_against_the_endpoint(rig, data, status):
    await rig.route(await rig.script(OK), body_bytes_max=4, timeouts={"idle_ms": 20}, breaker={"min_requests": 1})
    reader, _ = await rig.connect(data)
    assert status in await reader.readline()
    assert (rig.received, rig.trace("gateway.breaker")) == ([], [])


async def test_rate_limit_gives_429_and_an_unknown_tenant_403(rig):
    limit = {"requests": 1, "period_ms": 3_600_000, "per": "header", "header": "Tenant", "shares": {"a": 1}}
    await rig.route(await rig.script(OK), rate_limits=[limit])
    request = GET[:-2] + b"Tenant: a\r\n\r\n"
    assert (await rig.status(), await rig.status(request)) == (403, 200)
    async with rig.http.get(rig.url, headers={"tenant": "a"}) as response:
        assert (response.status, (await response.json())["code"]) == (429, "rate-limited")
        assert int(response.headers["Retry-After"]) > 3000
    assert await rig.metric("errors_total", code="rate-limited") == 1
    assert {event["decision"] for event in rig.trace("gateway.decisions")} == {"unknown-tenant", "rate-limited"}


async def test_leaky_bucket_delays_a_request_and_a_disconnect_frees_its_slot(rig):
    limit = {"requests": 2, "period_ms": 3_600_000, "algorithm": "leaky-bucket"}
    await rig.route(await rig.script(OK), rate_limits=[limit])
    assert await rig.status() == 200
    _, writer = await rig.connect(GET)
    await eventually(lambda: rig.proxy.active)
    assert (await rig.status(), len(rig.received)) == (429, 1)
    writer.close()
    await eventually(lambda: not rig.proxy.active)
    assert await rig.metric("requests_total", status="499") == 1


async def test_overloaded_gateway_sheds_low_priority_first(bare):
    await bare.start(requests_max=2)
    await bare.route(await bare.script(b"", OK), more=[{"name": "low", "match": {"path": "/low"}, "priority": "low"}])
    await bare.connect(GET)
    await eventually(lambda: bare.received)
    response = await bare.send(GET.replace(b"/", b"/low", 1))
    assert all(part in response for part in (b" 503 ", b"Retry-After: 1", b"overloaded"))
    assert await bare.status() == 200


async def test_route_whose_service_hangs_leaves_room_for_other_routes(bare):
    await bare.start(requests_max=20)
    hangs = {"name": "hangs", "match": {"path": "/hangs"}, "backends": [{"service": "absent"}]}
    await bare.route(await bare.script(OK), more=[hangs])
    for _ in range(20):
        await bare.connect(GET.replace(b"/", b"/hangs", 1))
    await eventually(lambda: bare.proxy.active + bare.proxy.errors.total() == 20)
    assert await bare.status() == 200


async def test_websockets_cannot_take_all_connections(bare):
    await bare.start(connections_max=4)
    upgrade = b"\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n"
    await bare.route(await bare.script(b"HTTP/1.1 101 Switch" + upgrade))
    for status in (b"101", b"101", b"101", b"503"):
        reader, _ = await bare.connect(b"GET / HTTP/1.1\r\nHost: a" + upgrade)
        assert status in await reader.readline()


async def test_unsupported_method_cannot_open_the_breaker(rig):
    await rig.route(await rig.script(FAILED.replace(b"503", b"501"), OK), breaker={"min_requests": 1})
    assert (await rig.status(GET.replace(b"GET", b"PURGE")), await rig.status()) == (501, 200)


async def test_final_report_does_not_overtake_an_earlier_one(rig):
    sent, arrive = [], asyncio.Event()

    async def report_slowly(report, timeout_s):
        sent.append(report)
        await (asyncio.sleep(0) if report.final else arrive.wait())
        rig.reports.append(report)

    rig.report_traffic = report_slowly
    rig.reports.clear()
    rig.proxy.report_now.set()
    await eventually(lambda: sent)
    rig.stop.set()
    await eventually(lambda: rig.proxy.draining)
    arrive.set()
    await rig.task
    assert rig.reports == sent


async def test_requests_wait_in_a_bounded_queue_until_an_endpoint_is_ready(rig):
    await rig.route(queue={"size": 2})
    waiting = [asyncio.create_task(rig.status(POST + b"Content-Length: 1\r\n\r\nx")) for _ in range(2)]
    await eventually(lambda: any(service.queued == 2 for report in rig.reports for service in report.services))
    assert await rig.metric("queued_requests") == 2
    assert b"queue-full" in await rig.send(GET)
    await rig.route(await rig.script(OK))
    assert await asyncio.gather(*waiting) == [200, 200]
    await rig.route(queue={"timeout_ms": 10})
    assert b"no-endpoints" in await rig.send(GET)
    await rig.shut_down()
    traffic = [service for report in rig.reports for service in report.services]
    assert (sum(service.requests for service in traffic), sum(service.errors for service in traffic)) == (4, 2)
    assert rig.reports[-1].final


async def test_alerts_use_metrics_that_exist(rig):
    rules = (Path(__file__).parents[4] / "deploy/prometheus/alerts.yml").read_text()
    await rig.route(rig.dead_port())
    assert await rig.status() == 502
    names = re.findall(r"skerry_gateway_(\w+)", rules)
    assert names
    assert [name for name in names if not await rig.metric(name)] == []
    (threshold_s,) = re.findall(r"request_seconds_bucket.* > ([0-9.]+)", rules)
    assert round(float(threshold_s) * 1e9) in DURATION_BOUNDS_NS


async def test_last_catalog_serves_without_replicas_even_after_a_restart(bare, tmp_path):
    file, ready = tmp_path / "catalog.json", GET.replace(b"/", b"/ready", 1)
    file.write_text("damaged")
    await bare.start(catalog_file=file)
    assert (await bare.status(), await bare.status(ready, "--listen-admin")) == (503, 503)
    await bare.route(await bare.script(OK))
    bare.catalogs.put_nowait(UnexpectedResponse("GET", "/v1/catalog", "a route has no backends"))
    bare.catalogs.put_nowait(Unreachable("no replica responds"))
    await eventually(lambda: len(bare.trace("gateway.control")) == 2)
    assert await bare.status() == 200
    await bare.shut_down()
    await bare.start(catalog_file=file)
    assert (await bare.status(), await bare.status(ready, "--listen-admin")) == (200, 200)


async def test_gateway_that_starts_without_a_quorum_uses_a_stale_catalog(bare):
    await bare.start()
    bare.catalogs.put_nowait(Unreachable("no quorum"))
    await bare.route(await bare.script(OK))
    assert bare.read_stale
    assert await bare.status() == 200


async def test_request_waits_for_the_replacement_if_the_last_known_endpoint_is_dead(rig):
    async def lose(port):
        response, before = catalog_response([{"retries": {"attempts": 0}}], {"web": [port]}), rig.proxy.catalog
        lost = replace(response.endpoints[0], ready=False, terminating=True, last_known=True)
        rig.catalogs.put_nowait(replace(response, endpoints=(lost,)))
        await eventually(lambda: rig.proxy.catalog is not before)

    await lose(await rig.script(OK))
    assert await rig.status() == 200
    await lose(rig.dead_port())
    request = asyncio.create_task(rig.status())
    await eventually(lambda: rig.proxy.table.routes["default/web"].queued)
    await rig.route(await rig.script(OK))
    assert await request == 200


async def test_cut_off_gateway_prefers_the_endpoints_that_it_reaches(rig):
    ports, unaided = (await rig.script(OK), rig.dead_port()), {"retries": {"attempts": 0}, "breaker": None}
    await rig.route(*ports, **unaided)
    route = rig.proxy.table.routes["default/web"]
    rig.catalogs.put_nowait(Unreachable("no replica responds"))
    await eventually(lambda: len(route.targets) == 1)
    assert [await rig.status() for _ in range(6)] == [200] * 6
    await rig.route(*ports, **unaided)
    assert len(route.targets) == 2


async def test_restarting_endpoint_is_used_only_while_the_catalog_cannot_be_read(rig):
    async def targets_after(response):
        before = rig.proxy.catalog
        rig.catalogs.put_nowait(response)
        await eventually(lambda: rig.proxy.catalog is not before)
        return rig.proxy.table.routes["default/web"].targets

    ready = catalog_response([{}], {"web": [await rig.script(OK)]})
    restarting = replace(ready, endpoints=(replace(ready.endpoints[0], ready=False, restarting=True),))
    assert not await targets_after(restarting)
    assert await targets_after(SkerryError("no replica responds"))
    assert await rig.status() == 200
    assert not await targets_after(restarting)


async def test_shutdown_finishes_requests_in_progress(bare):
    await bare.start(drain_s=30)
    await bare.route(await bare.script(OK))
    reader, writer = await bare.connect(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nx")
    await eventually(lambda: bare.proxy.active)
    bare.stop.set()
    await eventually(lambda: bare.proxy.draining)
    assert await bare.status(GET.replace(b"/", b"/ready", 1), "--listen-admin") == 503
    with pytest.raises(ConnectionRefusedError):
        await bare.connect(GET)
    writer.write(b"y")
    assert (await reader.read()).endswith(b"Connection: close\r\n\r\nok")
    await bare.task


async def test_https_carries_websockets_and_reloads_its_certificate(bare, tmp_path):
    certificate, key = tmp_path / "cert.pem", tmp_path / "key.pem"

    def issue():
        command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=shop -addext subjectAltName=IP:127.0.0.1"
        subprocess.run([*command.split(), "-out", certificate, "-keyout", key], check=True, capture_output=True)
        return ssl.create_default_context(cafile=certificate)

    old = issue()
    await bare.start(listen_tls="127.0.0.1:0", tls_cert=certificate, tls_key=key)
    await bare.route(await bare.serve(echo_socket))
    async with bare.http.ws_connect(f"https://{bare.gateway.listeners['--listen-tls'].address}", ssl=old) as ws:
        await bare.route(await bare.script(OK))
        key.write_text("damaged")
        bare.gateway.reload_certificate()
        assert (await bare.send(GET, "--listen-tls", ssl=old)).endswith(b"ok")
        new = issue()
        bare.gateway.reload_certificate()
        assert (await bare.send(GET, "--listen-tls", ssl=new)).endswith(b"ok")
        await ws.send_bytes(bytes(1 << 20))
        assert await ws.receive_bytes() == bytes(1 << 20)
    assert b"X-Forwarded-Proto: https" in bare.received[0]


def filter_of(*steps, **options):
    return {"module": wasm.module(*steps), "timeout_ms": 1000, **options}


async def test_filter_changes_headers_or_answers_and_follows_its_config_map(rig, monkeypatch):
    await rig.shut_down()
    monkeypatch.setattr(filters, "REFRESH_S", 0.01)
    await rig.start()
    port, source = await rig.script(OK), {"config_map": "guard", "key": "f", "timeout_ms": 1000}
    rig.config_maps["other", "guard"] = {"f": wasm.module(wasm.write("Status: 204\n\n")).encode()}
    await rig.route(port, filter=source)
    assert await rig.status() == 503, "another namespace's config map is not used"

    async def becomes(status):
        async with asyncio.timeout(60):
            while await rig.status() != status:  # noqa: ASYNC110
                await asyncio.sleep(0.02)

    rig.config_maps["default", "guard"] = {"f": (EXAMPLES / "functions/post-only.wat").read_bytes()}
    await becomes(405)
    assert (await rig.send(GET)).endswith(b"\r\n\r\nUse POST.\n")
    assert not rig.received
    assert not any(service.requests for report in rig.reports for service in report.services)
    assert await rig.status(POST + b"Cookie: a\r\nx-checked: no\r\nX_Checked: no\r\nContent-Length: 2\r\n\r\nhi") == 200
    assert re.findall(rb"(?i)cookie|x.checked: \w+", rig.received[0]) == [b"X-Checked: yes"]
    assert rig.received[0].endswith(b"\r\n\r\nhi")

    rig.config_maps, stored = None, rig.config_maps
    await eventually(lambda: rig.refused_reads > 1)
    assert await rig.status() == 405, "the module stays in use while no replica answers"
    rig.config_maps = stored
    del stored["default", "guard"]
    await becomes(503)


async def test_filter_that_fails_rejects_the_request(rig):
    allow = wasm.write("Status: 204\n\n")
    cases = {
        "invalid": ({"module": "(module"}, 503),
        "silent": (filter_of(), 500),
        "loop": (filter_of(allow, wasm.LOOP, timeout_ms=20), 500),
        "memory": (filter_of(allow, memory_bytes_max=1 << 16), 500),
        "host": (filter_of(wasm.write("Status: 204\nHost: b\n\n")), 500),
    }
    port = await rig.script(OK)
    await rig.route(port, more=[{"name": n, "match": {"path": f"/{n}"}, "filter": f} for n, (f, _) in cases.items()])
    for name, (_, status) in cases.items():
        assert await rig.status(GET.replace(b"/", f"/{name}".encode(), 1)) == status, name
    assert not rig.received


def test_traefik_gets_no_servers_for_a_route_with_a_filter():
    catalog = read_catalog(catalog_response([{}, {"name": "guarded", "filter": filter_of()}], {"web": [8000]}))
    services = to_builtins(traefik_config(catalog, lambda _: True))["http"]["services"]
    assert "weighted" in services["default_web_route"]
    assert services["default_guarded_route"] == {"loadBalancer": {"passHostHeader": True}}


async def test_endless_filters_do_not_block_other_requests(rig):
    slow = {"name": "slow", "match": {"path": "/slow"}, "filter": filter_of(wasm.LOOP, timeout_ms=200)}
    await rig.route(await rig.script(OK), more=[slow])
    requests = [asyncio.create_task(rig.status(GET.replace(b"/", b"/slow", 1))) for _ in range(8)]
    await asyncio.wait(requests, return_when=asyncio.FIRST_COMPLETED)
    assert await rig.status() == 200
    assert not all(request.done() for request in requests)
    assert await asyncio.gather(*requests) == [500] * 8
