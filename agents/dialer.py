from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

import structlog

from agents.alone import alone
from agents.errors import NotAdmitted, SessionLost, SessionRejected
from agents.session import Host, Session, SessionTracer, dial
from cluster.network import Client, Network
from raft.errors import SkerryError
from raft.protocols import Dice

log = structlog.get_logger(__name__)

FATAL_REFUSALS = frozenset({"bad-token", "wrong-cluster", "protocol-version"})
"""Rejection codes that retrying cannot fix."""
PASSING_REFUSALS = frozenset(
    {"no-quorum", "not-leader", "outcome-unknown", "not-formed", "overloaded", "state-diverged"}
)
"""Rejection codes that clear up with another replica or a new leader."""
PAUSE_FIRST_S = 0.1
PAUSE_MAX_S = 3.0
STEP_S_MAX = 10.0
"""Hard limit on one connection attempt, in case a broken connection ignores the other timeouts."""
ROUNDS_REFUSED_MAX = 2
CONNECTIONS_MAX = 4


class Rotation:
    """Choose the next replica to dial and the backoff before dialing it. Does no I/O.

    Replicas are tried round-robin, and the backoff grows only after a whole round fails. The rotation gives up after
    `REJECTED_ROUNDS_MAX` rounds' worth of fatal rejections, but only if no replica ever accepted this process. One
    misconfigured replica therefore cannot stop a working agent.
    """

    def __init__(self, replicas: tuple[str, ...], dice: Dice) -> None:
        assert replicas, "an agent needs a replica to dial"
        self._configured = self._replicas = replicas
        self._dice = dice
        self._at = dice.below(len(replicas))
        self._failures = 0
        self._refusals = 0
        self._ever_accepted = False
        self._place_of: dict[str, int] = {}
        """Replica ID -> index of its address in `_replicas`."""

    @property
    def address(self) -> str:
        """The replica to dial now."""
        return self._replicas[self._at]

    def learn(self, added: tuple[str, ...]) -> None:
        """Append the addresses of replicas that joined the cluster after the agent was configured."""
        known = len(self._configured)
        self._replicas = (*self._configured, *(each for each in added if each not in self._configured))
        self._place_of = {replica: place for replica, place in self._place_of.items() if place < known}
        self._at %= len(self._replicas)

    def accepted(self, replica: str) -> None:
        """Record that `replica` accepted a session at the current address."""
        self._ever_accepted = True
        self._place_of[replica] = self._at

    def sent_to(self, replica: str) -> float:
        """Follow a redirect to `replica`, which owns this node, and return the backoff in seconds.

        If its address is unknown, pick the next address that is not known to belong to another replica.
        """
        pause_s = self.failed(fatal=False)
        known = self._place_of.get(replica)
        if known is None:
            others = self._place_of.values()
            rest = [(self._at + step) % len(self._replicas) for step in range(len(self._replicas))]
            known = next((place for place in rest if place not in others), self._at)
        self._at = known
        return pause_s

    def confirmed(self) -> None:
        """Reset the backoff after a confirmed heartbeat."""
        self._failures = 0

    def failed(self, *, fatal: bool) -> float:
        """Advance to the next replica after a failure, and return the backoff in seconds."""
        self._at = (self._at + 1) % len(self._replicas)
        self._refusals += 1 if fatal else 0
        rounds = self._failures // len(self._replicas)
        self._failures += 1
        longest = PAUSE_MAX_S if fatal else min(PAUSE_MAX_S, PAUSE_FIRST_S * 2 ** min(rounds, 16))
        return longest * (0.5 + self._dice.below(1001) / 2000)

    @property
    def hopeless(self) -> bool:
        """Whether the agent was never accepted and has had too many fatal rejections."""
        return not self._ever_accepted and self._refusals >= ROUNDS_REFUSED_MAX * len(self._replicas)


class Dialer:
    """Keep one session open, reconnecting to the next replica whenever it ends."""

    def __init__(
        self,
        replicas: tuple[str, ...],
        token: str,
        host: Host,
        tracer: SessionTracer,
        dice: Dice,
        network: Network,
    ) -> None:
        self._rotation = Rotation(replicas, dice)
        self._token = token
        self._host = host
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

    def learn(self, added: tuple[str, ...]) -> None:
        """See `ReplicaRotation.add_replicas`."""
        self._rotation.learn(added)

    async def run(self, *, heartbeat_s: float, confirm_timeout_s: float) -> None:
        """Keep a session open until cancelled, then send a goodbye.

        Raises:
            NotAdmitted: The cluster permanently rejects this agent. See `ReplicaRotation`.
        """
        async with self._network.client(connections_max=CONNECTIONS_MAX, reuse=False) as client:
            while True:
                pause_s = await alone(self._once(client, heartbeat_s, confirm_timeout_s))
                await asyncio.sleep(pause_s)

    async def _once(self, client: Client, heartbeat_s: float, confirm_timeout_s: float) -> float:
        """Dial and run one session. Return the backoff in seconds before the next one."""
        address = self._rotation.address
        session: Session | None = None
        try:
            session = await _bounded(dial(client, address, self._token, self._host, self._tracer), address)
            self._rotation.accepted(session.replica)
            self._session = session
            await session.run(heartbeat_s=heartbeat_s, confirm_timeout_s=confirm_timeout_s)
        except SessionRejected as error:
            return self._refused(address, error)
        except SessionLost as error:
            if session is None:
                self._tracer.emit("conn", peer=address, what="refused", why=error.message)
            owner = str(error.details.get("owner", ""))
            if owner:
                log.info("reconnecting", replica=owner, address=address, why=error.message)
                return self._rotation.sent_to(owner)
            log.warning("session lost" if session else "replica unreachable", address=address, why=error.message)
            return self._rotation.failed(fatal=False)
        finally:
            self._session = None
            if session is not None:
                await session.goodbye("agent ends the session")
        raise AssertionError("a session only ends by an exception")

    def _refused(self, address: str, error: SkerryError) -> float:
        code = str(error.details.get("refusal", error.code))
        fatal = code in FATAL_REFUSALS
        self._tracer.emit("conn", peer=address, what="refused", why=code)
        tell = log.warning if code in PASSING_REFUSALS else log.error
        tell("replica rejected this agent", address=address, code=code, why=error.message, hint=error.hint)
        pause_s = self._rotation.failed(fatal=fatal)
        if self._rotation.hopeless:
            raise NotAdmitted(
                f"no replica accepts this agent; {address} returned {code}: {error.message}",
                hint=error.hint,
                refusal=code,
            )
        return pause_s


async def _bounded(dialling: Coroutine[Any, Any, Session], address: str) -> Session:
    """Await a dial with a hard timeout. Raises SessionLost even if the dial ignores cancellation."""
    task = asyncio.ensure_future(dialling)
    try:
        done, _ = await asyncio.wait({task}, timeout=STEP_S_MAX)
    except asyncio.CancelledError:
        task.cancel()
        await asyncio.wait({task}, timeout=1.0)
        raise
    if not done:
        task.cancel()
        raise SessionLost(f"{address} did not answer within {STEP_S_MAX:g} s")
    return task.result()
