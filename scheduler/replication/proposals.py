"""Commit commands and serve linearizable reads from any replica.

A follower forwards proposals to the leader and retries across elections. Most commands are idempotent at apply (by
request ID, attempt or sequence number), so an attempt with an unknown outcome can be repeated through the next leader.
The exceptions are in `OVERWRITES`.
If the deadline passes, the error has ``outcome: unknown``, or ``not-done`` when no attempt can have taken effect.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from math import inf
from typing import Any, Generic, Protocol, TypeVar

import msgspec
from msgspec import Struct

from cluster.errors import NoQuorum, OutcomeUnknown, PeerError, SkerryError
from cluster.serialization.decoding import DECODE_ERRORS
from raft.errors import NotLeader, Overloaded
from scheduler.errors import CommandRejected
from scheduler.model import commands
from scheduler.model.commands import Command, encode
from scheduler.model.types import ShortText

QUEUED_MAX = 16_384
ROUNDS_MAX = 32
RESPONSES_PER_ITERATION = 64
"""Responses of a batch that are delivered in one event loop iteration. Each may write to an agent's socket."""

RequestT = TypeVar("RequestT")
ResponseT = TypeVar("ResponseT")

ROUND_S = 1.5
"""Timeout of one quorum round. All callers in a failed round get its error."""
ROUND_GAP_S = 0.05

PROPOSE = "propose"

WAITING_MAX = 4096
"""Maximum number of pending proposals, local and forwarded."""
LEADERLESS_S = 1.5
"""How long a request waits for a leader. It is short, so that the client gets a definite error before it times out."""
PAUSE_S = 0.025
PAUSE_S_MAX = 0.2
"""Upper bound of the retry delay, which doubles until the leader changes."""
TIMEOUT_S_MAX = 60.0
"""Upper bound of a forwarded request's timeout."""

# Error codes that call for a retry, possibly at another replica.
RETRYABLE_CODES = frozenset(
    {"not-leader", "no-quorum", "proposal-dropped", "peer-unreachable", "state-diverged", "upgrading"}
)

OVERWRITES = (
    commands.PutObject,
    commands.RemoveObject,
    commands.PutService,
    commands.RemoveService,
    commands.PutRoute,
    commands.RemoveRoute,
    commands.PutNetworkPolicy,
    commands.RemoveNetworkPolicy,
    commands.SetSite,
    commands.RemoveSite,
    commands.SetNodeFacts,
    commands.SetProfile,
    commands.SetLearnedPolicy,
    commands.SetNamespace,
    commands.SetPool,
    commands.RemovePool,
    commands.SetNodeLabels,
    commands.SetNodeTaints,
    commands.SetNodeImages,
    commands.SetNodeState,
    commands.RemoveNode,
    commands.RemoveVolume,
    commands.PurgeJob,
    commands.ChangeMember,
    commands.AdoptVolume,
    commands.RevokeIdentity,
)
"""Commands that set or remove a value, and carry nothing by which apply could recognise a repetition.

If a first attempt took effect, a second one would undo whatever was written in between. So they are not repeated after
an unknown outcome. Wrapped in `Once`, they are.
"""

T = TypeVar("T")


def is_repeatable(command: Command) -> bool:
    """Return whether a command may be proposed again after an attempt with an unknown outcome."""
    return not isinstance(command, OVERWRITES)


