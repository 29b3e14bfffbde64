"""What the sentences of a story state, as data that the simulator compares with what really happened.

Times are Unix seconds, and names are sorted.
"""

from __future__ import annotations

from typing import Literal

from msgspec import Struct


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
    """A replica lost its shard in an epoch because it was down or paused, or could not reach or hear the leader."""

    epoch: int
    leader: str
    replica: str
    how: Literal["down", "paused", "reach", "hear"]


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
    """

    at_s: float
    allocation: str
    source: str
    target: str
    has_moved: bool
    overlap_ms: int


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
    | NoAcknowledgement
    | Acknowledged
)
