"""Check the Python environment before any command runs, and keep its imports short."""

from __future__ import annotations

import contextlib
import gc
import os
import sys
from collections.abc import Iterator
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


@contextlib.contextmanager
def fast_imports() -> Iterator[None]:
    """Skip garbage collection and the system's CAs while modules are imported. Use this before any thread starts.

    Nearly everything that an import allocates stays alive, so collecting it is wasted time. Importing aiohttp parses
    the system's CAs twice, although a cluster has its own CA. `tcp_connector` reads them if a connection needs them.
    """
    ca_file = os.environ.get("SSL_CERT_FILE")
    os.environ["SSL_CERT_FILE"] = os.devnull
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()  # or the next collection would scan it all
        gc.enable()
        if ca_file is None:
            del os.environ["SSL_CERT_FILE"]
        else:
            os.environ["SSL_CERT_FILE"] = ca_file
