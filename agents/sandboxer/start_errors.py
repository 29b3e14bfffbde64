"""Distinguish errors caused by the node from errors caused by the job, while an attempt is being started."""

from __future__ import annotations

import errno
import os
from typing import Final

_DISK: Final = (errno.ENOSPC, errno.EDQUOT, errno.EIO)
_HOST: Final = (*_DISK, errno.EROFS, errno.ENOMEM, errno.EAGAIN, errno.EMFILE, errno.ENFILE, errno.ENOBUFS)


def names_disk_fault(message: str) -> bool:
    """Return whether another process's error message reports a full or failing disk.

    Other shortages do not count, because in a sandbox they may come from the workload's own limits.
    """
    return any(os.strerror(number).lower() in message.lower() for number in _DISK)


def is_node_error(error: OSError) -> bool:
    """Return whether an error in the agent or the sandboxer means that the node lacks a resource or is failing."""
    return error.errno in _HOST or (error.errno is None and names_disk_fault(str(error)))
