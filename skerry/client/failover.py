"""Retry one request across the replicas, and never report a write as not done if it may have taken effect.

Any replica accepts any request, so the client does not look for the leader. It goes through the addresses in rounds,
until one gives a final response or the timeout expires. An address that fails moves to the back, also for later
requests.

Each attempt gets only a share of the timeout, so a replica that hangs leaves time for the others. But a replica can
need longer than that to refuse a request, and the next one would need as long again. So the client asks a silent
replica whether it is alive, and if it is, waits as long as the API may take. Sending the request to a second replica
meanwhile would not do: that copy could take effect after the first was refused.

Every attempt is the same request, with the same request ID or session serial, so a write takes effect at most once.

A write is *in doubt* once an attempt has been sent to a replica and has no final response. A later "not done" from
another replica covers only its own attempt, so the doubt stays, and the caller gets `OutcomeUnknown`. This is why a
plain loop that raises the last error is not enough. For the same reason, the last attempt of a write may outlast the
timeout by as long as a rejection has taken: cutting it off would turn a known outcome into an unknown one.

A replica without a quorum can answer some requests provisionally. The client asks it not to (`PREFER_QUORUM`), and
briefly tries the other replicas. Only if they all fail does it return to that replica, the *fallback*, and accept the
answer. It then stays there, because no other replica knows the provisional work.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import urlencode

import msgspec
from msgspec import Struct

from cluster.errors import OutcomeUnknown, SkerryError
from scheduler.model.timeouts import ATTEMPT_S, REQUEST_S
from skerry.client.exchange import CHECK_HINT, Exchange
from skerry.errors import ApiError, Unreachable

RETRY_PAUSE_S = 0.1
ATTEMPT_S_MIN = 0.5
"""The minimum timeout of one attempt. A request's timeout is divided among the replicas."""
ALIVE_SHARE = ATTEMPT_S / REQUEST_S
"""The share of a request's timeout that a replica gets if it is alive."""
PROVISIONAL_AFTER_S = 2.0
"""How long the other replicas are tried, in all, once one has offered a provisional answer."""
UNREACHABLE_ROUNDS_MAX = 20
"""Give up after this many consecutive rounds in which no address was reachable."""
PREFER_QUORUM = {"prefer_quorum": "true"}
"""The query of a request that a replica without a quorum may answer provisionally."""


class Request(Struct, frozen=True):
    """An API request. `extra_s` is how long the replica may wait before it responds, as in a long poll."""

    method: str
    path: str
    query: Mapping[str, str]
    body: Mapping[str, Any] | None = None
    extra_s: float = 0.0

    @property
    def is_write(self) -> bool:
        """Whether the request may change something."""
        return self.method != "GET"

    @property
    def prefers_quorum(self) -> bool:
        """Whether a replica without a quorum could answer provisionally."""
        return PREFER_QUORUM.items() <= self.query.items()

    def target(self, *, accept_provisional: bool = False) -> str:
        """Return the path with its query."""
        query = {key: value for key, value in self.query.items() if not (accept_provisional and key in PREFER_QUORUM)}
        return f"{self.path}?{urlencode(query)}" if query else self.path


class Replicas:
    """What all requests of a client have learned about its addresses.

    Attributes:
        addresses: The base URLs, in the order in which to try them.
        provisional: The address that last answered provisionally, or "".
    """

    def __init__(self, addresses: list[str]) -> None:
        self.addresses = addresses
        self.provisional = ""

    def order_for(self, request: Request) -> list[str]:
        """Return the addresses in the order in which `request` tries them."""
        first = self.provisional if request.prefers_quorum else ""
        return sorted(self.addresses, key=lambda address: address != first)

    def move_to_front(self, address: str) -> None:
        """Try `address` first."""
        self.addresses.remove(address)
        self.addresses.insert(0, address)

    def move_to_back(self, address: str) -> None:
        """Try `address` last."""
        self.addresses.remove(address)
        self.addresses.append(address)

    def leave_provisional(self, address: str) -> None:
        """Stop preferring `address` for its provisional work, because it has merged or cannot be reached."""
        if address == self.provisional:
            self.provisional = ""


class _Provisional(Struct):
    """The only field of a response that failover reads."""

    provisional: Any = False


