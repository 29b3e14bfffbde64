"""RPC between replicas: match responses to pending requests, and serve the requests of peers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Container
from typing import Any, Protocol

import msgspec

from cluster.errors import PeerError, PeerNotReached, PeerUnreachable, SkerryError
from cluster.protocols import Clock
from cluster.telemetry.trace import Tracer
from raft.errors import Overloaded
from raft.transport.framing import REQUEST_BYTES_MAX, Call, Failure, Request, Response, request_id_base
from raft.transport.tracing import WireTrace

Serve = Callable[[str, str, bytes], Awaitable[bytes]]

LINK_WAIT_S = 0.5
"""How long a request waits for a link to come up before it fails as not sent."""


class Link(Protocol):
    """A way to send to one peer: a `PeerLink`, whose methods these are, or a `RelayedLink`."""

    peer: str
    trace: WireTrace
    down_reason: str

    @property
    def connected(self) -> bool:
        """Whether requests can be sent now."""

    async def wait_up(self, timeout_s: float) -> bool:
        """Wait until the link is connected, and return whether it is."""

    def peer_clock_ns(self, after_s: float) -> int:
        """Estimate the peer's clock `after_s` seconds from now; 0 if unknown."""

    def send_call(self, call: Call) -> bool:
        """Queue a request or response; return False if it was not queued."""

    def cancel_request(self, request_id: int) -> bool:
        """Remove a queued request; return False if it may have been sent."""


class PendingRequest(msgspec.Struct):
    """An outgoing request that awaits its response."""

    link: Link
    method: str
    future: asyncio.Future[bytes]


