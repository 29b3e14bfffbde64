from __future__ import annotations

from chaos.trace.events import Trace
from chaos.trace.sometimes import sometimes


def coverage_reached(trace: Trace) -> dict[str, bool]:
    """Return whether the run reached each coverage point."""
    return {name: count > 0 for name, count in sometimes(trace).items()}