class Batcher(Generic[RequestT, ResponseT]):
    """Batch concurrent requests into shared round trips.

    A request joins the next round, never a running one, because its response must be determined after it was made. The
    next round starts when one ends, or after `gap_s` if the last one hangs.

    Args:
        execute: Runs one round and returns the responses in request order. Its errors go to every caller.
        gap_s: Delay before the next round starts while one is still running.
        batch_max: Maximum number of requests per round.
        interval_s: Returns the minimum time between the starts of two rounds, unless a full batch is waiting.
    """

    def __init__(
        self,
        execute: Callable[[Sequence[RequestT]], Awaitable[Sequence[ResponseT]]],
        *,
        gap_s: float,
        batch_max: int = QUEUED_MAX,
        interval_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._interval_s = interval_s
        self._execute = execute
        self._gap_s = gap_s
        self._batch_max = batch_max
        self._waiting: dict[Callable[[ResponseT | SkerryError], None], RequestT] = {}
        self._group: asyncio.TaskGroup | None = None
        self._running = 0
        self._started_s = -inf
        self._timer: asyncio.TimerHandle | None = None

    async def submit(self, request: RequestT) -> ResponseT:
        """Return the response from a round that starts after this call.

        Raises:
            SkerryError: The round failed, or too many requests are queued.
        """
        future: asyncio.Future[ResponseT] = asyncio.get_running_loop().create_future()

        def done(result: ResponseT | SkerryError) -> None:
            if future.cancelled():
                return
            if isinstance(result, SkerryError):
                future.set_exception(result)
            else:
                future.set_result(result)

        self.add(request, done)
        try:
            return await future
        finally:
            self._waiting.pop(done, None)  # a cancelled request need not be sent

    def add(self, request: RequestT, done: Callable[[ResponseT | SkerryError], None]) -> None:
        """Like `submit`, but without a task: pass the response or the error to `done`.

        `done` must not raise, and must differ from that of every other waiting request.
        """
        if len(self._waiting) >= QUEUED_MAX:
            done(Overloaded("too many requests are waiting for a quorum", hint="retry later, or use another replica"))
            return
        self._waiting[done] = request
        if self._running:
            self._start_soon()
        elif self._timer is None or len(self._waiting) >= self._batch_max:
            self._start_after_interval()

    async def run(self) -> None:
        """Run rounds until cancelled."""
        async with asyncio.TaskGroup() as self._group:
            try:
                self._start()  # serve requests that are already queued
                await asyncio.get_running_loop().create_future()
            finally:
                self._group = None

    def _start(self) -> None:
        """Start the next round if requests are queued. Requests can join it until its task first runs."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._waiting and self._group is not None and self._running < ROUNDS_MAX:
            self._running += 1
            self._started_s = asyncio.get_running_loop().time()
            self._group.create_task(self._round())

    def _start_after_interval(self) -> None:
        loop = asyncio.get_running_loop()
        due_s = self._started_s + self._interval_s()
        if not 0 < len(self._waiting) < self._batch_max or due_s <= loop.time():
            self._start()
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer = loop.call_at(due_s, self._start)

    def _start_soon(self) -> None:
        """Schedule the next round in case no running one ends."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_at(
                self._started_s + max(self._gap_s, self._interval_s()), self._start
            )

    async def _round(self) -> None:
        callbacks = list(islice(self._waiting, self._batch_max))
        requests = [self._waiting.pop(done) for done in callbacks]
        if self._waiting:
            self._start_soon()
        try:
            responses = await self._execute(requests) if requests else ()
        except SkerryError as error:
            for done in callbacks:
                done(error)
        else:
            for count, (done, response) in enumerate(zip(callbacks, responses, strict=True), 1):
                done(response)
                if count % RESPONSES_PER_ITERATION == 0:
                    await asyncio.sleep(0)
        finally:
            self._running -= 1
            self._start_after_interval()


