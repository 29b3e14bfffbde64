"""Move an unpacked image to another UID range: ``python owners.py DIRECTORY OLD_BASE NEW_BASE COUNT``.

It prints the image's fingerprint. It runs as a script, to keep the work out of the agent's process.
"""

from __future__ import annotations

import os
import stat
import sys
import zlib

_CAPABILITIES = "security.capability"


def shift(root: str, old: range, new_base: int) -> int:
    """Change the owners in `old`, which must equal the new range or lie apart from it. Raises OSError.

    Returns:
        A checksum of the files' paths, modes, sizes and modification times.
    """
    pending, offset, fingerprint = [root], new_base - old.start, 0
    while pending:
        path = pending.pop()
        status = os.lstat(path)
        is_directory = stat.S_ISDIR(status.st_mode)
        if is_directory:
            pending += (os.path.join(path, name) for name in os.listdir(path))
        version = () if is_directory else (status.st_size, status.st_mtime_ns)
        fingerprint += zlib.crc32(ascii((path, status.st_mode, version)).encode())
        if not offset or status.st_uid not in old:  # the latter is a hard link to a file that is done
            continue
        # A change of owner removes capabilities, and the setuid and setgid bits.
        has_capabilities = _CAPABILITIES in os.listxattr(path, follow_symlinks=False)
        capabilities = os.getxattr(path, _CAPABILITIES, follow_symlinks=False) if has_capabilities else b""
        os.lchown(path, status.st_uid + offset, status.st_gid + offset)
        if status.st_mode & (stat.S_ISUID | stat.S_ISGID):
            os.chmod(path, status.st_mode)
        if capabilities:
            os.setxattr(path, _CAPABILITIES, capabilities, follow_symlinks=False)
    return fingerprint


if __name__ == "__main__":
    old_base, base, count = map(int, sys.argv[2:])
    sys.stdout.write(str(shift(sys.argv[1], range(old_base, old_base + count), base)))
