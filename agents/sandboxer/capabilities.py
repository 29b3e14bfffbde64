from __future__ import annotations

from typing import Final

from agents.sandboxer import linux

_CAPBSET_READ, _CAPBSET_DROP, _SET_SECUREBITS, _CAP_AMBIENT = 23, 24, 28, 47
_AMBIENT_CLEAR_ALL: Final = 4
_SECUREBITS_NO_ROOT: Final = 0b10_1111
"""Set and lock SECBIT_NOROOT and NO_SETUID_FIXUP, and lock KEEP_CAPS off. UID 0 then gains nothing from exec."""
CAP_SETPCAP: Final = 8
_CAPABILITY_MAX: Final = 63


def drop_bounding_set() -> None:
    """Clear the bounding and ambient sets and lock the securebits. Does nothing without CAP_SETPCAP."""
    if not linux.effective_capabilities() >> CAP_SETPCAP & 1:
        return
    for number in range(_CAPABILITY_MAX + 1):
        if linux.prctl_value(_CAPBSET_READ, number) < 0:
            break
        linux.prctl(_CAPBSET_DROP, number)
    linux.prctl(_CAP_AMBIENT, _AMBIENT_CLEAR_ALL)
    linux.prctl(_SET_SECUREBITS, _SECUREBITS_NO_ROOT)


def drop_capabilities() -> None:
    """Permanently clear all five capability sets. Raises OSError."""
    drop_bounding_set()
    linux.clear_capabilities()


def probe_capabilities() -> str:
    """Try dropping capabilities in a child process. Return an error message, or "" on success."""
    return linux.try_in_child(drop_capabilities)
