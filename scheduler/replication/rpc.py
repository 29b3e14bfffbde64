"""Typed requests to the other replicas: to one of them, to the leader or to all.

Example:
    rpc = replicas.add_rpc("audit", AuditQuery, list[AuditRecord], read_local_records)
    records, errors = await rpc.ask_all(query)

A request is sent once. Commands, which must be retried across elections, go through `proposals` instead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, Generic, TypeVar

import msgspec

from cluster.errors import NoQuorum, SkerryError
from cluster.serialization.decoding import DECODE_ERRORS
from scheduler.replication.proposals import BadRpc, Peers, decode_rpc

TIMEOUT_S: Final = 2.0

RequestT = TypeVar("RequestT")
ResponseT = TypeVar("ResponseT")

Handler = Callable[[str, bytes], Awaitable[bytes]]
"""Takes the sender's ID and the encoded request, and returns the encoded response."""


class Replicas:
    """The cluster's replicas as one of them sees them, and the RPCs that they serve.

    Args:
        node: This replica's ID.
        others: Returns the IDs of the other replicas.
        leader: Returns the leader's ID, if it is known.
        peers: The transport to the other replicas.
        trace_by_sampling: Tells the transport that a method is too frequent to trace every request.
    """

    def __init__(
        self,
        *,
        node: str,
        others: Callable[[], Sequence[str]],
        leader: Callable[[], str | None],
        peers: Peers,
        trace_by_sampling: Callable[[str], None],
    ) -> None:
        self.node = node
        self.others = others
        self.leader = leader
        self.peers = peers
        self._trace_by_sampling = trace_by_sampling
        self._handlers: dict[str, Handler] = {}

    def add_handler(self, method: str, handler: Handler, *, is_frequent: bool = False) -> None:
        """Serve `method` with `handler`. Every RPC is registered here.

        Prefer `add_rpc`, which also encodes the messages. Call this directly for a component that sends its own
        requests, such as one that computes a timeout for each of them.
        """
        assert method not in self._handlers, f"{method} has a handler already"
        if is_frequent:
            self._trace_by_sampling(method)
        self._handlers[method] = handler

    def add_rpc(
        self,
        method: str,
        request_type: Any,
        response_type: Any,
        handler: Callable[[RequestT], Awaitable[ResponseT]],
        *,
        timeout_s: float = TIMEOUT_S,
        is_frequent: bool = False,
    ) -> Rpc[RequestT, ResponseT]:
        """Serve `method` with `handler`, and return the means to call it on any replica.

        The two types repeat the types of `handler` for msgspec. They are `Any` here because a union is not a `type`.
        """
        rpc = Rpc(self, method, request_type, response_type, handler, timeout_s)
        self.add_handler(method, rpc.serve, is_frequent=is_frequent)
        return rpc

    async def serve(self, sender: str, method: str, body: bytes) -> bytes:
        """Handle another replica's request. Raises BadRpc, or the error of the handler."""
        if method not in self._handlers:
            raise BadRpc(f"replica {sender} called unknown method {method!r}", hint="check the replicas' versions")
        return await self._handlers[method](sender, body)


class Rpc(Generic[RequestT, ResponseT]):
    """One method, as returned by `Replicas.add_rpc`. A request to this replica calls the handler directly."""

    def __init__(
        self,
        replicas: Replicas,
        method: str,
        request_type: Any,
        response_type: Any,
        handler: Callable[[RequestT], Awaitable[ResponseT]],
        timeout_s: float,
    ) -> None:
        self._replicas = replicas
        self._method = method
        self._requests: msgspec.msgpack.Decoder[RequestT] = msgspec.msgpack.Decoder(request_type)
        self._responses: msgspec.msgpack.Decoder[ResponseT] = msgspec.msgpack.Decoder(response_type)
        self._handler = handler
        self._timeout_s = timeout_s

    async def serve(self, sender: str, body: bytes) -> bytes:
        """Decode a request, handle it and encode the response."""
        return msgspec.msgpack.encode(await self._handler(decode_rpc(self._requests.decode, body)))

    async def ask(self, replica: str, request: RequestT) -> ResponseT:
        """Return one replica's response. Raises SkerryError if there is none, or if it is malformed."""
        if replica == self._replicas.node:
            return await self._handler(request)
        body = msgspec.msgpack.encode(request)
        response = await self._replicas.peers.request(replica, self._method, body, timeout_s=self._timeout_s)
        try:
            return self._responses.decode(response)
        except DECODE_ERRORS as error:
            raise BadRpc(f"{replica} sent a malformed {self._method} response: {error}") from None

    async def ask_leader(self, request: RequestT) -> ResponseT:
        """Return the leader's response. The handler must check that its replica still leads.

        Raises:
            NoQuorum: No leader is known, or another replica leads and the request failed.
        """
        leader = self._replicas.leader()
        if leader is None:
            raise NoQuorum(
                f"there is no leader to answer the {self._method} request", hint="retry; see `skerry status`"
            )
        if leader == self._replicas.node:
            return await self._handler(request)
        try:
            return await self.ask(leader, request)
        except SkerryError as error:
            message = f"the leader {leader} did not answer the {self._method} request: {error.message}"
            raise NoQuorum(message, hint="retry") from None

    async def ask_all(self, request: RequestT) -> tuple[dict[str, ResponseT], dict[str, SkerryError]]:
        """Ask all replicas at once, including this one. Return the responses and the errors, both by replica."""
        responses: dict[str, ResponseT] = {}
        errors: dict[str, SkerryError] = {}

        async def ask(replica: str) -> ResponseT | SkerryError:
            try:
                return await self.ask(replica, request)
            except SkerryError as error:
                return error

        asked = (self._replicas.node, *self._replicas.others())
        for replica, outcome in zip(asked, await asyncio.gather(*map(ask, asked)), strict=True):
            if isinstance(outcome, SkerryError):
                errors[replica] = outcome
            else:
                responses[replica] = outcome
        return responses, errors
