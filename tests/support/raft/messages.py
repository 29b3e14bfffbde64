"""Build Raft messages of a given size."""

from __future__ import annotations

from raft.messages import Append, Entry


def append(size: int = 0) -> Append:
    return Append(1, 0, 0, 0, 0, (Entry(1, 1, 1, b"x" * size),) if size else ())
