"""Check and prepare the Python environment before any command runs."""

from __future__ import annotations

import sys
from importlib.util import find_spec
from pathlib import Path

PACKAGES = ("raft", "cluster", "scheduler", "agents", "chaos")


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


def block_rich() -> None:
    """Make ``import rich`` fail until `allow_rich` is called.

    structlog imports rich and Pygments whenever they are installed, for tracebacks that Skerry does not use. That would
    cost every daemon and command start-up time and memory.
    """
    sys.modules.setdefault("rich", None)  # type: ignore[arg-type]  # the documented way to block an import


def allow_rich() -> None:
    """Undo `block_rich`."""
    if sys.modules.get("rich") is None:
        sys.modules.pop("rich", None)
