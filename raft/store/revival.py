from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct

from raft.configuration import members
from raft.errors import StoreError
from raft.messages import RETIRED_MAX, Base, Configuration, HardState, SnapshotHeader, encode_configuration
from raft.protocols import Frozen
from raft.store.log_store import LogStore


class PreviousGeneration(Struct, frozen=True):
    """The last known configuration and log position of the previous cluster generation."""

    configuration: Configuration
    end: Base


def force_new_cluster(
    store: LogStore, node: str, previous: PreviousGeneration, freeze_at: Callable[[int, int], Frozen], wall_us: int
) -> Configuration:
    """Make `store` the only voter of a new cluster generation, and return its configuration.

    The state is written as a snapshot whose index is the Unix time in microseconds. That exceeds every index the
    previous generation can have issued, so fencing tokens and event stream positions keep increasing even if later
    writes were lost. Replicas of the previous generation are rejected at the handshake.

    Args:
        store: An open store that is not otherwise in use.
        node: This replica's id.
        previous: Where the previous generation ended.
        freeze_at: Returns the state, advanced to the given index and term.
        wall_us: Unix time in microseconds.

    Raises:
        StoreError, OSError: The disk failed. The call can be repeated.
    """
    before, end = previous.configuration, previous.end
    term = max(end.term, store.hard_state.term) + 1
    base = Base(max(end.index + 1, store.last_index + 1, wall_us), term, end.prefix_hash)
    dropped = [each for each in members(before).values() if each != store.store_id]
    configuration = Configuration(
        before.cluster_id,
        max(before.generation + 1, wall_us // 1000),
        {node: store.store_id},
        retired=tuple(dict.fromkeys((*before.retired, *dropped)))[-RETIRED_MAX:],
    )
    frozen = freeze_at(base.index, term)
    header = SnapshotHeader(base, base, base.index, encode_configuration(configuration))
    try:
        store.snapshots.write(header, frozen.chunks())
    except OSError as error:
        raise StoreError(
            f"the new snapshot could not be written: {error}", hint="check the disk, then retry"
        ) from error
    finally:
        frozen.release()
    store.append(HardState(term, None), (), base)
    return configuration