class Failover:
    """The attempts of one request. `timeout_s` and `on_retry` are as for `Client`."""

    def __init__(
        self,
        request: Request,
        replicas: Replicas,
        exchange: Exchange,
        timeout_s: float,
        on_retry: Callable[[ApiError], None] | None,
    ) -> None:
        self._request = request
        self._data = b"" if request.body is None else msgspec.json.encode(request.body)
        self._replicas = replicas
        self._exchange = exchange
        self._timeout_s = timeout_s
        self._on_retry = on_retry
        self._now_s = asyncio.get_running_loop().time
        self._deadline_s = self._now_s() + timeout_s + request.extra_s
        self._in_doubt = False
        self._fallback = ""
        self._unreachable_rounds = 0
        self._last_error: SkerryError | None = None
        self._last_rejection: ApiError | None = None
        """Reported in preference to `_last_error`, because it says more than a connection error."""
        self._rejection_s = 0.0
        """The time to allow for a rejection, judging by the slowest so far."""

    async def run(self) -> bytes:
        """Return the body of the first successful response.

        Raises:
            ApiError: The request was rejected.
            Unreachable: No replica responded, and the request had no effect.
            OutcomeUnknown: The request is a write that may have taken effect.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout_at(self._deadline_s) as limit:
                while self._unreachable_rounds < UNREACHABLE_ROUNDS_MAX and not self._exchange.closed:
                    response = await self._try_all_addresses(limit)
                    if response is not None:
                        return response
                    await asyncio.sleep(RETRY_PAUSE_S)
        raise self._final_error()

    async def _try_all_addresses(self, limit: asyncio.Timeout) -> bytes | None:
        """Run one round. Returns None if every attempt failed and may be retried."""
        self._unreachable_rounds += 1
        self._fallback = ""
        untried = self._replicas.order_for(self._request)
        while untried:
            address, began_s = untried.pop(0), self._now_s()
            if began_s >= self._deadline_s:
                raise TimeoutError
            if self._request.is_write and not self._in_doubt:
                limit.reschedule(max(self._deadline_s, began_s + self._rejection_s))
            result = await self._attempt(address)
            if isinstance(result, bytes):
                self._note_response(address, result)
                return result
            self._last_error = result
            if not isinstance(result, ApiError):
                self._replicas.leave_provisional(address)
            elif result.details.get("provisional") and not self._fallback:
                # The first replica that offers a provisional answer is asked again at the end of the round.
                self._fallback = address
                untried.append(address)
            else:
                self._note_rejection(result, took_s=self._now_s() - began_s)
            self._replicas.move_to_back(address)
        return None

    async def _attempt(self, address: str) -> bytes | SkerryError:
        """Return the response, or an error that may be retried. Raise an error that is final."""
        request, replicas, share_s = self._request, self._replicas, self._attempt_timeout_s(address)
        accept_provisional = len(replicas.addresses) == 1 or address in (replicas.provisional, self._fallback)
        target = request.target(accept_provisional=accept_provisional)
        was_in_doubt, began_s = self._in_doubt, self._now_s()
        try:
            async with asyncio.timeout(share_s + request.extra_s) as limit:
                extension = asyncio.create_task(self._extend_if_alive(address, limit, share_s))
                try:
                    return await self._exchange.send(request.method, address, target, self._data, self._note_sent)
                finally:
                    extension.cancel()
        except TimeoutError:
            return Unreachable(f"no response from {address} within {self._now_s() - began_s:.1f} s", hint=CHECK_HINT)
        except (ApiError, Unreachable, OutcomeUnknown) as error:
            if _is_final(error, was_in_doubt):
                if isinstance(error, ApiError):
                    error.repeated = was_in_doubt
                raise
            self._in_doubt = was_in_doubt or (request.is_write and error.outcome == "unknown")
            return error

    async def _extend_if_alive(self, address: str, limit: asyncio.Timeout, share_s: float) -> None:
        """Give an attempt more time if its replica passes a liveness check in the second half of its share."""
        alive_s = ALIVE_SHARE * self._timeout_s
        if alive_s <= share_s or self._fallback not in ("", address):
            return
        extended_s = self._now_s() + alive_s + self._request.extra_s
        await asyncio.sleep(self._request.extra_s + share_s / 2)
        with suppress(SkerryError):
            await self._exchange.send("GET", address, "/healthz")
            if not limit.expired():
                limit.reschedule(extended_s)

    def _note_sent(self) -> None:
        self._in_doubt = self._request.is_write

    def _attempt_timeout_s(self, address: str) -> float:
        count = len(self._replicas.addresses)
        share_s = self._timeout_s / count
        if self._fallback not in ("", address):  # a provisional answer is waiting
            share_s = min(share_s, PROVISIONAL_AFTER_S / max(1, count - 1))
        return max(ATTEMPT_S_MIN, share_s)

    def _note_response(self, address: str, response: bytes) -> None:
        if not self._request.prefers_quorum:
            return
        if msgspec.json.decode(response, type=_Provisional).provisional:
            self._replicas.provisional = address
        else:
            self._replicas.leave_provisional(address)

    def _note_rejection(self, rejection: ApiError, took_s: float) -> None:
        """Record a rejection that may be retried."""
        self._unreachable_rounds, self._last_rejection = 0, rejection
        # A long poll can be rejected at any time, so a longer duration predicts nothing.
        took_s = min(took_s, ALIVE_SHARE * self._timeout_s)
        self._rejection_s = max(self._rejection_s, took_s + ATTEMPT_S_MIN)
        if self._on_retry and not rejection.details.get("provisional"):
            self._on_retry(rejection)

    def _final_error(self) -> SkerryError:
        error = self._last_rejection or self._last_error
        if self._in_doubt:
            request_id = (self._request.body or {}).get("request_id")
            reason = error.message if error else "timed out"
            return OutcomeUnknown(
                f"the outcome is unknown; the request may have taken effect, or still may: {reason}",
                hint=f"retry with --request-id {request_id}" if request_id else "check the state before retrying",
                request_id=request_id,
            )
        waited_s, addresses = self._timeout_s + self._request.extra_s, ", ".join(self._replicas.addresses)
        return error or Unreachable(f"no response within {waited_s:g} s from {addresses}", hint=CHECK_HINT)


def _is_final(error: SkerryError, was_in_doubt: bool) -> bool:
    # During an upgrade, another version may normalize the same job differently and report a reused ID. Keep trying: a
    # replica of the original version knows the outcome.
    if was_in_doubt and error.code == "request-id-reused":
        return False
    return not error.retryable
