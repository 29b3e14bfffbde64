"""Offline disaster recovery: restore a cluster from a backup, or recover it from one surviving replica.

A backup is an ordinary Raft snapshot file. It records its cluster, generation, index and format versions, and carries
per-record checksums, a file checksum and the state's digest.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path

from msgspec import Struct

from cluster import compatibility
from cluster.errors import SkerryError, StoreError
from cluster.protocols import File, Rng
from cluster.runtime.disk import LOCK_NAME, RealDisk, RealFile
from raft.core.confchange import ConfigurationHistory
from raft.core.log import Log
from raft.errors import StoreCorrupt
from raft.messages import COMMAND, Base, Configuration, Snapshot, decode_configuration
from raft.protocols import Frozen
from raft.storage.identity import retired_directory
from raft.storage.log_store import LogStore, PreviousGeneration, force_new_cluster
from raft.storage.salvage import Salvage
from raft.storage.snapshot_files import Reader
from scheduler.errors import EntryFailed
from scheduler.fsm import FSM
from scheduler.replication.failed_entries import FailedEntry, describe_failure
from scheduler.replication.upgrade.replay import replay
from scheduler.state.apply.jobs.job_lifecycle import set_aside
from scheduler.state.apply.nodes.node_lifecycle import renew_registrations

_IGNORED_FILES = (LOCK_NAME, "lost+found")
"""Files allowed in an "empty" directory: the lock of a replica that never started, and ext4's lost+found."""
_BAD_BACKUP_HINT = "take another backup"


class DirectoryOwner(Struct, frozen=True):
    """The replica that a data directory belongs to."""

    node: str
    cluster: str
    segment_bytes: int


class RestoreResult(Struct, frozen=True):
    """The result of a restore. `index` is the last log index kept from the previous generation."""

    cluster_id: str
    generation: int
    index: int
    members_before: tuple[str, ...]


class RestoreError(SkerryError):
    """The restore or recovery is not possible. Nothing was changed."""

    code = "restore-refused"


def inspect(backup: Path) -> tuple[Snapshot, FSM]:
    """Verify a whole backup file and return its metadata and state.

    Raises:
        StoreCorrupt: The file is corrupt or truncated.
        StoreTooNew, SnapshotTooNew, SnapshotTooOld: This version does not read its format.
        RestoreError: The file cannot be read.
    """
    try:
        file = RealFile(os.open(backup, os.O_RDONLY | os.O_CLOEXEC))
    except OSError as error:
        raise RestoreError(f"{backup} cannot be read: {error.strerror}", hint="check the path") from None
    with closing(file):
        return read_backup(file, str(backup))


def read_backup(file: File, name: str) -> tuple[Snapshot, FSM]:
    """Like `inspect`, for an open file. `name` is used in error messages."""
    try:
        reader, state = Reader(file, name.rpartition("/")[2]), FSM()
        state.restore(reader.header.base.index, reader.header.base.term, reader.records())
    except StoreCorrupt as error:
        raise StoreCorrupt(error.message, hint=_BAD_BACKUP_HINT) from None
    except OSError as error:
        raise RestoreError(f"{name} cannot be read: {error.strerror}", hint="is it a file?") from None
    except ValueError as error:
        raise RestoreError(f"{name} is not a complete snapshot: {error}", hint=_BAD_BACKUP_HINT) from None
    assert reader.snapshot is not None, "the state was read to its end"
    return reader.snapshot, state


