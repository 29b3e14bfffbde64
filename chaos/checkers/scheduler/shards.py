"""Checkers for shard ownership on the consistent hash ring.

They do not recompute the ring. Each `shard` event records the owners of a fixed set of probe keys, and each placement
records the owner of its node.
"""

from __future__ import annotations

from itertools import pairwise

from msgspec import Struct

from chaos.checkers.base import Finding, Rule, Verdict
from chaos.trace.events import Event, Trace

MOVE_PAUSE_MS_MIN = 9_900
"""Ten seconds, less the time between a leader's decision and its timestamp."""


class OwnerChange(Struct, frozen=True):
    """A change of the shard owners, as the first replica applied it. `previous` set the owners before it."""

    event: Event
    previous: Event
    removed: tuple[str, ...]
    added: tuple[str, ...]


def owner_changes(trace: Trace) -> list[OwnerChange]:
    """Return the changes after the first assignment in the trace."""
    epochs: dict[int, Event] = {}
    for event in trace.kind("shard"):
        epochs.setdefault(event.number("epoch"), event)
    changes = []
    for before, after in pairwise(epochs[epoch] for epoch in sorted(epochs)):
        old, new = before.sequence("owners"), after.sequence("owners")
        removed = tuple(str(owner) for owner in old if owner not in new)
        added = tuple(str(owner) for owner in new if owner not in old)
        changes.append(OwnerChange(after, before, removed, added))
    return changes


class OneOwnerPerShard(Rule):
    """All replicas agree on the owners in each ring epoch, and each shard has one owner."""

    name = "one-owner-per-shard"
    empty_reason = "no two events report the owners of one epoch"

    def __init__(self) -> None:
        super().__init__()
        self._epochs: dict[int, Event] = {}
        self._owners: dict[tuple[int, str], Event] = {}

    def on_shard(self, event: Event) -> None:
        """Compare the epoch's owners with the owners seen by other replicas."""
        epoch = event.number("epoch")
        first = self._epochs.setdefault(epoch, event)
        self.verdict.checked += first is not event
        if any(first.get(name) != event.get(name) for name in ("index", "owners", "probes")):
            self.verdict.violated(f"{first.n} and {event.n} disagree about epoch {epoch}", first, event)

    def on_place(self, event: Event) -> None:
        """Check that the placement's node has one owner in the current epoch."""
        epoch, owner = event.number("ring_now"), event.get("owner")
        if epoch < 0:
            return
        first = self._owners.setdefault((epoch, event.text("node")), event)
        self.verdict.checked += first is not event
        if first.get("owner") != owner:
            self.verdict.violated(
                f"{event.text('node')} belongs to {first.get('owner')} and to {owner} in epoch {epoch}", first, event
            )


class MinimalShardMovement(Rule):
    """Keys move only to an owner that joined or from one that left (consistent hashing)."""

    name = "minimal-shard-movement"
    empty_reason = "owners never changed"

    def __init__(self) -> None:
        super().__init__()
        self._epochs: dict[int, Event] = {}
        self._compared: set[int] = set()

    def on_shard(self, event: Event) -> None:
        """Compare the probe keys' owners with their owners in the adjacent epochs."""
        epoch = event.number("epoch")
        self._epochs.setdefault(epoch, event)
        for later in (epoch, epoch + 1):
            if later - 1 in self._epochs and later in self._epochs and later not in self._compared:
                self._compared.add(later)
                self._compare(self._epochs[later - 1], self._epochs[later])

    def _compare(self, before: Event, after: Event) -> None:
        old, new = before.get("probes"), after.get("probes")
        if not isinstance(old, list | tuple) or not isinstance(new, list | tuple):
            return
        old_owners, new_owners = (event.get("owners") for event in (before, after))
        if not isinstance(old_owners, list | tuple) or not isinstance(new_owners, list | tuple):
            return
        left = [owner for owner in old_owners if owner not in new_owners]
        joined = [owner for owner in new_owners if owner not in old_owners]
        self.verdict.checked += 1
        for number, (one, other) in enumerate(zip(old, new, strict=False)):
            if one != other and one not in left and other not in joined:
                self.verdict.violated(
                    f"probe {number} moved from {one} to {other} at epoch {after.number('epoch')}, but both were "
                    "owners before and after",
                    before,
                    after,
                )
                return


def shard_move_rate(trace: Trace) -> Finding:
    """Check that no shard changes its owner twice within ten seconds, by the clocks of the deciding leaders."""
    verdict = Verdict("shard-move-rate")
    epochs = {event.number("epoch"): event for event in trace.kind("shard") if event.has("time_ms")}
    last_moves: dict[int, Event] = {}
    for before, after in pairwise(epochs[epoch] for epoch in sorted(epochs)):
        if after.number("epoch") != before.number("epoch") + 1:
            continue
        owners = zip(before.sequence("probes"), after.sequence("probes"), strict=False)
        for probe in [probe for probe, (old, new) in enumerate(owners) if old != new]:
            if (last := last_moves.get(probe)) is not None:
                verdict.checked += 1
                pause_ms = abs(after.number("time_ms") - last.number("time_ms"))
                if pause_ms < MOVE_PAUSE_MS_MIN:
                    text = f"probe {probe} moved again at epoch {after.number('epoch')}, after only {pause_ms} ms"
                    verdict.violated(text, last, after)
            last_moves[probe] = after
    return verdict.finding("no shard moved twice")


class NoStaleOwner(Rule):
    """A plan is rejected if its node's owner changed after the plan was made."""

    name = "no-stale-owner"
    empty_reason = "no plan from an earlier epoch was applied"

    def on_place(self, event: Event) -> None:
        """Check a placement that was planned in an earlier epoch."""
        if not event.has("owner_then"):
            return
        self.verdict.checked += 1
        then, now = event.get("owner_then"), event.get("owner")
        if event.get("do") == "bind" and then != now:
            self.verdict.violated(
                f"{event.text('allocation')} was placed on {event.text('node')} by a plan of epoch "
                f"{event.number('ring')}, when {then} owned it; since epoch {event.number('ring_now')} {now} does",
                event,
            )
