"""The identity file of a data directory, and replacing a corrupt store with an empty one.

The identity names the replica, cluster, store id and inode. Checking it rejects foreign and copied directories, which
could otherwise cast a vote twice. The file is JSON with a CRC32C. It is written last when a store is created, so its
presence means that the store may have voted or acknowledged entries.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import closing

import google_crc32c
import msgspec
from msgspec import Struct

from cluster.compatibility import STORAGE_FORMAT, STORAGE_FORMAT_MIN
from cluster.protocols import Disk, Rng
from raft.errors import StoreCloned, StoreCorrupt, StoreForeign, StoreTooNew, StoreTooOld
from raft.messages import StoreId
from raft.storage.segments import create_segment, planned_bytes, segment_format

FORMAT_VERSION = STORAGE_FORMAT
IDENTITY_NAME = "identity.json"
REVERTED_NAME = "store-reverted"
_NEW_NAME = "identity.new"
_BYTES_MAX = 1 << 16
_STORE_ID_BYTES = 16


class Identity(Struct, frozen=True):
    """The format version, replica id, random store id, cluster name and inode of a data directory.

    `replaces` is the id of the corrupt store that this one replaced, or "".
    """

    format: int
    node: str
    store: StoreId
    cluster: str
    inode: str
    crc32c: str
    replaces: str = ""

    def compute_checksum(self) -> str:
        """Compute the checksum of the other fields."""
        fields = [str(self.format), self.node, self.store, self.cluster, self.inode]
        covered = "\n".join([*fields, self.replaces] if self.replaces else fields)
        return f"{google_crc32c.value(covered.encode()):08x}"


class _Version(Struct):
    """The one field that every version will keep."""

    format: int


_version_decoder = msgspec.json.Decoder(_Version)
_identity_decoder = msgspec.json.Decoder(Identity)


def new_identity(*, node: str, cluster: str, inode: str, rng: Rng, replaces: str = "") -> Identity:
    """Create an identity with a fresh random store id."""
    blank = Identity(FORMAT_VERSION, node, rng.token(_STORE_ID_BYTES).hex(), cluster, inode, "", replaces)
    return msgspec.structs.replace(blank, crc32c=blank.compute_checksum())


def with_inode(identity: Identity, inode: str) -> Identity:
    """Return a copy of an identity that is bound to another directory."""
    moved = msgspec.structs.replace(identity, inode=inode)
    return msgspec.structs.replace(moved, crc32c=moved.compute_checksum())


def write_identity(disk: Disk, identity: Identity) -> None:
    """Write the identity file atomically and durably. Raises OSError."""
    with closing(disk.open(_NEW_NAME, create=True)) as file:
        file.write_at(0, msgspec.json.format(msgspec.json.encode(identity)) + b"\n")
        file.sync()
    disk.rename(_NEW_NAME, IDENTITY_NAME)
    disk.sync_directory()


def read_identity(disk: Disk) -> Identity | None:
    """Read the identity file, or return None if the directory has none.

    Raises:
        StoreTooNew: A newer version wrote it.
        StoreTooOld: Its format is no longer supported.
        StoreCorrupt: The file is damaged.
    """
    try:
        file = disk.open(IDENTITY_NAME)
    except FileNotFoundError:
        return None
    with closing(file):
        raw = file.read_at(0, _BYTES_MAX)
    try:
        version = _version_decoder.decode(raw).format
        if version > FORMAT_VERSION:
            raise _too_new(version)
        identity = _identity_decoder.decode(raw)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise _damaged(f"it does not parse: {error}") from error
    if identity.crc32c != identity.compute_checksum():
        raise _damaged("checksum mismatch")
    if version < STORAGE_FORMAT_MIN:
        raise _too_old(version)
    return identity


def check_format(disk: Disk) -> None:
    """Refuse the directory of an incompatible version, without writing to it.

    Raises:
        StoreTooOld, StoreTooNew: It has another format.
        OSError: It cannot be read.
    """
    if _readable_identity(disk) is not None:
        return
    # Without its identity, another version's store would pass for a damaged one, and be retired or salvaged.
    version = segment_format(disk)
    if version is not None and version < STORAGE_FORMAT_MIN:
        raise _too_old(version)
    if version is not None and version > FORMAT_VERSION:
        raise _too_new(version)


def check_identity(identity: Identity, *, node: str, cluster: str, inode: str) -> None:
    """Raise StoreForeign or StoreCloned unless the directory belongs to this replica."""
    if identity.cluster != cluster:
        raise StoreForeign(
            f"the data directory belongs to cluster {identity.cluster!r}, not to {cluster!r}",
            hint="check cluster.name and replica.data_dir; each cluster needs directories of its own",
            found=identity.cluster,
            expected=cluster,
        )
    if identity.node != node:
        raise StoreForeign(
            f"the data directory belongs to replica {identity.node!r}, not to {node!r}",
            hint="check replica.id and replica.data_dir; each replica needs a directory of its own",
            found=identity.node,
            expected=node,
        )
    if identity.inode != inode:
        raise StoreCloned(
            f"the data directory is a copy: it was created as inode {identity.inode} and is now {inode}",
            hint="a copy could vote twice: use the original directory, or empty this one so that the replica rejoins; "
            "only if the cluster has lost its quorum for good, run `skerry recover`",
            found=identity.inode,
            expected=inode,
        )


def _too_old(version: int) -> StoreTooOld:
    return StoreTooOld(
        f"a version of Skerry older than 0.3.0 wrote the data directory: it has format {version}",
        hint="run the cluster with that version (0.2.0 if it is older) and take a `skerry backup`, then "
        "`skerry restore` it into an empty directory with this version; see docs/guides/upgrading.md",
        found=version,
        expected=FORMAT_VERSION,
    )


def _too_new(version: int) -> StoreTooNew:
    return StoreTooNew(
        f"the data directory has format {version}; this version supports {FORMAT_VERSION}",
        hint="start the newer version of Skerry that wrote it",
        found=version,
        expected=FORMAT_VERSION,
    )


def _damaged(reason: str) -> StoreCorrupt:
    return StoreCorrupt(
        f"the identity file {IDENTITY_NAME} is damaged: {reason}",
        hint="this store can no longer vote; keep it for inspection and start with an empty directory",
    )


class Retirement(Struct, frozen=True):
    """A store retired at startup: its id, the subdirectory that holds its files, and the reason with its code."""

    store: str
    directory: str
    reason: str
    code: str


def retired_directory(store_id: str) -> str:
    """Return the name of the subdirectory that keeps a retired store's files."""
    return f"retired-{store_id}"


def retire(
    disk: Disk,
    damage: StoreCorrupt,
    *,
    node_id: str,
    cluster_name: str,
    rng: Rng,
    segment_bytes: int,
    accept_copy: bool = False,
    keep: Collection[str] = (),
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
    check_identity(identity, node=node_id, cluster=cluster_name, inode=identity.inode if accept_copy else disk.inode())
    directory = retired_directory(identity.store)
    # The marker goes last, because without it a reverted store looks intact.
    for name in sorted(disk.names(), key=lambda name: name == REVERTED_NAME):
        if name != IDENTITY_NAME and name not in keep:
            disk.set_aside(name, directory)
    disk.sync_directory()
    fresh = new_identity(node=node_id, cluster=cluster_name, inode=disk.inode(), rng=rng, replaces=identity.store)
    create_segment(disk, number=1, capacity=planned_bytes(1, segment_bytes), store_id=fresh.store, rng=rng).close()
    write_identity(disk, fresh)
    return Retirement(identity.store, directory, damage.message, damage.code)


def _readable_identity(disk: Disk) -> Identity | None:
    try:
        return read_identity(disk)
    except StoreCorrupt:
        return None