class ReadBarriers:
    """Share one ReadIndex quorum round among concurrent linearizable reads.

    A caller only joins a round that starts after its request (Raft dissertation §6.4).

    Args:
        confirm: Runs one round with the given timeout in seconds, and returns the confirmed, locally applied index.
    """

    def __init__(self, confirm: Callable[[float], Awaitable[int]]) -> None:
        self._confirm = confirm
        self._rounds = Batcher(self._round, gap_s=ROUND_GAP_S)

    async def wait(self, *, timeout_s: float) -> int:
        """Return a locally applied index that was confirmed by a round started after this call.

        Raises:
            NoQuorum: No majority confirmed within `timeout_s`.
            SkerryError: The round failed.
        """
        try:
            async with asyncio.timeout(timeout_s):
                return await self._rounds.submit(None)
        except TimeoutError:
            raise NoQuorum(
                f"no majority confirmed the read within {timeout_s:g} s",
                hint="a majority of replicas must run and reach each other; `?stale=true` reads unconfirmed state",
            ) from None

    async def run(self) -> None:
        """Serve waiting callers until cancelled."""
        await self._rounds.run()

    async def _round(self, callers: Sequence[None]) -> Sequence[int]:
        return [await self._confirm(ROUND_S)] * len(callers)


class ProposeRequest(Struct, frozen=True, gc=False, array_like=True):
    """A request to commit and apply `data` within `timeout_ms`.

    `term` is the leader's term as the sender knows it. A request from another term is stale: its sender has retried
    since, and may have sent later requests. `request_id` is the client's, if any, and serves only the trace.
    """

    data: bytes
    timeout_ms: int
    term: int
    request_id: ShortText = ""


class Failure(Struct, frozen=True, gc=False, array_like=True):
    """A `SkerryError` on the wire."""

    code: str
    message: str
    hint: str
    retryable: bool
    outcome: str
    details: dict[str, Any]


class LeaderResponse(Struct, frozen=True, gc=False, array_like=True):
    """The log position of a committed command and its encoded result, or the failure."""

    index: int
    term: int
    result: bytes
    failure: Failure | None


class RemoteError(SkerryError):
    """An error from another replica, with its original code and outcome."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.message, hint=failure.hint, **failure.details)
        self.code = failure.code  # type: ignore[misc]  # set per instance
        self.retryable = failure.retryable  # type: ignore[misc]
        self.outcome = failure.outcome  # type: ignore[misc]


_encoder = msgspec.msgpack.Encoder(enc_hook=str)
_propose_decoder = msgspec.msgpack.Decoder(ProposeRequest)
_response_decoder = msgspec.msgpack.Decoder(LeaderResponse)


def encode_request(request: Struct) -> bytes:
    """Encode a request."""
    return _encoder.encode(request)


def encode_response(response: LeaderResponse) -> bytes:
    """Encode a response."""
    return _encoder.encode(response)


def error_response(error: SkerryError) -> LeaderResponse:
    """Wrap an error in a response."""
    failure = Failure(error.code, error.message, error.hint, error.retryable, error.outcome, error.details)
    return LeaderResponse(0, 0, b"", failure)


def peer_failure(error: PeerError) -> Failure:
    """Extract the peer's own code and outcome from a transport error."""
    return Failure(error.peer_code, error.message, error.hint, error.peer_retryable, error.peer_outcome, error.details)


def decode_response(body: bytes) -> LeaderResponse:
    """Decode a response, raising the error it carries, if any.

    Raises:
        RemoteError: The other replica rejected the request.
        msgspec.DecodeError, msgspec.ValidationError: The body is malformed.
    """
    response = _response_decoder.decode(body)
    if response.failure is not None:
        raise RemoteError(response.failure)
    return response


class Applied(Struct, frozen=True):
    """The log position and result of an applied command.

    `in_doubt` is true if an earlier attempt of the same request may have been applied too.
    """

    index: int
    term: int
    result: Any
    in_doubt: bool = False

    def checked_result(self) -> Any:
        """Return the result, or raise CommandRejected if the state machine rejected the command."""
        result = self.result
        if result.code:
            raise CommandRejected(result.code, result.message, result.hint, in_doubt=self.in_doubt)
        return result


class Committed(Protocol):
    """The log position and result of a committed proposal."""

    @property
    def index(self) -> int:
        """Log index."""
        ...

    @property
    def term(self) -> int:
        """Term of the entry."""
        ...

    @property
    def result(self) -> Any:
        """The result of applying the entry."""
        ...


