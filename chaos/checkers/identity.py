"""Check that credentials allow only what they should."""

from __future__ import annotations

from chaos.checkers.base import Finding, Verdict
from chaos.trace.events import Trace


def no_impersonation(trace: Trace) -> Finding:
    """Check that a node acts only as itself and in its pools, and that only members open links and propose."""
    verdict = Verdict("no-impersonation")
    pools = {event.text("pool"): event for event in trace.kind("pool")}
    for event in trace.kind("impostor"):
        verdict.checked += 1
        effects = [pools[pool]] if (pool := event.text("pool")) and pool in pools else []
        if effects or event.f.get("accepted") is True:
            verdict.violated(
                f"{event.text('replica')} accepted an impostor that {event.text('attack')}", event, *effects
            )
    return verdict.finding("no impostor attacked")
