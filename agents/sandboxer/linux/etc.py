"""Generate the files under ``/etc`` that describe a workload's users and network."""

from __future__ import annotations

import functools
from typing import Final

from agents.sandboxer.messages import User

NSSWITCH: Final = "passwd: files\ngroup: files\nhosts: files dns\nservices: files\nprotocols: files\n"
ACCOUNT: Final = "skerry"
"""The name of a user or group that the node has no system account for."""
_SYSTEM_ID_MAX: Final = 999
_NOBODY: Final = 65_534


def network_files(
    hostname: str, address: str, domain: str = "", aliases: str = "", *, host_network: bool
) -> dict[str, str]:
    """Return the contents of ``hostname``, ``hosts`` and ``resolv.conf``. `address` is the workload's IP, or "".

    `aliases` are further lines for ``hosts``. ``resolv.conf`` is the node's. The agent may mount another over it.
    """
    full_name = f"{hostname}.{domain}" if domain else hostname
    names = dict.fromkeys((full_name, hostname.partition(".")[0]))  # ``hostname -f`` prints the first one
    own = "\t".join((address or "127.0.0.1", *names)) + "\n"
    local = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n"
    hosts = (_read("/etc/hosts") if host_network else "") or local
    return {
        "hostname": f"{hostname}\n",
        "hosts": f"{hosts.rstrip()}\n{own}{aliases}",
        "resolv.conf": _read("/etc/resolv.conf"),
    }


def account_files(user: User, home: str) -> dict[str, str]:
    """Return the contents of ``passwd``, ``group`` and ``nsswitch.conf``.

    They list `user` and the node's system accounts, such as ``www-data``, which the node's programs switch to.
    """
    users, groups = dict(_system_accounts("/etc/passwd")), dict(_system_accounts("/etc/group"))
    name = users.get(user.uid, ACCOUNT).partition(":")[0]
    users[user.uid] = f"{name}:x:{user.uid}:{user.gid}::{home}:/bin/sh\n"
    for gid in (user.gid, *user.groups):
        groups.setdefault(gid, f"{ACCOUNT if gid == user.gid else f'{ACCOUNT}{gid}'}:x:{gid}:\n")
    return {"passwd": "".join(users.values()), "group": "".join(groups.values()), "nsswitch.conf": NSSWITCH}


@functools.cache
def _system_accounts(path: str) -> dict[int, str]:
    """Return the lines of a passwd or group file by ID, without people, passwords and group members."""
    found: dict[int, str] = {}
    for line in _read(path).splitlines():
        fields = line.split(":")
        if len(fields) >= 4 and fields[2].isdecimal():
            number = int(fields[2])
            if number <= _SYSTEM_ID_MAX or number == _NOBODY:
                rest = fields[3:] if len(fields) > 4 else [""]
                found.setdefault(number, ":".join([fields[0], "x", fields[2], *rest]) + "\n")
    return found


def _read(path: str) -> str:
    try:
        with open(path, "rb", buffering=0) as file:
            return file.readall().decode(errors="replace")
    except OSError:
        return ""
