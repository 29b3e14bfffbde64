"""A fake replica for agent tests. It records the messages it receives and sends those that the test gives it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any

from aiohttp import WSMsgType, web

from cluster.identity.principal import node_token
from scheduler.model.agent_protocol import (
    SESSION_PATH,
    AgentHello,
    Assignment,
    Desired,
    Frame,
    Heartbeat,
    HeartbeatConfirmed,
    LogsReply,
    LogsRequest,
    SessionAccepted,
    SessionMessage,
    SessionRefused,
    Status,
    StatusCommitted,
    StopOrder,
    decode_frame,
    encode_frame,
)
from scheduler.model.networking.catalog import CatalogUpdate
from scheduler.model.networking.network import ClusterNetwork, NodeSubnet
from testbed.network_range import own_range

WAIT_S = 20.0
TOKEN = "a-link-token"


class FakeReplica:
    """One listening replica. Tests set `confirms`, `commits`, `refusal` and `garbage` to change its behaviour."""

    def __init__(self, name: str = "n1", cluster_id: str = "cluster-1") -> None:
        self.name = name
        self.cluster_id = cluster_id
        self.confirm = True
        self.commits = True
        self.refusal: SessionRefused | None = None
        self.index = 100
        self.assignments: list[Assignment] = []
        self.stops: list[StopOrder] = []
        self.hellos: list[AgentHello] = []
        self.beats: list[Heartbeat] = []
        self.statuses: list[Status] = []
        self.replies: list[LogsReply] = []
        self.goodbyes: list[str] = []
        self.closed = 0
        self.pushes_on_hello = True
        self.mute = False
        self.beaten_ns: list[int] = []
        """The arrival time of each heartbeat in `beats`."""
        self.lease_ms = 0
        self.registration = 0
        self.unsure: tuple[tuple[str, int], ...] = ()
        self._socket: web.WebSocketResponse | None = None
        self._news = asyncio.Condition()
        self._runner: web.AppRunner | None = None
        self._log_ids = 0
        self.port = 0

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    @property
    def connected(self) -> bool:
        return self._socket is not None

    async def open(self) -> FakeReplica:
        application = web.Application()
        application.router.add_get(SESSION_PATH, self._serve)
        self._runner = web.AppRunner(application, shutdown_timeout=0.1)
        await self._runner.setup()
        site = web.TCPSite(self._runner, "127.0.0.1", self.port)
        await site.start()
        self.port = self._runner.addresses[0][1]
        return self

    async def close(self) -> None:
        if self._socket is not None:
            await self._socket.close()
        if self._runner is not None:
            await self._runner.cleanup()
            self._runner = None

    async def push(self) -> None:
        """Send the current desired set."""
        self.index += 1
        sets = tuple(self.assignments), tuple(self.stops)
        await self.say(Desired(0, self.index, *sets, self.registration, self.unsure))

    async def say(self, body: SessionMessage) -> None:
        await self.say_bytes(encode_frame(Frame("", 0, 0, body)))

    async def say_bytes(self, data: bytes) -> None:
        assert self._socket is not None, "no agent is connected"
        await self._socket.send_bytes(data)

    async def read_logs(
        self, allocation: str, cursor: str = "", *, lines_max: int = 100, wait_ms: int = 0
    ) -> LogsReply:
        self._log_ids += 1
        wanted = self._log_ids
        await self.say(LogsRequest(wanted, allocation, cursor, lines_max, wait_ms))
        await self.until(lambda: any(reply.id == wanted for reply in self.replies))
        return next(reply for reply in self.replies if reply.id == wanted)

    async def until(self, holds: Callable[[], Any]) -> Any:
        """Wait until `holds()` is true. Fail after `WAIT_S`."""
        async with asyncio.timeout(WAIT_S), self._news:
            await self._news.wait_for(holds)
        return holds()

    def reports(self, allocation: str | None = None) -> list[Any]:
        """The received reports, without duplicates."""
        found = {}
        for status in self.statuses:
            for report in status.reports:
                if allocation in (None, report.allocation):
                    found[(report.allocation, report.epoch, report.sequence)] = report
        return list(found.values())

    def state(self, allocation: str, epoch: int) -> str | None:
        """Return the last reported state of an attempt."""
        states = [report.state for report in self.reports(allocation) if report.epoch == epoch]
        return states[-1] if states else None

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        given = request.headers.get("Authorization", "").removeprefix("Bearer ")
        if given != TOKEN and given != node_token(TOKEN, given.partition("?")[0].rpartition("/")[2]):
            return web.json_response({"code": "bad-token"}, status=401)
        socket = web.WebSocketResponse(max_msg_size=4 << 20)
        await socket.prepare(request)
        try:
            async for message in socket:
                if message.type is not WSMsgType.BINARY:
                    break
                await self._on_message(socket, decode_frame(message.data).body)
        finally:
            if self._socket is socket:
                self._socket = None
            self.closed += 1
            await self._tell()
        return socket

    async def _on_message(self, socket: web.WebSocketResponse, body: SessionMessage) -> None:
        match body:
            case AgentHello():
                self.hellos.append(body)
                if self.mute:
                    await self._tell()
                    return
                if self.refusal is not None:
                    await socket.send_bytes(encode_frame(Frame("", 0, 0, self.refusal)))
                    await socket.close()
                    return
                self._socket = socket
                await self.say(SessionAccepted(self.cluster_id, self.name, self.name, self.lease_ms))
                network = ClusterNetwork(own_range())
                own = NodeSubnet(body.node, body.address, network.subnet(0))
                await self.say(CatalogUpdate(0, 1, nodes=(own,), network=network))
                if self.pushes_on_hello:
                    await self.push()
            case Heartbeat():
                self.beats.append(body)
                self.beaten_ns.append(time.clock_gettime_ns(time.CLOCK_BOOTTIME))
                if self.confirm:
                    await self.say(HeartbeatConfirmed(body.number, self.index, self.lease_ms, self.registration))
            case Status():
                self.statuses.append(body)
                if self.commits:
                    self.index += 1
                    await self.say(StatusCommitted(body.number, self.index))
            case LogsReply():
                self.replies.append(body)
            case _:
                self.goodbyes.append(getattr(body, "why", ""))
        await self._tell()

    async def _tell(self) -> None:
        async with self._news:
            self._news.notify_all()