class Consensus(Protocol):
    """The subset of the Raft driver that the scheduler uses."""

    @property
    def leader(self) -> str | None:
        """The leader, as far as this replica knows."""
        ...

    async def propose(self, data: bytes, *, timeout_s: float, label: str = "") -> Committed:
        """Commit and apply `data`. Leader only."""
        ...

    async def confirm_leadership(self, *, timeout_s: float, wait_s: float = 0.0) -> int:
        """Like `read_index`, but do not wait for apply."""
        ...

    async def read_index(self, *, timeout_s: float, wait_s: float = 0.0) -> int:
        """Return a locally applied index confirmed by a quorum round that starts within `wait_s`. Leader only."""
        ...

    async def linearizable_read(self, *, timeout_s: float) -> int:
        """Wait for a linearizable read point to be applied locally. Works on any replica."""
        ...

    async def wait_applied(self, index: int, *, timeout_s: float) -> None:
        """Return once `index` is applied here."""
        ...


class Peers(Protocol):
    """The subset of the peer transport that the scheduler uses."""

    async def request(self, to: str, method: str, body: bytes, *, timeout_s: float) -> bytes:
        """Send an RPC to replica `to`. A SkerryError's outcome says whether it may have taken effect."""
        ...


class Proposer(Protocol):
    """What other components need from `Proposals`."""

    async def propose(self, command: Command, *, timeout_s: float) -> Applied:
        """Commit and apply a command through the leader."""
        ...

    async def barrier(self, *, timeout_s: float) -> int:
        """Wait for a linearizable read point to be applied locally, and return its index."""
        ...


