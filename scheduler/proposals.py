"""Getting a command committed, and a read confirmed, from any replica.

Owns: finding the leader, forwarding to it over the replica links, asking again while a
leader is elected, and honest outcomes.  Must not know: HTTP, sessions, or what a command does.

Every command is idempotent at apply (by request id, attempt or sequence), so an attempt whose
fate is unknown may be repeated through the next leader; only when the deadline passes does the
caller learn ``outcome: unknown``.  While no attempt can have had an effect it is ``not-done``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol, TypeVar

from msgspec import Struct

from cluster.errors import PeerError
from raft.errors import NotLeader, OutcomeUnknown, Overloaded, SkerryError
from raft.messages import UNREADABLE
from scheduler import forwarding
from scheduler.barriers import Barriers
from scheduler.commands import Command, encode
from scheduler.errors import RefusedByState
from scheduler.forwarding import Answer, ProposeCall, RemoteError, told

WAITING_MAX = 4096
"""Proposals, own and forwarded, that may wait here at once."""
LEADERLESS_S = 1.5
"""How long a call waits for somebody to lead: who runs out of time before he is answered is left in doubt."""
PAUSE_S = 0.025
PAUSE_S_MAX = 0.2
"""Between two tries while nothing announces another leader: twice as long each time."""
TIMEOUT_S_MAX = 60.0
"""Longest that a forwarded call may wait here."""

#: Codes after which another try, perhaps at another replica, is right.
TRY_AGAIN = frozenset({"not-leader", "no-quorum", "proposal-dropped", "peer-unreachable", "state-diverged"})

T = TypeVar("T")


class Applied(Struct, frozen=True):
    """A committed and applied command: where, and what the state answered.

    `in_doubt`: an earlier attempt of the same call may have been applied before.
    """

    index: int
    term: int
    result: Any
    in_doubt: bool = False

    def granted(self) -> Any:
        """The state's answer to what has an effect each time that it is asked.  Raises RefusedByState."""
        result = self.result
        if result.code:
            raise RefusedByState(result.code, result.message, result.hint, in_doubt=self.in_doubt)
        return result


class Committed(Protocol):
    """Where a proposal was committed, and what apply answered."""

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
        """What apply answered."""
        ...


class Consensus(Protocol):
    """What is needed of this replica's driver."""

    @property
    def leader(self) -> str | None:
        """The leader, as far as this replica knows."""
        ...

    async def propose(self, data: bytes, *, timeout_s: float) -> Committed:
        """Commit and apply `data`, when this replica leads."""
        ...

    async def read_index(self, *, timeout_s: float, wait_s: float = 0.0) -> int:
        """An index confirmed by a quorum round, begun within `wait_s`, and applied here, when this replica leads."""
        ...

    async def read_point(self, *, timeout_s: float) -> int:
        """A linearizable read point, applied here, whoever leads."""
        ...

    async def wait_applied(self, index: int, *, timeout_s: float) -> None:
        """Return once `index` is applied here."""
        ...


class Peers(Protocol):
    """What is needed of the links."""

    async def request(self, to: str, method: str, body: bytes, *, timeout_s: float) -> bytes:
        """Ask replica `to`; raises SkerryError with an honest outcome."""
        ...


