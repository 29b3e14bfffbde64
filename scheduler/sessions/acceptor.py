"""Accept the connections of agents, and serve a session on each.

Sessions are opened at a limited rate, so that the agents of a failed replica cannot overwhelm the others.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from math import ceil, inf

from msgspec.structs import replace

from cluster.errors import SkerryError, TooManyRequests
from cluster.http.problems import refusal_response
from cluster.identity.principal import Gate, Principal, Role
from cluster.net.interfaces import NotAnUpgrade, Response, UpgradeHandler, UpgradeRequest
from cluster.telemetry.log import Logger
from scheduler.model.agent_protocol import FRAME_BYTES_MAX, NODE_HEALTH_PATH, RENEWALS_PER_LEASE, SESSION_PATH
from scheduler.protocols import Trace
from scheduler.sessions.connection import CLOSE_S, SessionConnection, SessionLost
from scheduler.sessions.handshake import Handshake, SessionDenied
from scheduler.sessions.registry import GOODBYE_S, SessionRegistry

ADMISSION_BURST = 16
ADMISSION_WAIT_S = 1.0
"""How long an agent may wait for its turn to open a session. It is shorter than the agent's dial timeout."""


class SessionAcceptor:
    """Decide whether and when an agent may connect, and keep its session in the registry while it lasts.

    Args:
        gate: Authenticates agents.
        error_response: Converts an error to an HTTP response.
        sessions_max: Limit on open sessions.
        admissions_per_s: Limit on new sessions per second.
        is_catching_up: Returns whether the state is too far behind to serve a new agent.
    """

    def __init__(
        self,
        *,
        replica: str,
        registry: SessionRegistry,
        handshake: Handshake,
        trace: Trace,
        log: Logger,
        gate: Gate,
        error_response: Callable[[SkerryError], Response],
        sessions_max: int,
        admissions_per_s: int,
        is_catching_up: Callable[[], bool],
    ) -> None:
        self._replica = replica
        self._registry = registry
        self._handshake = handshake
        self._trace = trace
        self._log = log
        self._gate = gate
        self._error_response = error_response
        self._sessions_max = sessions_max
        self._is_catching_up = is_catching_up
        self._admission_interval_s = 1 / admissions_per_s
        self._next_admission_s = -inf
        self._open_connections = 0
        self._stopping = False
        self._suspended = ""

    def sockets(self) -> dict[str, UpgradeHandler]:
        """Return the WebSocket handlers for the peer listener."""
        return {SESSION_PATH: self._handle, NODE_HEALTH_PATH: self._health}

    def is_admitting(self) -> bool:
        """Return whether a new agent would get a session."""
        try:
            self._check_admission()
        except SessionDenied:
            return False
        return True

    async def close(self) -> None:
        """Disconnect all agents because the replica is stopping. Closing the port ends any sessions that remain."""
        self._stopping = True
        with suppress(TimeoutError):
            async with asyncio.timeout(GOODBYE_S):
                await self._registry.end_all("stopping")

    async def suspend(self, why: str) -> None:
        """Disconnect all agents and admit none until `resume`."""
        self._suspended = why
        await self._registry.end_all(why)

    def resume(self) -> None:
        """Admit agents again."""
        self._suspended = ""

    async def _health(self, request: UpgradeRequest) -> Response:
        return Response(200 if self._gate.admit(request, (Role.NODE,)).name in self._registry.by_node() else 503)

    async def _handle(self, request: UpgradeRequest) -> Response | None:
        try:
            principal = self._gate.admit(request, (Role.NODE,))
            self._check_admission()
        except SessionDenied as error:
            return refusal_response(error)  # the agent can read only the headers of a refused upgrade
        except SkerryError as error:
            return self._error_response(error)
        if (wait_s := self._reserve_admission()) is None:
            return self._retry_later()
        self._open_connections += 1
        try:
            if wait_s > 0:
                await asyncio.sleep(wait_s)
            channel = await request.accept(frame_bytes_max=FRAME_BYTES_MAX, close_s=CLOSE_S)
            await self._serve(SessionConnection(channel, self._trace), principal)
        except NotAnUpgrade:
            return self._error_response(
                SessionDenied("bad-hello", "not a WebSocket upgrade", "this path is only for agents")
            )
        except (ConnectionError, TimeoutError, SessionLost) as error:
            self._log.info("an agent's connection broke", why=repr(error))
            return Response(400)  # the connection is gone, so this is never sent
        finally:
            self._open_connections -= 1
        return None

    def _reserve_admission(self) -> float | None:
        """Reserve a turn to open a session. Return the seconds until then, or None if that would take too long."""
        now_s = asyncio.get_running_loop().time()
        turn_s = max(self._next_admission_s, now_s - ADMISSION_BURST * self._admission_interval_s)
        if turn_s - now_s > ADMISSION_WAIT_S:
            return None
        self._next_admission_s = turn_s + self._admission_interval_s
        return turn_s - now_s

    def _retry_later(self) -> Response:
        """Refuse an agent, which then waits for a random time of up to a sixth of a lease."""
        error = TooManyRequests(f"replica {self._replica} is admitting other agents", hint="retry later")
        interval_s = ceil(self._registry.lease_ms() / RENEWALS_PER_LEASE / 1000)
        return replace(self._error_response(error), headers={"Retry-After": str(interval_s)})

    def _check_admission(self) -> None:
        """Raise SessionDenied if this replica is suspended, catching up, stopping or over its session limit."""
        if self._suspended:
            raise SessionDenied(
                "state-diverged", f"replica {self._replica}: {self._suspended}", "connect to another replica"
            )
        if self._is_catching_up():
            hint = "connect to another replica; if this lasts, check this replica's disk and links"
            raise SessionDenied("overloaded", f"replica {self._replica} is catching up", hint)
        if self._stopping or self._open_connections > self._sessions_max:
            raise SessionDenied(
                "overloaded", f"replica {self._replica} accepts no more agents", "connect to another replica"
            )

    async def _serve(self, connection: SessionConnection, principal: Principal) -> None:
        try:
            hello = await self._handshake.begin(connection, principal)
            self._check_admission()
        except SkerryError as error:
            self._log.warning("an agent was not admitted", node=connection.peer, code=error.code, why=error.message)
            await connection.reject(error.code, error.message, error.hint)
            return
        registry = self._registry
        session = registry.create(connection, hello, lambda: self._gate.check_revocation(principal))
        why = "broken"
        try:
            await registry.add(session)
            await self._handshake.finish(
                connection, registry.lease_ms(), supports_subscriptions=registry.catalog.supports_subscriptions
            )
            self._trace.emit("conn", peer=hello.node, what="opened", why="session")
            self._log.info("a session started", node=hello.node, incarnation=hello.incarnation)
            why = await session.serve()
        finally:
            registry.remove(session)
            self._trace.emit("conn", peer=hello.node, what="closed", why=why)
            self._log.info("a session ended", node=hello.node, why=why)
