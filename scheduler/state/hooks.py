"""The hooks through which the core's rules reach the optional features, without importing them.

The core calls each hook on every entry of `StateStore.features`, in the order of `scheduler.features.registry`. Hooks
run inside apply, so they must be deterministic, and should return at once for jobs that do not use the feature.
"""

from __future__ import annotations

from scheduler.state.pages import Section


class FeatureState:
    """A feature's part of one state store. A subclass overrides the hooks that it needs."""

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections by name. The names must be unique in the store."""
        return {}

    def rebuild(self) -> None:
        """Rebuild derived data after loading. The core's tables are complete by then."""