class Rpc:
    """The client and server sides of replica-to-replica RPC.

    Args:
        tracer: Allocates message numbers.
        serve: Handles a peer's request: (peer, method, body) -> response body.
        link_to: Returns the outgoing link to a peer, or None.
        clock: The clock reported in pongs; request deadlines refer to it.
        requests_max: Limit on concurrent incoming requests; more are rejected with ``overloaded``.
        sampled_methods: Frequent methods, which are traced by sampling, like heartbeats.
        log: A bound structlog logger.
    """

    def __init__(
        self,
        tracer: Tracer,
        serve: Serve,
        link_to: Callable[[str], Link | None],
        *,
        clock: Clock,
        requests_max: int,
        sampled_methods: Container[str],
        log: Any,
    ) -> None:
        self._tracer = tracer
        self._serve = serve
        self._link_to = link_to
        self._clock = clock
        self._requests_max = requests_max
        self._sampled_methods = sampled_methods
        self._log = log
        self._first_id = request_id_base(tracer.incarnation)
        self._pending: dict[int, PendingRequest] = {}
        self._serving: dict[int, asyncio.Task[None]] = {}
        self._served = 0

    # ---- client side ----

    async def request(self, link: Link, method: str, body: bytes, *, timeout_s: float) -> bytes:
        """Send a request and return the response body; raises PeerNotReached, PeerUnreachable or PeerError."""
        assert len(body) <= REQUEST_BYTES_MAX, "the caller must limit the request size"
        loop, left_s = asyncio.get_running_loop(), timeout_s
        if not link.connected:
            started_s = loop.time()
            if not await link.wait_up(min(timeout_s, LINK_WAIT_S)):
                raise not_reached(link.peer, method, link.down_reason or "no link")
            left_s -= loop.time() - started_s
        number = self._first_id + self._tracer.stamp_number()
        pending = PendingRequest(link, method, loop.create_future())
        self._pending[number] = pending
        try:
            quiet = method in self._sampled_methods and not link.trace.sampled()
            request = Request(number, method, max(1, int(left_s * 1000)), body, quiet, link.peer_clock_ns(left_s))
            if not link.send_call(request):
                raise not_reached(link.peer, method, "the send queue is full")
            async with asyncio.timeout(left_s):
                return await pending.future
        except TimeoutError:
            if link.cancel_request(number):
                raise not_reached(link.peer, method, "it timed out in the send queue") from None
            raise _outcome_unknown(link.peer, method, f"no response within {timeout_s:g} s") from None
        finally:
            del self._pending[number]

    def on_response(self, peer: str, response: Response | Failure) -> None:
        """Complete a pending request, unless the response is late, from the wrong peer or for an old incarnation."""
        pending = self._pending.get(response.id)
        if pending is None or pending.link.peer != peer or pending.future.done():
            return
        if isinstance(response, Response):
            pending.future.set_result(response.body)
        else:
            pending.future.set_exception(_peer_error(peer, response))

    def fail_pending(self, link: Link, reason: str) -> None:
        """Fail the pending requests that were sent on `link`, because it was lost."""
        peer = link.peer
        for number, pending in self._pending.items():
            if pending.link is not link or pending.future.done():
                continue
            if link.cancel_request(number):
                pending.future.set_exception(not_reached(peer, pending.method, reason))
            else:
                pending.future.set_exception(_outcome_unknown(peer, pending.method, reason))

    # ---- server side ----

    def serve(self, peer: str, request: Request) -> None:
        """Start handling a peer's request, unless it has expired or too many are in progress.

        A request that a partition delayed past its deadline may already have been retried and even undone, so it must
        not run.
        """
        if 0 < request.until_ns < self._clock.now_ns():
            return
        if len(self._serving) >= self._requests_max:
            self._respond(peer, self._failure(request, Overloaded("too many requests are in progress", hint="retry")))
            return
        self._served = number = self._served + 1
        serving = self._serve_one(number, peer, request)
        self._serving[number] = asyncio.create_task(serving, name=f"serve {request.method}")

    async def close(self) -> None:
        """Cancel all incoming requests in progress."""
        tasks = list(self._serving.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _serve_one(self, number: int, peer: str, request: Request) -> None:
        try:
            self._respond(peer, await self._result(peer, request))
        finally:
            del self._serving[number]

    async def _result(self, peer: str, request: Request) -> Response | Failure:
        try:
            async with asyncio.timeout(request.timeout_ms / 1000):
                body = await self._serve(peer, request.method, request.body)
            if len(body) > REQUEST_BYTES_MAX:
                raise SkerryError(f"the response to {request.method} is too large: {len(body)} > {REQUEST_BYTES_MAX} B")
            return Response(self._trace_counter(request), request.id, body)
        except SkerryError as error:
            return self._failure(request, error)
        except TimeoutError:
            return self._failure(request, PeerUnreachable(f"{request.method} did not finish in time"))
        except Exception:
            self._log.exception("peer request failed unexpectedly", peer=peer, method=request.method)
            return self._failure(request, SkerryError("internal error", hint="see the peer's log"))

    def _respond(self, peer: str, response: Response | Failure) -> None:
        link = self._link_to(peer)
        if link is None or not link.send_call(response):
            self._log.warning("response dropped", peer=peer, request=response.id)

    def _trace_counter(self, request: Request) -> int:
        """Allocate the trace counter of the response; 0 if it is not traced."""
        return 0 if request.untraced else self._tracer.stamp_number()

    def _failure(self, request: Request, error: SkerryError) -> Failure:
        details = msgspec.json.encode(error.details, enc_hook=str)
        return Failure(
            self._trace_counter(request),
            request.id,
            (error.peer_code if isinstance(error, PeerError) else error.code)[:64],
            error.message[:4096],
            error.hint[:4096],
            error.peer_retryable if isinstance(error, PeerError) else error.retryable,
            error.peer_outcome if isinstance(error, PeerError) else error.outcome,
            details if len(details) <= 65_536 else b"{}",
        )


def not_reached(peer: str, method: str, reason: str) -> PeerNotReached:
    """Build the error for a request that was definitely not sent."""
    return PeerNotReached(f"{method} was not sent to {peer}: {reason}", hint="retry, or use another replica", peer=peer)


def _outcome_unknown(peer: str, method: str, reason: str) -> PeerUnreachable:
    return PeerUnreachable(
        f"{method} was sent to {peer} but its outcome is unknown: {reason}",
        hint="retry with the same request id",
        peer=peer,
    )


def _peer_error(peer: str, failure: Failure) -> PeerError:
    try:
        details = msgspec.json.decode(failure.details)
    except msgspec.DecodeError:
        details = {}
    return PeerError(
        failure.message,
        hint=failure.hint,
        code=failure.code,
        retryable=failure.retryable,
        outcome=failure.outcome,
        details={**(details if isinstance(details, dict) else {}), "peer": peer},
    )
