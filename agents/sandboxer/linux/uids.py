"""Allocate a distinct host UID to each workload, for its user namespace.

One UID is enough, because a process without capabilities can neither switch user nor chown a file. A UID stays
allocated until the attempt's files are deleted.

Each node claims a block of UIDs by locking a file under `CLAIMS_DIRECTORY`. Every workload's init also holds the lock,
so the claim lasts until the sandboxer and all workloads are gone. A restarted sandboxer recognizes its block by the
owner name in the file.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
from typing import Final

OFF: Final = "off"
DEFAULT_RANGE: Final = "1879048192:268304384"
"""0x7000_0000 to 0x7FFD_FFFF: above the ranges of shadow (up to 600,100,000) and systemd (up to 0x6FFF_FFFF)."""
BLOCK_SIZE: Final = 8192
"""UIDs per node. This exceeds the number of live and retained attempts that a node can have."""
CLAIMS_DIRECTORY: Final = "/run/skerry/users"
UID_MAX: Final = 0xFFFF_FFFE
_RANGE: Final = re.compile(r"(\d{1,10}):(\d{1,10})\Z")
_OWNER_BYTES_MAX: Final = 8192
_TRIES_MAX: Final = 8


class UidsUnavailable(OSError):
    """No UID is available for workloads."""


def parse_range(text: str) -> range:
    """Parse ``FIRST:COUNT`` and shrink it to whole, aligned blocks. Raises UidsUnavailable."""
    match = _RANGE.match(text or DEFAULT_RANGE)
    if match is None:
        raise UidsUnavailable(f"{text!r} is not a UID range; use FIRST:COUNT, such as {DEFAULT_RANGE}")
    first, count = int(match[1]), int(match[2])
    blocks = range(-(-first // BLOCK_SIZE), (first + count) // BLOCK_SIZE)
    if not blocks or blocks.start == 0 or first + count - 1 > UID_MAX:
        raise UidsUnavailable(
            f"{text} must contain an aligned block of {BLOCK_SIZE} UIDs between {BLOCK_SIZE} and {UID_MAX}"
        )
    return range(blocks.start * BLOCK_SIZE, blocks.stop * BLOCK_SIZE)


class UidAllocator:
    """Allocate UIDs round-robin from one node's block. `lock` is the file descriptor of the block's claim."""

    def __init__(self, first: int, lock: int, claim: str) -> None:
        self.first = first
        self.lock = lock
        self._claim = claim
        self._allocated: dict[str, int] = {}
        self._next = int.from_bytes(os.urandom(2)) % BLOCK_SIZE
        """Starts at a random offset, so that a new workload is unlikely to own files that an old one left in /tmp."""

    def allocate(self, name: str) -> int:
        """Allocate a UID to attempt `name`. Raises UidsUnavailable."""
        used = set(self._allocated.values())
        for step in range(BLOCK_SIZE):
            uid = self.first + (self._next + step) % BLOCK_SIZE
            if uid not in used:
                self._next = (uid - self.first + 1) % BLOCK_SIZE
                self._allocated[name] = uid
                return uid
        raise UidsUnavailable(f"all {BLOCK_SIZE} workload UIDs of this node are in use")

    def adopt(self, name: str, uid: int) -> None:
        """Record the UID that an earlier sandboxer allocated to attempt `name`."""
        self._allocated[name] = uid

    def free(self, name: str) -> None:
        """Free the UID of attempt `name`, if it has one."""
        self._allocated.pop(name, None)

    def close(self) -> None:
        """Release the block, unless a workload still holds its lock."""
        with contextlib.suppress(OSError):
            fcntl.flock(self.lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.unlink(self._claim)
            os.rmdir(os.path.dirname(self._claim))
            os.rmdir(os.path.dirname(os.path.dirname(self._claim)))
        os.close(self.lock)


def claim(uid_range: range, owner: str, directory: str = CLAIMS_DIRECTORY) -> UidAllocator:
    """Claim the block that `owner` already holds, or else a random free one. Raises OSError."""
    blocks = range(uid_range.start // BLOCK_SIZE, uid_range.stop // BLOCK_SIZE)
    start = int.from_bytes(os.urandom(4)) % len(blocks)
    candidates = (blocks[(start + step) % len(blocks)] for step in range(len(blocks)))
    for block in (*_owned(directory, owner, blocks), *candidates):
        path = os.path.join(directory, str(block))
        lock = _lock(path, owner)
        if lock >= 0:
            return UidAllocator(block * BLOCK_SIZE, lock, path)
    raise UidsUnavailable(
        f"other nodes on this machine have claimed all UIDs from {uid_range.start} to {uid_range.stop - 1}"
    )


def _owned(directory: str, owner: str, blocks: range) -> list[int]:
    """Return the blocks whose claim files name `owner`."""
    found = []
    with contextlib.suppress(FileNotFoundError):
        for name in sorted(os.listdir(directory)):
            with contextlib.suppress(OSError, ValueError), open(os.path.join(directory, name), "rb") as file:
                if file.read(_OWNER_BYTES_MAX) == owner.encode() and int(name) in blocks:
                    found.append(int(name))
    return found


def _lock(path: str, owner: str) -> int:
    """Lock a block's claim file if it is free or belongs to `owner`. Return the fd, or -1. Raises OSError.

    The owner name is written under an exclusive lock, which is then downgraded to a shared one. The downgrade is not
    atomic, so the name is checked afterwards.
    """
    for _ in range(_TRIES_MAX):
        os.makedirs(os.path.dirname(path), mode=0o755, exist_ok=True)
        try:
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        except FileNotFoundError:  # another sandboxer just removed the directory
            continue
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.ftruncate(fd, 0)
            os.pwrite(fd, owner.encode(), 0)
        with contextlib.suppress(BlockingIOError, FileNotFoundError):
            fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
            if os.stat(path).st_ino == os.fstat(fd).st_ino and os.pread(fd, _OWNER_BYTES_MAX, 0) == owner.encode():
                return fd
        gone = not os.path.exists(path)
        os.close(fd)
        if not gone:
            return -1
    return -1
