"""Change limits and shares in tests."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from scheduler.model.commands import SetNamespace
from scheduler.model.limits import LIMITS
from tests.support.scheduler.scheduler_world import SchedulerWorld


def shrink(monkeypatch: pytest.MonkeyPatch, name: str, *, cluster: int, share: int | None = None) -> None:
    """Lower a cluster-wide limit and its default share."""
    monkeypatch.setitem(LIMITS, name, replace(LIMITS[name], cluster=cluster, share=share or cluster))


def set_shares(world: SchedulerWorld, shares: dict[str, int], namespace: str = "default") -> None:
    assert world.apply(SetNamespace(namespace, shares, (), 0, world.now_ms)).ok