def restore(backup: Path, directory: Path, owner: DirectoryOwner, rng: Rng, wall_us: int) -> RestoreResult:
    """Restore `backup` into `directory`, as the only replica of a new cluster generation.

    The directory is filled in place, because it may be a mount point and a store is bound to its inode. It looks like
    an empty replica until the last step, and is emptied again after a failure.

    Raises:
        RestoreError: `directory` is not empty.
        StoreLocked: A replica was started there in the meantime.
        SkerryError: See `inspect`; also raised for disk errors.
    """
    snapshot, state = inspect(backup)
    if directory.exists() and (
        not directory.is_dir() or any(path.name not in _IGNORED_FILES for path in directory.iterdir())
    ):
        raise RestoreError(
            f"{directory} is not empty", hint="restore into a new directory; an old store is never overwritten"
        )
    previous = PreviousGeneration(decode_configuration(snapshot.header.configuration), snapshot.header.base)
    store = _open(directory, owner, rng)
    try:
        configuration = force_new_cluster(store, owner.node, previous, _freezer(state), wall_us)
    except BaseException:
        _empty(directory)
        raise
    finally:
        store.close()
    _sync(directory.parent)
    return _result(previous, configuration)


def open_survivor(
    directory: Path, owner: DirectoryOwner, rng: Rng, until_index: int | None = None, *, salvage: bool = False
) -> tuple[LogStore | Salvage, PreviousGeneration]:
    """Open the data directory of a surviving replica, or a copy of it. The caller closes the store.

    The returned history ends at `until_index`, by default at the end of the log. With `salvage`, a corrupt store
    is read as far as possible, even if the replica has already replaced it with one that is still empty.

    Raises:
        RestoreError: It never joined a cluster, its state has diverged, or `until_index` is out of range.
        StoreLocked: Its replica is running.
        StoreError: It is corrupt or belongs to another replica.
    """
    if not (directory / "identity.json").exists():
        raise RestoreError(f"{directory} holds no replica", hint="name the data directory of the survivor")
    store = _open_or_salvage(directory, owner, rng) if salvage else _open(directory, owner, rng, accept_copy=True)
    try:
        return store, _previous_generation(store, directory, until_index)
    except BaseException:
        store.close()
        raise


def _open_or_salvage(directory: Path, owner: DirectoryOwner, rng: Rng) -> LogStore | Salvage:
    try:
        store = _open(directory, owner, rng, accept_copy=True)
    except StoreCorrupt as error:
        damage = error.message
    else:
        retired = directory / retired_directory(store.replaces)
        if store.last_index or not retired.is_dir():
            return store
        store.close()
        directory, damage = retired, f"the store was corrupt, and its files are in {retired}"
    disk = RealDisk(directory)
    try:
        disk.lock()
        return Salvage(disk, damage)
    except BaseException as error:
        disk.close()
        if isinstance(error, OSError):
            raise StoreError(f"{directory} could not be read: {error}", hint="check the disk") from error
        raise


def recover_damaged(
    salvage: Salvage,
    previous: PreviousGeneration,
    directory: Path,
    owner: DirectoryOwner,
    rng: Rng,
    wall_us: int,
    quarantine: Sequence[str] = (),
) -> RestoreResult:
    """Like `recover`, into a new store. The corrupt one's files are kept in a subdirectory, so this can be repeated."""
    state = _replay(salvage, previous.end.index, quarantine)
    salvage.close()
    with closing(_open(directory, owner, rng, accept_copy=True, retire_damaged=True)) as store:
        return _result(previous, force_new_cluster(store, owner.node, previous, _freezer(state), wall_us))


def recover(
    store: LogStore, previous: PreviousGeneration, owner: DirectoryOwner, wall_us: int, quarantine: Sequence[str] = ()
) -> RestoreResult:
    """Make a survivor the only replica of a new generation.

    All entries up to the end of `ancestry` are applied, including unacknowledged ones. Later entries are discarded.
    The jobs in `quarantine` are set aside.

    Raises:
        RestoreError: an entry cannot be applied, or a job cannot be set aside; nothing was changed.
    """
    state = _replay(store, previous.end.index, quarantine)
    configuration = force_new_cluster(store, owner.node, previous, _freezer(state), wall_us)
    return _result(previous, configuration)


def rehearse(store: LogStore | Salvage, until_index: int, quarantine: Sequence[str]) -> FailedEntry | None:
    """Return the first discarded entry that would still fail if it was proposed again. Raises like `recover`."""
    state = _replay(store, until_index, quarantine)
    for entry in store.recovered.entries:
        if entry.index > until_index and entry.kind == COMMAND:
            try:
                state.apply(entry.index, entry.term, entry.data)
            except Exception as error:
                return describe_failure(entry, error)
    return None