class Proposals:
    """The door to the log from this replica.

    Args:
        node: this replica's id.
        consensus: its driver.
        term: the driver's present term.
        peers: links to the other replicas.
        encode_result, decode_result: a result of apply as bytes, and back.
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
    ) -> None:
        self._node = node
        self._consensus = consensus
        self._term = term
        self._peers = peers
        self._encode_result = encode_result
        self._decode_result = decode_result
        self._waiting = 0
        self._waiting_max = waiting_max
        self._changed = asyncio.Event()
        self._led: dict[asyncio.Timeout, str] = {}
        """Attempts under way, each with its leader."""
        self._barriers = Barriers(self._confirm)

    @property
    def waiting(self) -> int:
        """Proposals waiting here now."""
        return self._waiting

    @property
    def term(self) -> int:
        """To be named in calls to the leader of now."""
        return self._term()

    def check_term(self, called: int) -> None:
        """Raises NotLeader for a call that was held up until a later term; 0 = from an older program."""
        if called not in (0, self._term()):
            raise NotLeader("the call is of another term", hint="ask again shortly", leader=self._consensus.leader)

    def leader_changed(self) -> None:
        """To be called whenever role, term or known leader changed."""
        self._changed.set()
        self._changed = asyncio.Event()
        now = self._consensus.leader
        for led, leader in self._led.items():
            if now is not None and now != leader and not led.expired():
                led.reschedule(0)

    async def run(self) -> None:
        """Serve the read barriers until cancelled."""
        await self._barriers.run()

    async def propose(self, command: Command, *, timeout_s: float) -> Applied:
        """Commit and apply `command`, wherever the leader is.

        Raises:
            NotLeader, NoQuorum, ProposalDropped: no leader took it in time; not done.
            OutcomeUnknown: the deadline passed while its fate was open.
            SkerryError: the leader refused (overloaded, log-full, disk-full); not done.
        """
        data, in_doubt = encode(command), False

        async def attempt(leader: str, left_s: float) -> Applied:
            nonlocal in_doubt
            before, in_doubt = in_doubt, True  # until it is known that this one was not done
            try:
                if leader == self._node:
                    done = await self._consensus.propose(data, timeout_s=left_s)
                    return Applied(done.index, done.term, done.result, before)
                body = forwarding.encode_call(ProposeCall(data, int(left_s * 1000), self._term()))
                answer = await self.ask(leader, forwarding.PROPOSE, body, left_s)
                return Applied(answer.index, answer.term, self._decode_result(answer.result), before)
            except SkerryError as error:
                in_doubt = before or error.outcome == "unknown"
                raise

        with self._slot():
            return await self.through_leader(attempt, timeout_s)

    async def barrier(self, *, timeout_s: float) -> int:
        """A linearizable read point: an index confirmed after this call, and applied here.

        Raises:
            NoQuorum, NotLeader: nobody could confirm in time.
        """
        return await self._barriers.wait(timeout_s=timeout_s)

    async def serve(self, method: str, body: bytes) -> bytes:
        """Answer a forwarded ``propose``; it is never forwarded again."""
        try:
            answer = await self._serve_propose(body)
        except SkerryError as error:
            answer = forwarding.refusal(error)
        return forwarding.encode_answer(answer)

    # --- inside -------------------------------------------------------------------------------

    async def _serve_propose(self, body: bytes) -> Answer:
        call = decoded(forwarding.decode_propose, body)
        self.check_term(call.term)
        with self._slot():
            applied = await self._consensus.propose(call.data, timeout_s=seconds(call.timeout_ms))
        return Answer(applied.index, applied.term, self._encode_result(applied.result), None)

    async def _confirm(self, timeout_s: float) -> int:
        """One read point for all that wait, as soon as somebody leads."""

        async def attempt(_leader: str, left_s: float) -> int:
            return await self._consensus.read_point(timeout_s=left_s)

        return await self.through_leader(attempt, timeout_s, writes=False)

    async def ask(self, leader: str, method: str, body: bytes, timeout_s: float) -> Answer:
        """One forwarded call; raises what the other replica's answer says, or how it was not reached."""
        try:
            raw = await self._peers.request(leader, method, body, timeout_s=timeout_s)
        except PeerError as error:
            raise RemoteError(told(error)) from None
        try:
            return forwarding.decode_answer(raw)
        except UNREADABLE as error:
            raise OutcomeUnknown(f"{leader} answered {method} with garbage: {error}", leader=leader) from None

    async def through_leader(
        self, attempt: Callable[[str, float], Awaitable[T]], timeout_s: float, *, writes: bool = True
    ) -> T:
        """Try ``attempt(leader, seconds left)`` until it decides or the time is up; raises as `propose` does."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + timeout_s
        last: SkerryError | None = None
        unknown = False
        changed, pause_s = self._changed, PAUSE_S
        led_s = clock()  # when somebody was last known to lead, or the start
        while (left_s := deadline - clock()) > 0:
            if changed is not self._changed:
                changed, pause_s = self._changed, PAUSE_S
            leader = self._consensus.leader
            if leader is not None:
                try:
                    return await self._while_led(attempt(leader, left_s), leader)
                except SkerryError as error:
                    unknown = unknown or (writes and error.outcome == "unknown")
                    last = error
                    if error.outcome != "unknown" and error.code not in TRY_AGAIN:
                        break
                led_s, wait_s = clock(), pause_s
            else:
                wait_s = left_s if unknown else led_s + LEADERLESS_S - clock()
                if wait_s <= 0:
                    break
            await self._pause(changed, max(0.0, min(wait_s, deadline - clock())))
            pause_s = min(2 * pause_s, PAUSE_S_MAX)
        if unknown:
            raise OutcomeUnknown(
                f"not known within {timeout_s:g} s whether it took effect" + (f": {last.message}" if last else ""),
                hint="ask again with the same request id",
                leader=self._consensus.leader,
            ) from last
        raise last or NotLeader(
            f"no leader was elected within {min(timeout_s, LEADERLESS_S):g} s",
            hint="a majority of the replicas must run and reach each other; see `skerry status`",
            leader=None,
        )

    async def _while_led(self, attempt: Awaitable[T], leader: str) -> T:
        """Await `attempt`, but give it up (outcome unknown) once another leader is known."""
        led = asyncio.timeout(None)  # `leader_changed` lets it run out
        self._led[led] = leader
        try:
            async with led:
                return await attempt
        except TimeoutError:
            if not led.expired():
                raise
            now = self._consensus.leader
            raise OutcomeUnknown(f"{leader} was replaced by {now} meanwhile", leader=now) from None
        finally:
            del self._led[led]

    async def _pause(self, event: asyncio.Event, timeout_s: float) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                await event.wait()
        except TimeoutError:
            pass

    @contextmanager
    def _slot(self) -> Iterator[None]:
        if self._waiting >= self._waiting_max:
            raise Overloaded(
                f"{self._waiting} proposals wait at replica {self._node} already", hint="slow down and ask again"
            )
        self._waiting += 1
        try:
            yield
        finally:
            self._waiting -= 1


class BadCall(SkerryError):
    """Another replica sent a call that cannot be read."""

    code = "bad-call"


def decoded(decode: Callable[[bytes], T], body: bytes) -> T:
    """A forwarded call's body; raises BadCall."""
    try:
        return decode(body)
    except UNREADABLE as error:
        raise BadCall(f"a forwarded call cannot be read: {error}") from None


def seconds(timeout_ms: int) -> float:
    """How long a forwarded call may take here."""
    return min(max(timeout_ms, 0) / 1000, TIMEOUT_S_MAX)
