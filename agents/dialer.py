from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

import structlog

from agents.alone import run_in_task
from agents.errors import NotAdmitted, SessionLost, SessionRejected
from agents.session import SessionHandler, Session, SessionTracer, dial
from cluster.network import Client, Network
from raft.errors import SkerryError
from raft.protocols import Rng

log = structlog.get_logger(__name__)

FATAL_REJECTIONS = frozenset({"bad-token", "wrong-cluster", "protocol-version"})
"""Rejection codes that retrying cannot fix."""
TRANSIENT_REJECTIONS = frozenset(
    {"no-quorum", "not-leader", "outcome-unknown", "not-formed", "overloaded", "state-diverged"}
)
"""Rejection codes that clear up with another replica or a new leader."""
BACKOFF_INITIAL_S = 0.1
PAUSE_MAX_S = 3.0
DIAL_HARD_TIMEOUT_S = 10.0
"""Hard limit on one connection attempt, in case a broken connection ignores the other timeouts."""
REJECTED_ROUNDS_MAX = 2
CONNECTIONS_MAX = 4


class ReplicaRotation:
    """Choose the next replica to dial and the backoff before dialing it. Does no I/O.

    Replicas are tried round-robin, and the backoff grows only after a whole round fails. The rotation gives up after
    `REJECTED_ROUNDS_MAX` rounds' worth of fatal rejections, but only if no replica ever accepted this process. One
    misconfigured replica therefore cannot stop a working agent.
    """

    def __init__(self, replicas: tuple[str, ...], rng: Rng) -> None:
        assert replicas, "an agent needs a replica to dial"
        self._configured = self._replicas = replicas
        self._rng = rng
        self._index = rng.below(len(replicas))
        self._failures = 0
        self._rejections = 0
        self._ever_accepted = False
        self._index_of: dict[str, int] = {}
        """Replica ID -> index of its address in `_replicas`."""

    @property
    def address(self) -> str:
        """The replica to dial now."""
        return self._replicas[self._index]

    def add_replicas(self, added: tuple[str, ...]) -> None:
        """Append the addresses of replicas that joined the cluster after the agent was configured."""
        known = len(self._configured)
        self._replicas = (*self._configured, *(each for each in added if each not in self._configured))
        self._index_of = {replica: index for replica, index in self._index_of.items() if index < known}
        self._index %= len(self._replicas)

    def accepted(self, replica: str) -> None:
        """Record that `replica` accepted a session at the current address."""
        self._ever_accepted = True
        self._index_of[replica] = self._index

    def redirected(self, replica: str) -> float:
        """Follow a redirect to `replica`, which owns this node, and return the backoff in seconds.

        If its address is unknown, pick the next address that is not known to belong to another replica.
        """
        backoff_s = self.failed(fatal=False)
        known = self._index_of.get(replica)
        if known is None:
            others = self._index_of.values()
            rest = [(self._index + step) % len(self._replicas) for step in range(len(self._replicas))]
            known = next((index for index in rest if index not in others), self._index)
        self._index = known
        return backoff_s

    def confirmed(self) -> None:
        """Reset the backoff after a confirmed heartbeat."""
        self._failures = 0

    def failed(self, *, fatal: bool) -> float:
        """Advance to the next replica after a failure, and return the backoff in seconds."""
        self._index = (self._index + 1) % len(self._replicas)
        self._rejections += 1 if fatal else 0
        rounds = self._failures // len(self._replicas)
        self._failures += 1
        longest = PAUSE_MAX_S if fatal else min(PAUSE_MAX_S, BACKOFF_INITIAL_S * 2 ** min(rounds, 16))
        return longest * (0.5 + self._rng.below(1001) / 2000)

    @property
    def should_give_up(self) -> bool:
        """Whether the agent was never accepted and has had too many fatal rejections."""
        return not self._ever_accepted and self._rejections >= REJECTED_ROUNDS_MAX * len(self._replicas)