class Proposals:
    """Propose commands and run read barriers, whichever replica is the leader.

    Args:
        node: This replica's ID.
        consensus: The local Raft driver.
        term: Returns the current Raft term.
        peers: The transport to the other replicas.
        encode_result, decode_result: The codec for apply results.
        slack_s: Returns the time to add to every timeout for network latency.
        commit_wait: On the leader, delays a result that has a ``timestamp_us``, given that timestamp.
        on_forward: Called with a client's request ID and the leader, when the request is sent there.
    """

    def __init__(
        self,
        *,
        node: str,
        consensus: Consensus,
        term: Callable[[], int],
        peers: Peers,
        encode_result: Callable[[Any], bytes],
        decode_result: Callable[[bytes], Any],
        waiting_max: int = WAITING_MAX,
        slack_s: Callable[[], float] = lambda: 0.0,
        commit_wait: Callable[[int], Awaitable[None]] | None = None,
        on_forward: Callable[[str, str], object] = lambda request_id, leader: None,
    ) -> None:
        self._commit_wait = commit_wait
        self._on_forward = on_forward
        self._slack_s = slack_s
        self._node = node
        self._consensus = consensus
        self._term = term
        self._peers = peers
        self._encode_result = encode_result
        self._decode_result = decode_result
        self._waiting = 0
        self._waiting_max = waiting_max
        self._changed = asyncio.Event()
        self._attempts: dict[asyncio.Timeout, str] = {}
        """Running attempts, each with the leader it was sent to."""
        self._barriers = ReadBarriers(self._confirm)

    @property
    def waiting(self) -> int:
        """The number of pending proposals."""
        return self._waiting

    @property
    def term(self) -> int:
        """The term to send with requests to the current leader."""
        return self._term()

    def check_term(self, request_term: int) -> None:
        """Raise NotLeader for a delayed request from another term."""
        if request_term != self._term():
            raise NotLeader("the request is from another term", hint="retry shortly", leader=self._consensus.leader)

    def leader_changed(self) -> None:
        """Handle a change of role, term or leader: abort the attempts sent to a former leader."""
        self._changed.set()
        self._changed = asyncio.Event()
        current = self._consensus.leader
        for timeout, leader in self._attempts.items():
            if current is not None and current != leader and not timeout.expired():
                timeout.reschedule(0)

    async def run(self) -> None:
        """Serve the read barriers until cancelled."""
        await self._barriers.run()

    async def propose(self, command: Command, *, timeout_s: float) -> Applied:
        """Commit and apply `command` through the leader.

        Raises:
            NotLeader, NoQuorum, ProposalDropped: No leader accepted it in time. It had no effect.
            OutcomeUnknown: The deadline passed and it may have taken effect.
            SkerryError: The leader rejected it (overloaded, log-full, disk-full). It had no effect.
        """
        data, in_doubt = encode(command), False
        request_id: str = getattr(command, "request_id", "")

        async def attempt(leader: str, left_s: float) -> Applied:
            nonlocal in_doubt
            was_in_doubt, in_doubt = in_doubt, True  # until this attempt is known to have had no effect
            try:
                if leader == self._node:
                    done = await self._commit(data, left_s, request_id)
                    return Applied(done.index, done.term, done.result, in_doubt=was_in_doubt)
                if request_id:
                    self._on_forward(request_id, leader)
                body = encode_request(ProposeRequest(data, int(left_s * 1000), self._term(), request_id))
                response = await self.call_leader(leader, PROPOSE, body, left_s)
                result = self._decode_result(response.result)
                return Applied(response.index, response.term, result, in_doubt=was_in_doubt)
            except SkerryError as error:
                in_doubt = was_in_doubt or error.outcome == "unknown"
                raise

        with self._count_pending():
            return await self.through_leader(attempt, timeout_s, repeatable=is_repeatable(command))

    async def barrier(self, *, timeout_s: float) -> int:
        """Return a linearizable read point: an index confirmed after this call and applied locally.

        Raises:
            NoQuorum, NotLeader: The read could not be confirmed in time.
        """
        return await self._barriers.wait(timeout_s=timeout_s + self._slack_s())

    async def serve(self, sender: str, body: bytes) -> bytes:
        """Handle a forwarded ``propose`` RPC. It is never forwarded again."""
        try:
            response = await self._serve_propose(body)
        except SkerryError as error:
            response = error_response(error)
        return encode_response(response)

    async def _serve_propose(self, body: bytes) -> LeaderResponse:
        request = decode_rpc(_propose_decoder.decode, body)
        self.check_term(request.term)
        with self._count_pending():
            applied = await self._commit(request.data, timeout_seconds(request.timeout_ms), request.request_id)
        return LeaderResponse(applied.index, applied.term, self._encode_result(applied.result), None)

    async def _commit(self, data: bytes, timeout_s: float, request_id: str) -> Committed:
        """Commit as the leader. Commit wait happens here, because another replica's clock could double it."""
        done = await self._consensus.propose(data, timeout_s=timeout_s, label=request_id)
        if self._commit_wait is not None and (timestamp_us := getattr(done.result, "timestamp_us", 0)):
            await self._commit_wait(timestamp_us)
        return done

    async def _confirm(self, timeout_s: float) -> int:
        """Get one read point for a batch of readers, waiting for a leader if necessary."""

        async def attempt(_leader: str, left_s: float) -> int:
            return await self._consensus.linearizable_read(timeout_s=left_s)

        return await self.through_leader(attempt, timeout_s, writes=False)

    async def call_leader(self, leader: str, method: str, body: bytes, timeout_s: float) -> LeaderResponse:
        """Send one RPC to the leader. Raises the leader's error or a transport error."""
        try:
            raw = await self._peers.request(leader, method, body, timeout_s=timeout_s)
        except PeerError as error:
            raise RemoteError(peer_failure(error)) from None
        try:
            return decode_response(raw)
        except DECODE_ERRORS as error:
            raise OutcomeUnknown(f"{leader} sent a malformed {method} response: {error}", leader=leader) from None

    async def through_leader(
        self,
        attempt: Callable[[str, float], Awaitable[T]],
        timeout_s: float,
        *,
        writes: bool = True,
        repeatable: bool = True,
    ) -> T:
        """Retry ``attempt(leader, seconds_left)`` until it has a final result or times out. Raises like `propose`.

        Unless the request is `repeatable`, an unknown outcome is final.
        """
        clock = asyncio.get_running_loop().time
        timeout_s += self._slack_s()
        deadline = clock() + timeout_s
        last_error: SkerryError | None = None
        in_doubt = False  # whether any attempt so far may have taken effect
        changed, pause_s = self._changed, PAUSE_S
        leader_seen_s = clock()  # when a leader was last known, or the start
        while (left_s := deadline - clock()) > 0:
            if changed is not self._changed:  # `leader_changed` has replaced the event, so restart the backoff
                changed, pause_s = self._changed, PAUSE_S
            leader = self._consensus.leader
            if leader is not None:
                try:
                    return await self._while_leader(attempt(leader, left_s), leader)
                except SkerryError as error:
                    in_doubt = in_doubt or (writes and error.outcome == "unknown")
                    last_error = error
                    if in_doubt and not repeatable:
                        hint = "check whether the change was made, and otherwise make it again"
                        raise OutcomeUnknown(f"the outcome is unknown: {error.message}", hint=hint) from error
                    if error.outcome != "unknown" and error.code not in RETRYABLE_CODES:
                        break
                leader_seen_s, wait_s = clock(), pause_s
            else:
                # Without a leader, fail early so that the client can try another replica. A write in doubt waits until
                # the deadline instead, because only a new leader can settle its outcome.
                wait_s = left_s if in_doubt else leader_seen_s + LEADERLESS_S - clock()
                if wait_s <= 0:
                    break
            with suppress(TimeoutError):
                async with asyncio.timeout(max(0.0, min(wait_s, deadline - clock()))):
                    await changed.wait()
            pause_s = min(2 * pause_s, PAUSE_S_MAX)
        if in_doubt:
            raise OutcomeUnknown(
                f"the outcome is still unknown after {timeout_s:g} s"
                + (f": {last_error.message}" if last_error else ""),
                hint="retry with the same request id",
                leader=self._consensus.leader,
            ) from last_error
        raise last_error or NotLeader(
            f"no leader was elected within {min(timeout_s, LEADERLESS_S):g} s",
            hint="a majority of the replicas must run and reach each other; see `skerry status`",
            leader=None,
        )

    async def _while_leader(self, attempt: Awaitable[T], leader: str) -> T:
        """Await `attempt`, but abort it with an unknown outcome once another leader is known."""
        timeout = asyncio.timeout(None)  # `leader_changed` makes it expire
        self._attempts[timeout] = leader
        try:
            async with timeout:
                return await attempt
        except TimeoutError:
            if not timeout.expired():
                raise
            current = self._consensus.leader
            raise OutcomeUnknown(f"{leader} was replaced by {current} meanwhile", leader=current) from None
        finally:
            del self._attempts[timeout]

    @contextmanager
    def _count_pending(self) -> Iterator[None]:
        if self._waiting >= self._waiting_max:
            raise Overloaded(
                f"replica {self._node} already has {self._waiting} pending proposals", hint="slow down and retry"
            )
        self._waiting += 1
        try:
            yield
        finally:
            self._waiting -= 1


class BadRpc(SkerryError):
    """Another replica sent a malformed RPC."""

    code = "bad-call"


def decode_rpc(decode: Callable[[bytes], T], body: bytes) -> T:
    """Decode the body of a forwarded request. Raises BadRpc."""
    try:
        return decode(body)
    except DECODE_ERRORS as error:
        raise BadRpc(f"malformed forwarded request: {error}") from None


def timeout_seconds(timeout_ms: int) -> float:
    """Convert a forwarded request's timeout to seconds, capped at `TIMEOUT_S_MAX`."""
    return min(max(timeout_ms, 0) / 1000, TIMEOUT_S_MAX)
