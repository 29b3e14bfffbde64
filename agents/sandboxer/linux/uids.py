"""Give each node a stable range of 65,536 host UIDs and GIDs, to which its workloads' IDs are mapped.

The first UID is stored in the data directory, so files in volumes keep their owners across restarts. A running
sandboxer also locks a file under `CLAIMS_DIRECTORY`, so that a new node on the same machine picks another range.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import os
import re
from dataclasses import dataclass
from typing import Final

from cluster.runtime.files import replace_file

OFF: Final = "off"
DEFAULT_RANGE: Final = "1879048192:268304384"
"""0x7000_0000 to 0x7FFD_FFFF: above the ranges of shadow (up to 600,100,000) and systemd (up to 0x6FFF_FFFF)."""
BLOCK_SIZE: Final = 65_536
"""UIDs per node."""
BASE_NAME: Final = "uid-base"
"""The file in the data directory that holds the node's first UID."""
CLAIMS_DIRECTORY: Final = "/run/skerry/users"
UID_MAX: Final = 0xFFFF_FFFE
_RANGE: Final = re.compile(r"(\d{1,10}):(\d{1,10})\Z")
_TRIES_MAX: Final = 8


class UidsUnavailable(OSError):
    """No UID is available for workloads."""


@functools.cache
def has_single_uid() -> bool:
    """Return whether this process is in a user namespace that maps one UID, as those of ordinary users do."""
    try:
        with open("/proc/self/uid_map", "rb") as file:
            return file.read().split()[2:] == [b"1"]
    except FileNotFoundError:  # the kernel has no user namespaces
        return False


def can_chown() -> bool:
    """Return whether this process can give files to other users."""
    return os.geteuid() == 0 and not has_single_uid()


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


@dataclass(frozen=True, slots=True)
class UidClaim:
    """A node's range, which starts at `first`. `lock` is the descriptor of the claim file at `path`, or -1."""

    first: int
    lock: int
    path: str

    def close(self) -> None:
        """Release the claim. The data directory still remembers the range."""
        if self.lock < 0:
            return
        with contextlib.suppress(OSError):
            os.unlink(self.path)
            os.rmdir(os.path.dirname(self.path))
            os.rmdir(os.path.dirname(os.path.dirname(self.path)))
        os.close(self.lock)


def stored_base(data_dir: str, uid_range: range) -> int:
    """Return the first UID that `data_dir` remembers, or 0.

    Raises:
        UidsUnavailable: The stored value is damaged, or outside `uid_range`.
    """
    path = os.path.join(data_dir, BASE_NAME)
    try:
        with open(path, "rb") as file:
            text = file.read(32).strip()
    except FileNotFoundError:
        return 0
    if not text.isdigit() or int(text) % BLOCK_SIZE or int(text) not in uid_range:
        raise UidsUnavailable(
            f"{path} names a UID range outside agent.workload_users; restore that setting,"
            " or delete the file and change the owners of the files in volumes"
        )
    return int(text)


def claim(uid_range: range, data_dir: str, directory: str = CLAIMS_DIRECTORY) -> UidClaim:
    """Claim the range that `data_dir` remembers, or else a random free one, and store it. Raises OSError."""
    if first := stored_base(data_dir, uid_range):  # even if it is taken: the node's files belong to these UIDs
        return _lock(directory, first)
    firsts = uid_range[::BLOCK_SIZE]
    start = int.from_bytes(os.urandom(4)) % len(firsts)
    for step in range(len(firsts)):
        found = _lock(directory, firsts[(start + step) % len(firsts)])
        if found.lock >= 0:
            try:
                _store(os.path.join(data_dir, BASE_NAME), found.first)
            except OSError:
                found.close()
                raise
            return found
    raise UidsUnavailable(
        f"other nodes on this machine have claimed all UIDs from {uid_range.start} to {uid_range.stop - 1}"
    )


def _store(path: str, first: int) -> None:
    replace_file(path, b"%d\n" % first, is_durable=True)


def _lock(directory: str, first: int) -> UidClaim:
    """Try to lock the claim file of a range. Raises OSError."""
    path = os.path.join(directory, str(first // BLOCK_SIZE))
    for _ in range(_TRIES_MAX):
        fd = -1
        try:
            os.makedirs(directory, mode=0o755, exist_ok=True)
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if os.stat(path).st_ino == os.fstat(fd).st_ino:
                return UidClaim(first, fd, path)
        except BlockingIOError:
            os.close(fd)
            break
        except FileNotFoundError:  # another sandboxer just released the claim
            pass
        if fd >= 0:
            os.close(fd)
    return UidClaim(first, -1, path)
