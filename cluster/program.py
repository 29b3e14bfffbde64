"""Identify the running build, so that operators can tell replicas apart during an upgrade."""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from zlib import crc32

PARTS = ("raft", "cluster", "scheduler", "agents")
"""The packages that replicas and agents run."""


@cache
def program() -> str:
    """Return ``VERSION+CHECKSUM``, where the checksum is the CRC-32 of the source files. The first call takes 10 ms."""
    root = next(parent for parent in Path(__file__).resolve().parents if parent.name == "cluster").parent
    total = 0
    for file in sorted(file for part in PARTS for file in _sources(str(root / part))):
        with open(file, "rb", buffering=0) as source:
            total = crc32(source.read(), total)
    try:
        known = version("skerry")
    except PackageNotFoundError:  # running from a source tree
        known = "0"
    return f"{known}+{total:08x}"


def _sources(folder: str) -> Iterator[str]:
    with os.scandir(folder) as entries:
        for entry in entries:
            if entry.name.endswith(".py"):
                yield entry.path
            elif "." not in entry.name and entry.name != "__pycache__" and entry.is_dir():
                yield from _sources(entry.path)
