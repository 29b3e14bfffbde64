"""The user and capabilities of a workload inside its user namespace."""

from __future__ import annotations

import os
from collections.abc import Iterable

from agents.sandboxer.linux import syscalls
from agents.sandboxer.messages import User
from agents.sandboxer.spec import CAPABILITIES


def capability_mask(names: Iterable[str]) -> int:
    """Return the bit mask of capabilities such as ``CHOWN``."""
    return sum(1 << CAPABILITIES[name] for name in set(names))


def become(user: User, capabilities: Iterable[str]) -> None:
    """Switch to `user`, and limit this process and its descendants to `capabilities`. Raises OSError.

    As in a container, only UID 0 holds the capabilities, and it loses them when it switches to another user.
    """
    mask = capability_mask(capabilities)
    syscalls.drop_bounding_set(mask)
    os.setgroups(user.groups)
    os.setresgid(user.gid, user.gid, user.gid)
    os.setresuid(user.uid, user.uid, user.uid)
    syscalls.set_capabilities(0 if user.uid else mask)
