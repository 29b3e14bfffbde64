"""Send a request to a node's agent, through whichever replica has its session.

If this replica does not have the session, it asks all others in parallel.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Protocol

import msgspec
from msgspec import Struct

from cluster.errors import SkerryError
from scheduler.errors import NodeUnreachable
from scheduler.model.agent_protocol import AgentReply, AgentRequest
from scheduler.replication.proposals import Failure, Peers, RemoteError, decode_rpc
from scheduler.sessions.session import AgentSession

SESSION_REQUEST = "session-request"
RESPONSE_S = 2.0


class PeerRequest(Struct, frozen=True, array_like=True):
    """A request for the agent of `node`, if the receiver has its session."""

    node: str
    request: AgentRequest


class PeerResponse(Struct, frozen=True, array_like=True):
    """The response. Neither field is set if the replica does not have the session."""

    reply: AgentReply | None = None
    failure: Failure | None = None


class SessionLookup(Protocol):
    """This replica's agent sessions."""

    def get(self, node: str) -> AgentSession | None:
        """Return the session of `node`, if any."""
        ...


_request_decoder = msgspec.msgpack.Decoder(PeerRequest)
_response_decoder = msgspec.msgpack.Decoder(PeerResponse)


class AgentRelay:
    """Reach any agent from this replica.

    Args:
        others: Returns the IDs of the other replicas.
        sessions: This replica's sessions.
        peers: The transport to the other replicas.
    """

    def __init__(self, *, others: Callable[[], Sequence[str]], sessions: SessionLookup, peers: Peers) -> None:
        self._others = others
        self._sessions = sessions
        self._peers = peers

    async def serve(self, sender: str, body: bytes) -> bytes:
        """Handle the ``session-request`` RPC. Raises BadRpc."""
        relayed = decode_rpc(_request_decoder.decode, body)
        session = self._sessions.get(relayed.node)
        try:
            reply = None if session is None else await session.requests.send(relayed.request, timeout_s=RESPONSE_S)
        except SkerryError as error:
            failure = Failure(error.code, error.message, error.hint, error.retryable, error.outcome, {})
            return msgspec.msgpack.encode(PeerResponse(failure=failure))
        return msgspec.msgpack.encode(PeerResponse(reply))

    async def request(self, node: str, request: AgentRequest) -> AgentReply:
        """Return the agent's reply.

        Raises:
            NodeUnreachable: The agent has no session, or did not respond in time.
            Overloaded: Its session has too many pending requests.
        """
        session = self._sessions.get(node)
        if session is not None:
            return await session.requests.send(request, timeout_s=RESPONSE_S)
        body = msgspec.msgpack.encode(PeerRequest(node, request))
        timeout_s = RESPONSE_S + request.wait_ms / 1000 + 0.5
        tasks = [asyncio.ensure_future(self._query_peer(peer, body, timeout_s)) for peer in self._others()]
        try:
            for completed in asyncio.as_completed(tasks):
                response = await completed
                if response.failure is not None:
                    raise RemoteError(response.failure)
                if response.reply is not None:
                    return response.reply
        finally:
            for task in tasks:
                task.cancel()
        raise NodeUnreachable(
            f"no reachable replica has a session with node {node}", hint="is its agent running?", node=node
        )

    async def _query_peer(self, peer: str, body: bytes, timeout_s: float) -> PeerResponse:
        try:
            return _response_decoder.decode(await self._peers.request(peer, SESSION_REQUEST, body, timeout_s=timeout_s))
        except (SkerryError, msgspec.DecodeError, msgspec.ValidationError):
            return PeerResponse()
