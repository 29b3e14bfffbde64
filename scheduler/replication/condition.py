"""A replica's condition, and the table of what each condition permits. No I/O.

The detectors are elsewhere: `raft.core.lag`, `raft.node.disk_probe`, `ReadProbe`, `RevertGuard` and Raft's comparison
of digests. `ReplicationLayer.condition` collects their results.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import Final

from msgspec import Struct

from raft.messages import Lag
from raft.node.telemetry import ConsistencyStatus


class Duty(Enum):
    """Something that a replica does only if its condition permits it."""

    COMMIT = auto()
    """Count towards the quorum for writes, in the cluster's status."""
    TAKE_OVER = auto()
    """Count towards the number of failures that the cluster survives."""
    BE_READY = auto()
    OWN_SHARD = auto()
    ADMIT_AGENTS = auto()
    KEEP_AGENTS = auto()
    FORK = auto()
    """Fork the state, to schedule available jobs without a quorum."""


class ReplicaCondition(Struct, frozen=True, gc=False, kw_only=True):
    """What the detectors say about one replica. The defaults report no fault, but also no leader and no state.

    Attributes:
        is_disk_full: The log may still continue, in space that was allocated in advance.
        is_log_blocked: The log has no room left, or one of its writes hangs.
        is_probe_overdue: The disk hangs, but the log has had nothing to write.
        is_writing_term: A new term or vote is not durable yet, so the replica sends no Raft message.
        is_catching_up: It is loading a snapshot, or has many entries left to apply.
        is_stuck: It lags and does not advance at all, as opposed to being slow.
        consistency: A value of `ConsistencyStatus`.
        is_reverted: The cluster is known to have lost committed entries.
        is_upgrading: Its state is that of an earlier version, and waits to be replaced.
        reaches_leader: It leads, or can serve reads over its link to the leader.
    """

    is_disk_full: bool = False
    is_log_blocked: bool = False
    is_probe_overdue: bool = False
    is_writing_term: bool = False
    lag: Lag = Lag.NONE
    is_catching_up: bool = False
    is_stuck: bool = False
    applied_index: int = 0
    commit_index: int = 0
    consistency: str = ConsistencyStatus.OK.value
    is_reverted: bool = False
    is_upgrading: bool = False
    leader: str | None = None
    is_leader: bool = False
    reaches_leader: bool = True

    @property
    def can_append(self) -> bool:
        """Whether the disk would take an entry now."""
        return not (self.is_log_blocked or self.is_probe_overdue)

    def permits(self, duty: Duty) -> bool:
        """Return whether no row of `IMPAIRMENTS` denies the duty."""
        return not self.obstacle(duty)

    def obstacle(self, duty: Duty) -> str:
        """Return the first reason to deny the duty, such as ``knows no leader``, or "" if it is permitted."""
        for impairment in _DENYING[duty]:
            if impairment.applies(self):
                return impairment.description.format(self)
        return ""


class Impairment(Struct, frozen=True):
    """A row of the table. `description` follows the replica's name, and is formatted with the condition."""

    description: str
    applies: Callable[[ReplicaCondition], bool]
    denies: tuple[Duty, ...]


IMPAIRMENTS: Final = (
    # It admits agents, because the handshake tells them whether to open a provisional session.
    Impairment("knows no leader", lambda replica: replica.leader is None, denies=(Duty.BE_READY,)),
    # `ConsistencyGuard` also acts on this at once, and rejects API requests.
    Impairment(
        "has diverged, and its state is being restored from a snapshot",
        lambda replica: replica.consistency == ConsistencyStatus.DIVERGED,
        denies=(Duty.BE_READY, Duty.ADMIT_AGENTS, Duty.KEEP_AGENTS, Duty.FORK),
    ),
    # Without a leader, it is as after any restart without a quorum.
    Impairment(
        "is converting its state to a new version of Skerry",
        lambda replica: replica.is_upgrading and replica.leader is not None,
        denies=(Duty.TAKE_OVER, Duty.BE_READY, Duty.FORK),
    ),
    # A bad disk alone moves no agents, so that leases are renewed even if every disk is full.
    Impairment(
        "is unable to append to its log (the disk is full or hangs)",
        lambda replica: replica.is_log_blocked,
        denies=(Duty.COMMIT, Duty.TAKE_OVER, Duty.BE_READY, Duty.OWN_SHARD),
    ),
    # Moving a shard is a write. If the replicas share storage that has paused, it would depose the leader.
    Impairment(
        "has a disk that hangs",
        lambda replica: replica.is_probe_overdue,
        denies=(Duty.COMMIT, Duty.TAKE_OVER, Duty.BE_READY),
    ),
    Impairment(
        "is catching up, and has not stored all committed entries (if this lasts, check its disk and links)",
        lambda replica: replica.lag is Lag.LOG,
        denies=(Duty.COMMIT, Duty.TAKE_OVER, Duty.BE_READY, Duty.OWN_SHARD),
    ),
    Impairment(
        "is catching up, and has applied {0.applied_index} of {0.commit_index} committed entries",
        lambda replica: replica.lag is Lag.STATE,
        denies=(Duty.TAKE_OVER, Duty.BE_READY, Duty.OWN_SHARD),
    ),
    # Agents need some replica to renew their leases, so a lagging leader keeps them. They leave a follower even if they
    # reach no other replica: it cannot tell them of stops, and a renewed lease would block their replacement.
    Impairment(
        "lags behind the leader {0.leader}",
        lambda replica: replica.lag is not Lag.NONE and replica.leader is not None and not replica.is_leader,
        denies=(Duty.ADMIT_AGENTS, Duty.KEEP_AGENTS),
    ),
    Impairment(
        "has many entries left to apply",
        lambda replica: replica.is_catching_up and replica.leader is not None,
        denies=(Duty.ADMIT_AGENTS,),
    ),
    Impairment("has applied nothing yet", lambda replica: replica.applied_index == 0, denies=(Duty.BE_READY,)),
    Impairment(
        "cannot reach the leader {0.leader}",
        lambda replica: not replica.reaches_leader,
        denies=(Duty.TAKE_OVER, Duty.BE_READY),
    ),
    # A fork of an old state would revive stopped jobs and revoked credentials. Applying needs no quorum, so this only
    # delays the fork.
    Impairment(
        "has committed entries left to apply",
        lambda replica: replica.applied_index < replica.commit_index,
        denies=(Duty.FORK,),
    ),
    # Only its own disk keeps it from asking the leader, and that disk would not take the fork's journal either.
    Impairment(
        "is writing a new term",
        lambda replica: replica.is_writing_term and replica.leader is not None,
        denies=(Duty.FORK,),
    ),
    Impairment(
        "is in a cluster whose writes are halted",
        lambda replica: replica.is_reverted or replica.consistency == ConsistencyStatus.SPLIT,
        denies=(Duty.FORK,),
    ),
)
_DENYING: Final = {duty: [row for row in IMPAIRMENTS if duty in row.denies] for duty in Duty}
