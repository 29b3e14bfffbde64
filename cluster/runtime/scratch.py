"""Temporary directories that `remove_tree` cleans up."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path

from cluster.runtime.trees import remove_tree


@contextlib.contextmanager
def temporary_directory(prefix: str, parent: str | Path | None = None) -> Iterator[Path]:
    """Yield a new private directory, and remove it afterwards. A failed removal does not cost the block its result."""
    directory = Path(tempfile.mkdtemp(prefix=prefix, dir=parent))
    try:
        yield directory
    finally:
        remove_tree(directory, ignore_errors=True)
