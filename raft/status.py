from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

from raft.core import Core
from raft.effects import Role

LEARNER = "learner"
"""The role shown to users for a follower that cannot vote."""


class ConsistencyStatus(StrEnum):
    """The result of comparing this replica's state digest with the others'.

    - DIVERGED: The local state is wrong and is being replaced.
    - SPLIT: The voters differ with no majority, so writes are halted.
    """

    OK = "ok"
    DIVERGED = "diverged"
    SPLIT = "split"


class FollowerStatus(Struct, frozen=True):
    """The leader's view of one follower. `pace` is its `ProgressState`; `heard_ns` is on the leader's clock."""

    id: str
    pace: str
    match_index: int
    next_index: int
    inflight_messages: int
    heard_ns: int


class DriverStatus(Struct, frozen=True):
    """A replica's Raft status.

    `cluster_id` and `voters` are empty before bootstrap, and `progress` is empty except on the leader. `role` is
    ``learner`` for a follower that cannot vote. `outgoing` lists the old voters of a joint configuration.
    `election_timeout_ms` is the current adaptive value.
    """

    id: str
    role: str
    term: int
    leader: str | None
    commit_index: int
    applied_index: int
    last_index: int
    durable_index: int
    cluster_id: str
    generation: int
    voters: tuple[str, ...]
    learners: tuple[str, ...]
    outgoing: tuple[str, ...]
    disk_full: bool
    election_timeout_ms: int
    progress: tuple[FollowerStatus, ...]


def status_of(core: Core, applied_index: int, *, disk_full: bool) -> DriverStatus:
    """Build the status of a core whose state machine has applied `applied_index`."""
    configuration = core.configuration
    return DriverStatus(
        id=core.id,
        role=LEARNER if core.is_learner and core.role is Role.FOLLOWER else core.role.value,
        term=core.term,
        leader=core.leader,
        commit_index=core.commit_index,
        applied_index=applied_index,
        last_index=core.last_index,
        durable_index=core.durable_index,
        cluster_id=configuration.cluster_id if configuration else "",
        generation=configuration.generation if configuration else 0,
        voters=tuple(sorted(configuration.voters)) if configuration else (),
        learners=tuple(sorted(configuration.learners)) if configuration else (),
        outgoing=tuple(sorted(configuration.outgoing)) if configuration else (),
        disk_full=disk_full,
        election_timeout_ms=core.timeout_ns // 1_000_000,
        progress=tuple(
            FollowerStatus(
                id=peer,
                pace=progress.state.value,
                match_index=progress.match,
                next_index=progress.next,
                inflight_messages=progress.inflight_messages,
                heard_ns=progress.heard_ns,
            )
            for peer, progress in sorted(core.progress.items())
        ),
    )
