"""Explain elections from the replicas' logs and the stalls of their event loops."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Final

import msgspec
from msgspec import Struct

from benchmarks.submit.cluster import Cluster
from benchmarks.submit.replica import WRITE_INTERVAL_S

STALL_MS_MIN: Final = 100
LOOKBACK_S: Final = 1.0
"""A stall that ended this long before a replica gave up on the leader may still be the cause."""


class RoleChange(Struct, frozen=True):
    """A replica's log line about its role."""

    node: str
    role: str
    term: int
    leader: str | None
    why: str
    timestamp: datetime

    @property
    def at_s(self) -> float:
        """The monotonic time."""
        return self.timestamp.timestamp() - time.time() + time.monotonic()


def explain_elections(cluster: Cluster, after_term: int, last_term: int) -> list[str]:
    """Return a sentence for each election that was won in a term above `after_term`, up to `last_term`."""
    lines = (line for name in cluster.replicas for line in cluster.log(name).split("\n")[:-1])
    changes = [msgspec.json.decode(line, type=RoleChange) for line in lines if '"event": "role"' in line]
    changes.sort(key=lambda change: change.timestamp)
    return [
        f"{won.node} won term {won.term}: " + "; ".join(_causes(cluster, previous, losses, won))
        for previous, losses, won in _elections(changes)
        if after_term < won.term <= last_term
    ]


def _elections(changes: Sequence[RoleChange]) -> Iterator[tuple[RoleChange, list[RoleChange], RoleChange]]:
    """Yield the previous win, the lines with which replicas lost that leader, in order, and the new win."""
    previous: RoleChange | None = None
    losses: dict[str, RoleChange] = {}
    for change in changes:
        if change.role == "leader":
            if previous is not None:
                yield previous, list(losses.values()) or [change], change
            previous, losses = change, {}
        elif change.leader is None:
            losses.setdefault(change.node, change)
        else:  # it has heard from the leader again, so its pre-vote led to nothing
            losses.pop(change.node, None)


def _causes(cluster: Cluster, previous: RoleChange, losses: Sequence[RoleChange], won: RoleChange) -> Iterator[str]:
    first, leader = losses[0], previous.node
    if any(name == leader and previous.at_s < at_s < won.at_s for name, at_s in cluster.kills):
        yield f"the leader {leader} was killed"
    yield f"{first.node} gave up on the leader first, because {first.why}"
    yield from (f"{leader} stepped down, because {loss.why}" for loss in losses[1:] if loss.node == leader)
    won_s = won.at_s
    for name in cluster.replicas:
        # A stall is recorded when it ends, which can be long after the election.
        readings = cluster.readings(name, first.at_s - LOOKBACK_S, math.inf)
        overlapping = [
            reading for reading in readings if reading.at_s - WRITE_INTERVAL_S - reading.stall_ms / 1e3 < won_s
        ]
        worst = max(overlapping, key=lambda reading: reading.stall_ms, default=None)
        if worst is not None and worst.stall_ms >= STALL_MS_MIN:
            used = f"{max(worst.late_ms):.0f} ms of CPU, GC {worst.gc_ms:.0f} ms"
            yield f"{name} was stalled for {worst.stall_ms:.0f} ms ({used})"
