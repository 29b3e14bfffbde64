"""Notice that the cluster has lost committed entries, and halt writes until a new generation begins.

Raft cannot notice that a majority of its disks was reverted to a snapshot. It would use the same indexes again, and so
the same epochs and fencing tokens. Nodes and intact replicas are *witnesses*: each knows a committed position of the
log. A node presents it in every hello, and a replica to every new leader.

A false alarm would be an outage, so only proof counts:

- Only the leader decides, once it is certain that its log must have the position (Leader Completeness).
- Positions are signed with a key that nodes lack. A node can withhold or replay one, but cannot invent one.
- Positions of earlier generations are ignored, because a restore loses entries on purpose.

A position has the log's prefix hash, because a reverted log soon reaches the same index and the same term again.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Callable
from functools import lru_cache
from math import inf
from typing import Final

from msgspec import Struct

from cluster.errors import NoQuorum, SkerryError
from cluster.runtime.clock import Wakeup
from cluster.telemetry.log import Logger
from cluster.trace_codes import NoteCode
from raft.core.events import Role
from raft.node.driver import Driver
from scheduler.errors import LogReverted
from scheduler.model import commands
from scheduler.model.agent_protocol import LogPosition
from scheduler.protocols import Trace
from scheduler.replication.proposals import ROUND_S, Proposer
from scheduler.replication.rpc import Replicas, Rpc
from scheduler.state import ClusterState

CHECK_POSITION: Final = "check-position"
SIGNATURE_BYTES: Final = 16
PROPOSE_S: Final = 5.0
RETRY_S: Final = 1.0
WITNESS_WAIT_S: Final = 4.0
"""How long a replica that has just started grants no lock unless it hears a node. Agents redial at least every 3 s."""

_MAY_GRANT_LOCKS: Final = (commands.AcquireLock, commands.ReleaseLock, commands.EndSessions)


class PositionCheck(Struct, frozen=True, array_like=True):
    """Asks the leader whether it has lost a position. `term` is the current term of a replica, and 0 for a node."""

    witness: str
    position: LogPosition
    term: int = 0


class RevertGuard:
    """Issue and check positions on one replica.

    Args:
        secret: The source of the signing key. It must be the same on all replicas, and unknown to nodes.
        now_s: Monotonic seconds.
    """

    def __init__(
        self,
        *,
        driver: Driver,
        state: ClusterState,
        replicas: Replicas,
        proposer: Proposer,
        secret: str,
        cluster_name: str,
        now_s: Callable[[], float],
        trace: Trace,
        log: Logger,
    ) -> None:
        self._driver = driver
        self._core = driver.core
        self._state = state
        self._proposer = proposer
        self._key = _signing_key(secret, cluster_name)
        self._now_s = now_s
        self._trace = trace
        self._log = log
        self._rpc: Rpc[PositionCheck, bool] = replicas.add_rpc(CHECK_POSITION, PositionCheck, bool, self._is_lost)
        self._position: LogPosition | None = None
        self._unchecked: LogPosition | None = None
        """This replica's position, until a new leader has checked it."""
        self._local_witness = ""
        """Halts this replica even if `RecordRevert` cannot be committed or applied, because the logs conflict."""
        self._is_recorded = self._is_announced = False
        self._woken = Wakeup()
        self._witnesses_due_s = inf if self._core.last_index else -inf
        self._last_index_at_start = self._core.last_index

    @property
    def _witness(self) -> str:
        return self._state.store.revert_witness or self._local_witness

    def is_halted(self) -> bool:
        """Return whether the log is known to have gone back. Agents then get leases, but no desired state."""
        return bool(self._witness)

    @property
    def alert(self) -> str:
        """The alert for operators, or ""."""
        if not self._witness:
            return ""
        error = LogReverted.seen_by(self._witness)
        return f"{error.message}; {error.hint}"

    def position(self) -> LogPosition | None:
        """Return the committed position, if any. There is none after a revert, so that nodes keep their proof."""
        index, configuration = self._core.commit_index, self._core.configuration
        if not index or configuration is None or self._witness:
            return None
        if self._position is None or self._position.index != index:
            statement = configuration.generation, index, self._core.log.hash_at(index)
            self._position = LogPosition(*statement, self._sign(*statement))
        return self._position

    async def check_node(self, node: str, position: LogPosition | None) -> None:
        """Halt if the cluster has lost a node's position. Raises SkerryError if the leader cannot be asked."""
        if position is None or self._witness or not self._lacks(position):
            return
        if self._is_authentic(position):
            await self._ask_leader(PositionCheck(f"node {node}", position))
        else:
            self._log.warning("ignoring a log position with an invalid signature", node=node)

    def check_command(self, command: commands.Command, *, has_heard_node: bool) -> None:
        """Raise SkerryError if the leader must not append a command now."""
        if self._witness and not commands.is_allowed_after_revert(command):
            raise LogReverted.seen_by(self._witness)
        # An epoch reaches a node only after its hello, but a client could get a lock before any witness has spoken.
        inner = command.command if isinstance(command, commands.Once) else command
        if not has_heard_node and isinstance(inner, _MAY_GRANT_LOCKS) and self._awaits_witness():
            raise NoQuorum("the leader has just started, and waits for a node to confirm its log", hint="retry shortly")

    def leader_changed(self) -> None:
        """Handle a change of role, term or leader."""
        if self._core.leader is None:
            return
        self._witnesses_due_s = min(self._witnesses_due_s, self._now_s() + WITNESS_WAIT_S)
        self._unchecked = self._unchecked or self.position()  # now, before the leader's snapshot can replace the log
        self._woken.set()

    def applied(self, index: int) -> None:
        """Log and trace the halt once the state has it."""
        if self._state.store.revert_witness and not self._is_announced:
            self._is_recorded = self._is_announced = True
            self._log.error(self.alert, code=LogReverted.code)
            self._trace.emit("note", code=NoteCode.LOG_REVERTED, text=self.alert, index=index)

    async def run(self) -> None:
        """Present this replica's position to each new leader, and commit a halt, until cancelled."""
        while True:
            await self._woken.wait()
            position, self._unchecked = self._unchecked, None
            try:
                if position is not None and not self._witness:
                    await self._ask_leader(PositionCheck(f"replica {self._core.id}", position, self._core.term))
                if self._local_witness and not self._is_recorded:
                    await self._proposer.propose(commands.RecordRevert(self._local_witness), timeout_s=PROPOSE_S)
                    self._is_recorded = True
            except SkerryError:
                self._unchecked = self._unchecked or position
                await self._woken.wait(RETRY_S)
                self._woken.set()

    def _awaits_witness(self) -> bool:
        if self._now_s() >= self._witnesses_due_s:
            return False
        return self._state.index < self._last_index_at_start or bool(self._state.store.nodes.slot_of)

    async def _ask_leader(self, check: PositionCheck) -> None:
        if await self._rpc.ask_leader(check):
            self._halt(check.witness)

    async def _is_lost(self, check: PositionCheck) -> bool:
        """Decide as the leader. Raises NotLeader or NoQuorum."""
        # The leader of the witness's own term has all that the witness saw committed. Any other may have been deposed,
        # so it needs a quorum round. A read lease would not do, because it relies on clocks.
        if self._core.role is not Role.LEADER or self._core.term != check.term:
            await self._driver.read_index(timeout_s=ROUND_S)
        if not self._lacks(check.position):
            return False
        self._halt(check.witness)
        return True

    def _halt(self, witness: str) -> None:
        self._local_witness = self._local_witness or witness
        self._woken.set()

    def _lacks(self, position: LogPosition) -> bool:
        """Return whether the local log ends before a position or differs there. A compacted one cannot be compared."""
        log, configuration = self._core.log, self._core.configuration
        generation = configuration.generation if configuration else 0
        if position.generation != generation:
            return position.generation > generation
        if position.index < log.base_index:
            return False
        return position.index > log.last_index or log.hash_at(position.index) != position.prefix_hash

    def _is_authentic(self, position: LogPosition) -> bool:
        expected = self._sign(position.generation, position.index, position.prefix_hash)
        return hmac.compare_digest(position.signature, expected)

    def _sign(self, generation: int, index: int, prefix_hash: int) -> bytes:
        cluster_id = self._core.configuration.cluster_id if self._core.configuration else ""
        statement = f"log-position:{cluster_id}:{generation}:{index}:{prefix_hash}"
        return hmac.digest(self._key, statement.encode(), "sha256")[:SIGNATURE_BYTES]


@lru_cache(maxsize=1)  # the simulator starts thousands of replicas with one secret
def _signing_key(secret: str, cluster_name: str) -> bytes:
    """Derive the key slowly (RFC 7914), because a node could test guesses of a hand-picked secret on a signature."""
    return hashlib.scrypt(secret.encode(), salt=f"log-position:{cluster_name}".encode(), n=1 << 14, r=8, p=1)
