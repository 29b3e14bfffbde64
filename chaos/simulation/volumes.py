"""The local volumes of a simulated node."""

from __future__ import annotations

from agents.prestart.hooks import Launch
from scheduler.model.volumes import ABSENT


class SimVolumeFiles:
    """Volumes without contents, which survive everything but a wipe of the node. Implements `VolumeFiles`."""

    def __init__(self) -> None:
        self._indexes: dict[str, int] = {}

    async def scan(self) -> dict[str, int]:
        """See `VolumeFiles.scan`."""
        return dict(self._indexes)

    async def read(self, volume: str) -> int:
        """See `VolumeFiles.read`."""
        return self._indexes.get(volume, ABSENT)

    async def create(self, volume: str, index: int, launch: Launch) -> None:
        """See `VolumeFiles.create`."""
        self._indexes[volume] = index

    def restore(self, volume: str) -> None:
        """Put the files of a volume that the cluster does not know on the disk."""
        self._indexes[volume] = 1

    def remove(self, volume: str, index: int) -> None:
        """See `VolumeFiles.remove`."""
        if self._indexes.get(volume) == index:
            del self._indexes[volume]
