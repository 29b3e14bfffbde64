from __future__ import annotations

from msgspec import Struct

from raft.errors import StoreCorrupt
from raft.protocols import Rng, Disk
from raft.store.identity import IDENTITY_NAME, Identity, check_identity, new_identity, read_identity, write_identity
from raft.store.segments import create_segment, planned_bytes


class Retirement(Struct, frozen=True):
    """A store retired at startup: its id, the subdirectory that holds its files, and the reason."""

    store: str
    directory: str
    reason: str


def retire(
    disk: Disk, damage: StoreCorrupt, *, node_id: str, cluster_name: str, rng: Rng, segment_bytes: int
) -> Retirement:
    """Move a corrupt store's files to ``retired-<store id>/`` and create an empty store with a new id.

    The corrupt store may have lost votes and acknowledgements, so its id must never be used again. The new identity is
    written last. After a crash before that point the directory still looks corrupt, so the next start retires it again.

    Raises:
        StoreForeign, StoreCloned: The directory does not belong to this replica.
        DiskFull, StoreError, OSError: The new store could not be created. The next start retries.
    """
    identity = _readable_identity(disk)
    if identity is None:  # otherwise a crash below would leave what looks like a new directory
        identity = new_identity(node=node_id, cluster=cluster_name, inode=disk.inode(), rng=rng, replaces="unknown")
        write_identity(disk, identity)
    check_identity(identity, node=node_id, cluster=cluster_name, inode=disk.inode())
    directory = f"retired-{identity.store}"
    for name in disk.names():
        if name != IDENTITY_NAME:
            disk.set_aside(name, directory)
    disk.sync_directory()
    fresh = new_identity(node=node_id, cluster=cluster_name, inode=disk.inode(), rng=rng, replaces=identity.store)
    create_segment(disk, number=1, capacity=planned_bytes(1, segment_bytes), store_id=fresh.store, rng=rng).close()
    write_identity(disk, fresh)
    return Retirement(identity.store, directory, damage.message)


def _readable_identity(disk: Disk) -> Identity | None:
    try:
        return read_identity(disk)
    except StoreCorrupt:
        return None