def _previous_generation(store: LogStore | Salvage, directory: Path, until_index: int | None) -> PreviousGeneration:
    recovered, configurations = store.recovered, ConfigurationHistory()
    configurations.appended(recovered.entries)
    if recovered.snapshot is not None:
        header = recovered.snapshot.header
        configurations.rebase(header.configuration_index, decode_configuration(header.configuration))
    if configurations.current is None:
        raise RestoreError(f"{directory} holds an empty replica: there is nothing to recover", hint="use another one")
    if store.diverged:
        raise RestoreError(
            f"the state in {directory} is known to be wrong", hint="recover from another survivor, or from a backup"
        )
    log = Log(recovered.entries, recovered.base)
    first = recovered.snapshot.index if recovered.snapshot else 1
    end = log.last_index if until_index is None else until_index
    if not first <= end <= log.last_index:
        raise RestoreError(
            f"cannot recover until index {end}: {directory} covers indexes {first} to {log.last_index}",
            hint="choose an index in that range, use another replica, or restore a backup",
        )
    return PreviousGeneration(configurations.current, Base(end, log.term_at(end), log.hash_at(end)))


def _replay(store: LogStore | Salvage, until_index: int, quarantine: Sequence[str]) -> FSM:
    """Return the state after applying the log up to and including `until_index`, and setting these jobs aside."""
    recovered, state = store.recovered, FSM()
    if recovered.snapshot is not None:
        state.restore(recovered.snapshot.index, recovered.snapshot.term, store.snapshots.chunks(recovered.snapshot))
    try:
        replay(state, [entry for entry in recovered.entries if state.index < entry.index <= until_index])
    except EntryFailed as error:
        raise RestoreError(error.message, hint=error.hint) from error
    for name in quarantine:
        _set_aside(state, name if "/" in name else f"default/{name}")
    return state


def _set_aside(state: FSM, name: str) -> None:
    job = state.store.jobs.get(name)
    if job is None:
        raise RestoreError(
            f"there is no job {name} at index {state.index}",
            hint="give its name as NAMESPACE/NAME; a job that a discarded entry created needs no --quarantine",
        )
    try:
        set_aside(state.store, job, state.index, state.store.jobs.history.now_us // 1000)
    except Exception as error:
        raise RestoreError(
            f"{name} cannot be set aside: {error!r}", hint="pass an --until-index from before the job was placed"
        ) from error


def _freezer(state: FSM) -> Callable[[int, int], Frozen]:
    def freeze_at(index: int, term: int) -> Frozen:
        state.advance(index, term)
        state.store.revert_witness = ""  # the new generation issues higher tokens than any lost entry did
        state.store.rules = compatibility.RULES  # every other replica gets this snapshot, so no upgrade is needed
        renew_registrations(state.store, index)
        return state.freeze()

    return freeze_at


def _result(previous: PreviousGeneration, configuration: Configuration) -> RestoreResult:
    before = tuple(sorted(previous.configuration.voters))
    return RestoreResult(configuration.cluster_id, configuration.generation, previous.end.index, before)


def _open(
    directory: Path, owner: DirectoryOwner, rng: Rng, *, accept_copy: bool = False, retire_damaged: bool = False
) -> LogStore:
    return LogStore.open(
        RealDisk(directory),
        node_id=owner.node,
        cluster_name=owner.cluster,
        rng=rng,
        segment_bytes=owner.segment_bytes,
        accept_copy=accept_copy,
        retire_damaged=retire_damaged,
    )


def _empty(directory: Path) -> None:
    """Remove a partly written store while its lock is still held."""
    for path in directory.iterdir():
        if path.name not in _IGNORED_FILES:
            path.unlink()


def _sync(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        raise StoreError(f"{directory} could not be synced: {error}", hint="check the disk") from error
    finally:
        os.close(descriptor)
