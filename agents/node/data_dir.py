"""The agent's data directory: its lock, its journal, and ``agent.json``, which binds it to a node and cluster."""

from __future__ import annotations

import fcntl
import os
from pathlib import Path
from typing import Protocol, Self

import msgspec
from msgspec import Struct

from agents.errors import DirectoryInUse, ForeignDirectory
from agents.sandboxer.protocol import IDENTITY_NAME
from cluster.compatibility import STORAGE_FORMAT
from cluster.protocols import Rng
from cluster.runtime.data_format import read_format, refusal_of
from cluster.runtime.files import replace_file
from cluster.runtime.rng import SystemRng
from cluster.serialization.decoding import DECODE_ERRORS

LOCK_NAME = "agent.lock"
JOURNAL_NAME = "provisional.json"
POSITION_NAME = "log-position.json"

FORMAT = STORAGE_FORMAT
INSTALLATION_BYTES = 8


class DataDirFiles(Protocol):
    """File operations behind a `DataDir`. The simulator has its own implementation."""

    def location(self) -> str:
        """Identify the directory itself: a copy on the same machine has a different location."""
        ...

    def read(self, name: str = IDENTITY_NAME) -> bytes | None:
        """Return the contents of a file, or None if it does not exist."""
        ...

    def replace(self, data: bytes, name: str = IDENTITY_NAME) -> None:
        """Replace a file atomically and durably. Raises OSError."""
        ...

    def close(self) -> None:
        """Release the lock."""
        ...


