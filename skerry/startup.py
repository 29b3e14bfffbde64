"""Check the Python environment before any command runs."""

from __future__ import annotations

import sys
from importlib.util import find_spec
from pathlib import Path

PACKAGES = ("raft", "cluster", "scheduler", "agents", "chaos")
GC_THRESHOLD = 20_000
"""The default of 700 collects too often for commands that build many objects."""


def check_environment() -> str | None:
    """Return the reason why this interpreter cannot run Skerry safely, or None.

    Assertions must be enabled. Also, other distributions use five of our top-level package names, and installers
    overwrite such packages without warning.
    """
    if sys.flags.optimize:
        return "Skerry does not run with assertions disabled: start Python without -O and PYTHONOPTIMIZE"
    root = Path(__file__).resolve().parent.parent
    for name in PACKAGES:
        spec = find_spec(name)
        origin = Path(spec.origin).resolve() if spec and spec.origin else None
        if origin is None or origin.parent.parent != root:
            return (
                f"the package {name!r} that Python finds is {origin or 'missing'}, not Skerry's own in {root}: "
                "another installed distribution shadows it; install Skerry into an environment of its own"
            )
    return None
