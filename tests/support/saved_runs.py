"""Runs of the calibration suite, saved as fast tests of the verdict.

They are never recorded again. After a change to a format or a rule, they must still get their verdicts.
"""

from __future__ import annotations

import tarfile
from pathlib import Path

ARCHIVE = Path(__file__).with_name("saved_runs.tar.xz")
FAILED = {
    "plain": (),
    "lock-fenced": (),
    "queue": (),
    "transactions": (),
    "refuses-wiped-volume": (),
    "stale-reads": ("linearizable",),
    "recovery-drops-one": ("no-lost-elements",),
    "recovery-replays-twice": ("ordered-log",),
    "worker-crashes": ("no-crash",),
    "counts-twice": ("check",),
}
"""The saved variants, each with the claims that it violates."""


def unpack(directory: Path) -> None:
    """Create a run directory for each variant."""
    with tarfile.open(ARCHIVE) as archive:
        for member in archive:
            (directory / member.name).parent.mkdir(parents=True, exist_ok=True)
            (directory / member.name).write_bytes(archive.extractfile(member).read())
