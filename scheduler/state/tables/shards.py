"""The replicated assignment of hash ring shards to replicas.

The owner of a node or job follows from its name and the set of owners, so nothing is stored per node. Epoch 0 is the
time before the first SetOwners, when there are no owners.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import numpy as np

from cluster.sharding import HISTORY_MAX, Int64s, Ring, ShardAssignment, moved_share, positions, ring_of
from scheduler.engine.rules.selectors import Mask
from scheduler.model.commands import SetOwners
from scheduler.state.pages import Section, Value
from scheduler.state.results import OwnersResult

OWNERS_MAX: Final = 64
KEYS_KEPT: Final = 200_000
PROBES: Final = tuple(f"probe-{number}" for number in range(32))
"""Sample keys whose owners are traced with every change, so that checkers can see which shards moved."""


class ShardTable:
    """The history of owner sets, with caches for the current one."""

    def __init__(self) -> None:
        self.history: tuple[ShardAssignment, ...] = ()
        """Oldest first, at most `HISTORY_MAX`. The last is current."""
        self.epoch = 0
        """The current epoch, or 0 before the first assignment."""
        self._owner_of: dict[str, str | None] = {}
        self._positions: Int64s = np.zeros(0, dtype=np.int64)
        self._numbers: tuple[int, Int64s] = (-1, self._positions)
        self._own: dict[str, Mask] = {}

    @property
    def owners(self) -> tuple[str, ...]:
        """The replicas that currently own shards, sorted."""
        return self.history[-1].owners if self.history else ()

    @property
    def ring(self) -> Ring:
        """The current hash ring."""
        return ring_of(self.owners)

    def put(self, history: Sequence[ShardAssignment]) -> None:
        """Replace the history."""
        self.history = tuple(history[-HISTORY_MAX:])
        self.epoch = self.history[-1].epoch if self.history else 0
        self._owner_of.clear()
        self._numbers = (-1, self._positions)
        self._own.clear()

    def owner(self, key: str) -> str | None:
        """Return the replica that owns a node (by id) or a job (``namespace/name``)."""
        found = self._owner_of.get(key, "")
        if found == "":
            if len(self._owner_of) >= KEYS_KEPT:
                self._owner_of.clear()
            found = self._owner_of[key] = self.ring.owner(key)
        return found

    def owners_at(self, epoch: int) -> tuple[str, ...] | None:
        """Return the owners at an epoch, or None if it is no longer in the history."""
        if epoch == 0 and (not self.history or self.history[0].epoch == 1):
            return ()
        return next((assigned.owners for assigned in self.history if assigned.epoch == epoch), None)

    def owned_by(self, replica: str, names: Sequence[str]) -> Mask:
        """Return a mask of the replica's nodes. The same array is returned until ownership changes.

        `names` lists the nodes by slot and is append-only.
        """
        epoch, numbers = self._numbers
        if epoch != self.epoch or len(numbers) != len(names):
            known = len(self._positions)
            if known < len(names):
                self._positions = np.concatenate([self._positions, positions(names[known:])])
            numbers = self.ring.owner_indexes_at(self._positions[: len(names)])
            self._numbers = (self.epoch, numbers)
            self._own.clear()
        if replica not in self._own:
            owners = self.owners
            self._own[replica] = np.equal(numbers, owners.index(replica) if replica in owners else -2)
        return self._own[replica]

    def moved_since(self, node: str, epoch: int) -> bool:
        """Return whether the node changed owners after `epoch`. True if the history does not reach back that far."""
        if epoch >= self.epoch:
            return False
        since = [assigned.owners for assigned in self.history if assigned.epoch > epoch]
        if len(since) < len(self.history):
            before = self.history[-len(since) - 1].owners
        elif self.history[0].epoch == epoch + 1:
            before = ()
        else:
            return True
        return len(dict.fromkeys(ring_of(owners).owner(node) for owners in (before, *since))) > 1

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"shards/history": Value(tuple[ShardAssignment, ...], lambda: self.history, self.put)}


def set_owners(shards: ShardTable, index: int, command: SetOwners) -> OwnersResult:
    """Install a new set of owners, unless another change came first."""
    owners = tuple(sorted(dict.fromkeys(command.owners)))
    if command.epoch != shards.epoch + 1:
        return OwnersResult(
            index=index,
            epoch=shards.epoch,
            code="stale-epoch",
            message=f"epoch {command.epoch} does not follow {shards.epoch}",
            hint="read the current owners and retry",
        )
    if not 0 < len(owners) <= OWNERS_MAX:
        return OwnersResult(
            index=index, epoch=shards.epoch, code="bad-owners", message=f"{len(owners)} owners are not 1..{OWNERS_MAX}"
        )
    before = shards.owners
    shards.put((*shards.history, ShardAssignment(command.epoch, command.time_ms, owners)))
    fields: dict[str, Any] = {
        "index": index,
        "epoch": command.epoch,
        "owners": list(owners),
        "by": command.decided_by,
        "time_ms": command.time_ms,
        "moved_ppm": round(1_000_000 * moved_share(before, owners)),
        "why": command.why,
        "probes": [shards.owner(key) for key in PROBES],
    }
    return OwnersResult(index=index, epoch=command.epoch, owners=owners, changes=(("shard", fields),))