class LockedDirectory:
    """`DataDirFiles` on a real disk. The kernel releases the lock when the process exits."""

    def __init__(self, directory: Path, lock: int) -> None:
        self._directory = directory
        self._lock = lock

    @classmethod
    def open(cls, directory: Path) -> Self:
        """Create or open `directory` and lock it. Raises DirectoryInUse, ForeignDirectory or OSError."""
        _check_format(read_format(directory / IDENTITY_NAME), directory)  # before the lock, which writes to it
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        lock = os.open(directory / LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            _lock(lock, directory)
        except BaseException:
            os.close(lock)
            raise
        return cls(directory, lock)

    def location(self) -> str:
        """The directory's device and inode numbers."""
        status = self._directory.stat()
        return f"{status.st_dev:x}:{status.st_ino:x}"

    def read(self, name: str = IDENTITY_NAME) -> bytes | None:
        """Return the contents of a file, or None if it does not exist."""
        try:
            return (self._directory / name).read_bytes()
        except FileNotFoundError:
            return None

    def replace(self, data: bytes, name: str = IDENTITY_NAME) -> None:
        """Replace a file atomically and durably. Raises OSError."""
        replace_file(self._directory / name, data, 0o600, is_durable=True)

    def close(self) -> None:
        """Release the lock."""
        os.close(self._lock)


def _lock(fd: int, directory: Path) -> None:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        owner = os.pread(fd, 32, 0).decode("ascii", errors="replace").strip() or "unknown"
        raise DirectoryInUse(
            f"another agent (pid {owner}) is using {directory}",
            hint="stop that agent first, or give this one a directory of its own",
        ) from None
    os.ftruncate(fd, 0)
    os.pwrite(fd, f"{os.getpid()}\n".encode("ascii"), 0)


class Identity(Struct, frozen=True):
    """Contents of ``agent.json``."""

    format: int
    """It covers everything in the directory: journals, volumes, images, logs and the network's files."""
    node: str
    cluster_name: str
    cluster_id: str
    """The cluster that first accepted this node, or "" before that."""
    installation: str = ""
    """Random ID of this directory. It lets the cluster detect two agents that use the same node ID."""


class DataDir:
    """An open, locked data directory."""

    def __init__(self, directory: Path, files: DataDirFiles, identity: Identity) -> None:
        self.directory = directory
        self._files = files
        self._identity = identity
        self._location = files.location()

    @classmethod
    def open(
        cls, directory: Path, *, node: str, cluster_name: str, files: DataDirFiles | None = None, rng: Rng | None = None
    ) -> Self:
        """Create or open `directory` and lock it.

        Args:
            directory: Path of the data directory.
            node: The configured node ID.
            cluster_name: The configured cluster name.
            files: Replaces the real file system, for simulation.
            rng: Replaces the system RNG, for simulation.

        Raises:
            DirectoryInUse: Another agent holds the lock.
            ForeignDirectory: It belongs to another node, cluster or version, or is corrupt.
            OSError: It cannot be created or written.
        """
        files = files or LockedDirectory.open(directory)
        try:
            identity = _read(files, directory) or Identity(FORMAT, node, cluster_name, "")
            _check(identity, directory, node, cluster_name)
            if not identity.installation:
                token = (rng or SystemRng()).token(INSTALLATION_BYTES).hex()
                identity = msgspec.structs.replace(identity, installation=token)
                _write(files, identity)
            if identity.format < FORMAT:
                # Every format so far only added fields with defaults, so this atomic write is the whole migration.
                # It keeps the older version from reading what this one goes on to write.
                identity = msgspec.structs.replace(identity, format=FORMAT)
                _write(files, identity)
        except BaseException:
            files.close()
            raise
        return cls(directory, files, identity)

    @property
    def cluster_id(self) -> str:
        """ID of the cluster that this node belongs to, or ""."""
        return self._identity.cluster_id

    @property
    def installation(self) -> str:
        """The directory's random ID and its location, so that a copy is not mistaken for a restart."""
        return f"{self._identity.installation}@{self._location}"

    def bind_cluster(self, cluster_id: str) -> None:
        """Durably bind the directory to `cluster_id`.

        Raises:
            ForeignDirectory: It is already bound to another cluster.
        """
        if self.cluster_id == cluster_id:
            return
        if self.cluster_id:
            raise ForeignDirectory(
                f"{self.directory} belongs to cluster {self.cluster_id}, the replica to {cluster_id}",
                hint="point the agent at its own cluster's replicas, or use an empty data directory",
            )
        self._identity = msgspec.structs.replace(self._identity, cluster_id=cluster_id)
        _write(self._files, self._identity)

    def read_journal(self) -> bytes | None:
        """Return the journal of provisional attempts, or None if there is none. Raises OSError."""
        return self._files.read(JOURNAL_NAME)

    def write_journal(self, data: bytes) -> None:
        """Replace the journal of provisional attempts atomically and durably. Raises OSError."""
        self._files.replace(data, JOURNAL_NAME)

    def read_position(self) -> bytes | None:
        """Return the saved position of the cluster's log, or None if there is none. Raises OSError."""
        return self._files.read(POSITION_NAME)

    def write_position(self, data: bytes) -> None:
        """Replace the saved position of the cluster's log atomically and durably. Raises OSError."""
        self._files.replace(data, POSITION_NAME)

    def close(self) -> None:
        """Release the lock."""
        self._files.close()


def _read(files: DataDirFiles, directory: Path) -> Identity | None:
    data = files.read()
    if data is None:
        return None
    try:
        return msgspec.json.decode(data, type=Identity)
    except DECODE_ERRORS as error:
        raise ForeignDirectory(
            f"{directory / IDENTITY_NAME} is corrupt: {error}",
            hint="restore it, or remove it once no workload of this node runs",
        ) from None


def _write(files: DataDirFiles, identity: Identity) -> None:
    files.replace(msgspec.json.encode(identity) + b"\n")


def _check_format(found: int | None, directory: Path) -> None:
    if refusal := refusal_of(found, str(directory)):
        raise ForeignDirectory(refusal.message, hint=refusal.hint)


def _check(identity: Identity, directory: Path, node: str, cluster_name: str) -> None:
    _check_format(identity.format, directory)
    for what, configured, stored in (("node", node, identity.node), ("cluster", cluster_name, identity.cluster_name)):
        if configured != stored:
            raise ForeignDirectory(
                f"{directory} belongs to {what} {stored!r}, this agent is configured for {configured!r}",
                hint="use the directory's own configuration, or an empty directory",
            )
