from __future__ import annotations

from raft.protocols import Disk


def read_file(disk: Disk, name: str) -> bytes | None:
    """Return a file's contents, or None if it does not exist."""
    try:
        file = disk.open(name)
    except FileNotFoundError:
        return None
    data = file.read_at(0, file.size())
    file.close()
    return data


def replace_file(disk: Disk, name: str, data: bytes) -> None:
    """Replace a file atomically and durably."""
    temporary = f"{name}.new"
    if temporary in disk.names():
        disk.remove(temporary)
    file = disk.open(temporary, create=True)
    file.write_at(0, data)
    file.sync()
    file.close()
    disk.rename(temporary, name)
    disk.sync_directory()


class SimAgentFiles:
    """An agent's data directory on a simulated disk."""

    NAME = "agent.json"

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        disk.lock()

    def location(self) -> str:
        """Return the identity of the directory."""
        return self._disk.inode()

    def read(self) -> bytes | None:
        """Return the agent's saved state, if any."""
        return read_file(self._disk, self.NAME)

    def replace(self, data: bytes) -> None:
        """Replace the agent's saved state."""
        replace_file(self._disk, self.NAME, data)

    def close(self) -> None:
        """Release the directory's lock."""
        self._disk.close()
