"""Decide whether this version opens a directory, from the JSON file that has its ``format``. Nothing is written.

That one number covers every file in the directory. The files are ``agent.json`` for a node, ``plan.json`` for a
development cluster and ``ca/format.json`` for the Compose volumes.
"""

from __future__ import annotations

import json
import os
from typing import NamedTuple

from cluster.compatibility import STORAGE_FORMAT, STORAGE_FORMAT_MIN


class Refusal(NamedTuple):
    """Why this version cannot open some data, and what to do."""

    message: str
    hint: str


def read_format(file: str | os.PathLike[str]) -> int | None:
    """Return a file's ``format``, or 0 if it is from before there was one.

    A missing or damaged file gives None. Its reader has a better error for that.
    """
    try:
        with open(file, "rb") as opened:
            found = json.load(opened).get("format", 0)
    except (OSError, ValueError, AttributeError, RecursionError):
        return None
    return found if isinstance(found, int) else None


def refusal_of(found: int | None, subject: str) -> Refusal | None:
    """Return why data of format `found` does not open, or None if it does. `subject` names it in the message."""
    if found is None or STORAGE_FORMAT_MIN <= found <= STORAGE_FORMAT:
        return None
    if found > STORAGE_FORMAT:
        return Refusal(
            f"a newer version of Skerry wrote {subject}: the format is {found}, and this version reads up to "
            f"{STORAGE_FORMAT}",
            "nothing was changed; install that version again, or go back by backup as in docs/guides/upgrading.md",
        )
    return Refusal(
        f"a version of Skerry older than 0.3.0 wrote {subject}, and this version cannot open that in place",
        "nothing was changed; run that version, take a `skerry backup` and stop its workloads; then restore the "
        "backup with this version, as in docs/guides/upgrading.md",
    )
