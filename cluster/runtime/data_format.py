"""Recognise the data of an older version without writing to it."""

from __future__ import annotations

import json
import os

from cluster.compatibility import STORAGE_FORMAT


def is_outdated(file: str | os.PathLike[str]) -> bool:
    """Return whether a JSON file has a ``format`` below `STORAGE_FORMAT`, or none.

    A missing or damaged file is not outdated. Its reader has a better error for that.
    """
    try:
        with open(file, "rb") as opened:
            return bool(json.load(opened).get("format", 0) < STORAGE_FORMAT)
    except (OSError, ValueError, TypeError, AttributeError):
        return False
