"""A store begins a new generation of its cluster, alone: after a restore, and when the quorum is lost for good.

Owns: what such a store holds, and why nothing of the earlier generation is mixed with it.
Must not know: where the state comes from, or what its bytes mean.

The state becomes a snapshot at an index above all that the earlier generation can have given out: microseconds of
Unix time, which a log reaches only with a million entries a second.  So indexes go on rising for everybody outside
who compares them (nodes' registrations, fencing tokens, event streams), whatever was written after the backup or is
lost with the others' disks.  The configuration in the snapshot names this store alone; links refuse every hello of the
earlier generation, whose own members may still be a majority among themselves.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct

from raft.configuration import members
from raft.errors import StoreError
from raft.messages import RETIRED_MAX, Base, Configuration, HardState, SnapshotHeader, encode_configuration
from raft.protocols import Frozen
from raft.store.log_store import LogStore


class Ancestry(Struct, frozen=True):
    """The end of the earlier generation, as far as it is known here."""

    configuration: Configuration
    end: Base


def revive(
    store: LogStore, node: str, ancestry: Ancestry, freeze_at: Callable[[int, int], Frozen], wall_us: int
) -> Configuration:
    """Make `store` the only voter of a new generation; returns its configuration.

    Args:
        store: open, and nobody else's.
        node: the replica's id.
        ancestry: what comes before.
        freeze_at: the state, brought forward to an index and a term.
        wall_us: Unix time in microseconds.

    Raises:
        StoreError, OSError: the disk failed; the next attempt begins anew.
    """
    before, end = ancestry.configuration, ancestry.end
    term = max(end.term, store.hard_state.term) + 1
    base = Base(max(end.index + 1, store.last_index + 1, wall_us), term, end.prefix_hash)
    gone = [each for each in members(before).values() if each != store.store_id]
    configuration = Configuration(
        before.cluster_id,
        max(before.generation + 1, wall_us // 1000),
        {node: store.store_id},
        retired=tuple(dict.fromkeys((*before.retired, *gone)))[-RETIRED_MAX:],
    )
    frozen = freeze_at(base.index, term)
    header = SnapshotHeader(base, base, base.index, encode_configuration(configuration))
    try:
        store.snapshots.write(header, frozen.chunks())
    except OSError as error:
        raise StoreError(
            f"the new snapshot could not be written: {error}", hint="check the disk, and repeat"
        ) from error
    finally:
        frozen.release()
    store.append(HardState(term, None), (), base)
    return configuration
