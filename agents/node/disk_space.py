"""How much of the node's disk must stay free."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

FREE_BYTES_MIN: Final = 128 << 20
FREE_SHARE_MIN: Final = 20
"""On a small disk, 1/N of its size is enough free space."""
HEADROOM_PERCENT: Final = 15
"""Share of the disk's bytes and inodes that garbage collection keeps free, on top of storage requests."""


def is_full(directory: Path) -> bool:
    """Return whether the disk of `directory` is nearly out of space, out of inodes, or inaccessible."""
    try:
        disk = os.statvfs(directory)
    except OSError:
        return True
    threshold = min(FREE_BYTES_MIN, disk.f_blocks * disk.f_frsize // FREE_SHARE_MIN)
    return disk.f_bavail * disk.f_frsize < threshold or (disk.f_files > 0 and disk.f_favail == 0)
