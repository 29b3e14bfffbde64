"""Move an unpacked image to another UID range: ``python owners.py DIRECTORY OLD_BASE NEW_BASE COUNT``.

It runs as a script, to keep the work out of the agent's process, and so imports nothing of ours.
"""

from __future__ import annotations

import os
import stat
import sys

_CAPABILITIES = "security.capability"


def shift(root: str, old: range, new_base: int) -> None:
    """Change the owners in `old`, which must equal the new range or lie apart from it. Raises OSError."""
    pending, offset = [root], new_base - old.start
    while pending:
        path = pending.pop()
        status = os.lstat(path)
        if stat.S_ISDIR(status.st_mode):
            pending += (os.path.join(path, name) for name in os.listdir(path))
        if status.st_uid not in old:  # a hard link to a file that is done
            continue
        # A change of owner removes capabilities, and the setuid and setgid bits.
        has_capabilities = _CAPABILITIES in os.listxattr(path, follow_symlinks=False)
        capabilities = os.getxattr(path, _CAPABILITIES, follow_symlinks=False) if has_capabilities else b""
        os.lchown(path, status.st_uid + offset, status.st_gid + offset)
        if status.st_mode & (stat.S_ISUID | stat.S_ISGID):
            os.chmod(path, status.st_mode)
        if capabilities:
            os.setxattr(path, _CAPABILITIES, capabilities, follow_symlinks=False)


if __name__ == "__main__":
    old_base, base, count = map(int, sys.argv[2:])
    shift(sys.argv[1], range(old_base, old_base + count), base)
