"""What the sentences of a story state, as data that the simulator compares with what really happened.

Times are Unix seconds, and names are sorted.
"""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

VoteOutcome = Literal["paused", "unreceived", "unknown", "late", "unanswered", "lost", "rejected", "granted"]


class Elected(Struct, frozen=True):
    """A replica became the leader of a term."""

    at_s: float
    replica: str
    term: int


class OwnerMove(Struct, frozen=True):
    """A node went from the shard of one replica to that of another."""

    node: str
    source: str
    target: str


class RingChanged(Struct, frozen=True):
    """The hash ring got new owners. `moves` lists every node that changed its owner."""

    at_s: float
    epoch: int
    owners: tuple[str, ...]
    moves: tuple[OwnerMove, ...]


class Obstructed(Struct, frozen=True):
    """A replica lost its shard in an epoch because it did not run, or could not reach or hear the leader."""

    epoch: int
    leader: str
    replica: str
    how: Literal["down", "silent", "paused", "frozen", "disconnected", "reach", "hear"]


class Judged(Struct, frozen=True):
    """A leader began an epoch of the ring because it found another replica live, or not live."""

    epoch: int
    leader: str
    replica: str
    is_live: bool


class Leading(Struct, frozen=True):
    """A replica was the leader of the highest term when a fault hit it."""

    at_s: float
    replica: str


class ReplicaStates(Struct, frozen=True):
    """Each of `stopped` did not run at some time in the period, and each of `running` did."""

    since_s: float
    until_s: float
    stopped: tuple[str, ...]
    running: tuple[str, ...]


class Disconnected(Struct, frozen=True):
    """Two replicas could not make a round trip on their direct link at some time in the period."""

    since_s: float
    until_s: float
    replica: str
    other: str


class RanOn(Struct, frozen=True):
    """An allocation ran on exactly these nodes."""

    at_s: float
    allocation: str
    nodes: tuple[str, ...]


class Replaced(Struct, frozen=True):
    """A copy of an allocation started on `target`, beside or after one on `source`.

    Attributes:
        has_moved: The new copy outlasted the old one or, if their job's stop ended both, was committed.
        overlap_ms: For how long both ran.
        is_bound: The end of one copy is not known, so they may have overlapped for longer.
    """

    at_s: float
    allocation: str
    source: str
    target: str
    has_moved: bool
    overlap_ms: int
    is_bound: bool = False


class Placed(Struct, frozen=True):
    """The listed attempts, each as (allocation, epoch), were placed in the period."""

    since_s: float
    until_s: float
    attempts: tuple[tuple[str, int], ...]


class Ended(Struct, frozen=True):
    """A process of each of these attempts, given as (allocation, epoch), ended in the period."""

    since_s: float
    until_s: float
    attempts: tuple[tuple[str, int], ...]


class Votes(Struct, frozen=True):
    """`share` of a candidate's requests to a voter in the period had this outcome, and it got `granted` grants."""

    since_s: float
    until_s: float
    candidate: str
    voter: str
    outcome: VoteOutcome
    share: str
    granted: int


class Cut(Struct, frozen=True):
    """Exactly these links between replicas were cut, for exactly this period."""

    since_s: float
    until_s: float
    links: tuple[tuple[str, str], ...]


class Halted(Struct, frozen=True):
    """A process still ran at `earliest_s`, but not at any time in the period."""

    earliest_s: float
    since_s: float
    until_s: float
    node: str
    process: str


class Unanswered(Struct, frozen=True):
    """A replica or an agent got no response from the cluster in the period."""

    since_s: float
    until_s: float
    node: str


class NoAcknowledgement(Struct, frozen=True):
    """No write of a run's load was acknowledged between two times."""

    since_s: float
    until_s: float


class Acknowledged(Struct, frozen=True):
    """The clients of a run's load got an acknowledgement for this many writes."""

    writes: int


Fact = (
    Elected
    | Leading
    | RingChanged
    | Obstructed
    | Judged
    | ReplicaStates
    | Disconnected
    | RanOn
    | Replaced
    | Placed
    | Ended
    | Votes
    | Cut
    | Halted
    | Unanswered
    | NoAcknowledgement
    | Acknowledged
)