class Dialer:
    """Keep one session open, reconnecting to the next replica whenever it ends."""

    def __init__(
        self,
        replicas: tuple[str, ...],
        token: str,
        handler: SessionHandler,
        tracer: SessionTracer,
        rng: Rng,
        network: Network,
    ) -> None:
        self._rotation = ReplicaRotation(replicas, rng)
        self._token = token
        self._handler = handler
        self._tracer = tracer
        self._network = network
        self._session: Session | None = None

    @property
    def connected(self) -> bool:
        """Whether a session is currently open."""
        return self._session is not None

    def confirmed(self) -> None:
        """Reset the backoff after a confirmed heartbeat."""
        self._rotation.confirmed()

    def add_replicas(self, added: tuple[str, ...]) -> None:
        """See `ReplicaRotation.add_replicas`."""
        self._rotation.add_replicas(added)

    async def run(self, *, heartbeat_s: float, confirm_timeout_s: float) -> None:
        """Keep a session open until cancelled, then send a goodbye.

        Raises:
            NotAdmitted: The cluster permanently rejects this agent. See `ReplicaRotation`.
        """
        async with self._network.client(connections_max=CONNECTIONS_MAX, reuse=False) as client:
            while True:
                backoff_s = await run_in_task(self._run_session(client, heartbeat_s, confirm_timeout_s))
                await asyncio.sleep(backoff_s)

    async def _run_session(self, client: Client, heartbeat_s: float, confirm_timeout_s: float) -> float:
        """Dial and run one session. Return the backoff in seconds before the next one."""
        address = self._rotation.address
        session: Session | None = None
        try:
            session = await _with_hard_timeout(dial(client, address, self._token, self._handler, self._tracer), address)
            self._rotation.accepted(session.replica)
            self._session = session
            await session.run(heartbeat_s=heartbeat_s, confirm_timeout_s=confirm_timeout_s)
        except SessionRejected as error:
            return self._on_rejected(address, error)
        except SessionLost as error:
            if session is None:
                self._tracer.emit("conn", peer=address, what="refused", why=error.message)
            owner = str(error.details.get("owner", ""))
            if owner:
                log.info("reconnecting", replica=owner, address=address, why=error.message)
                return self._rotation.redirected(owner)
            log.warning("session lost" if session else "replica unreachable", address=address, why=error.message)
            return self._rotation.failed(fatal=False)
        finally:
            self._session = None
            if session is not None:
                await session.goodbye("agent ends the session")
        raise AssertionError("a session only ends by an exception")

    def _on_rejected(self, address: str, error: SkerryError) -> float:
        code = str(error.details.get("refusal", error.code))
        fatal = code in FATAL_REJECTIONS
        self._tracer.emit("conn", peer=address, what="refused", why=code)
        log_at_level = log.warning if code in TRANSIENT_REJECTIONS else log.error
        log_at_level("replica rejected this agent", address=address, code=code, why=error.message, hint=error.hint)
        backoff_s = self._rotation.failed(fatal=fatal)
        if self._rotation.should_give_up:
            raise NotAdmitted(
                f"no replica accepts this agent; {address} returned {code}: {error.message}",
                hint=error.hint,
                refusal=code,
            )
        return backoff_s


async def _with_hard_timeout(dialing: Coroutine[Any, Any, Session], address: str) -> Session:
    """Await a dial with a hard timeout. Raises SessionLost even if the dial ignores cancellation."""
    task = asyncio.ensure_future(dialing)
    try:
        done, _ = await asyncio.wait({task}, timeout=DIAL_HARD_TIMEOUT_S)
    except asyncio.CancelledError:
        task.cancel()
        await asyncio.wait({task}, timeout=1.0)
        raise
    if not done:
        task.cancel()
        raise SessionLost(f"{address} did not answer within {DIAL_HARD_TIMEOUT_S:g} s")
    return task.result()
