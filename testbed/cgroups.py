"""Find cgroups on the host."""

from __future__ import annotations

import os
from pathlib import Path


def find_cgroups(pattern: str) -> list[Path]:
    """Return the cgroups of all hierarchies whose path ends with a match of the glob `pattern`.

    `Path.glob` would raise FileNotFoundError if any cgroup were removed during the search.
    """
    cgroups = (Path(path) for path, _, _ in os.walk("/sys/fs/cgroup"))
    return [path for path in cgroups if path.match(pattern)]
