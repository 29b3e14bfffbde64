"""Snapshots keep a replay short, and cost little."""

from __future__ import annotations

from unittest.mock import MagicMock, Mock, call

import pytest

from scheduler.replication.snapshot_policy import is_snapshot_due
from scheduler.state import pages, snapshot
from tests.support.scheduler.scheduler_world import SchedulerWorld, job

BYTES_PER_PLACEMENT = 120


def is_due_after(placements: int, *, attempts: int = 0, jobs: int = 0, snapshot_bytes: int = 0) -> bool:
    store = MagicMock(jobs=range(jobs))
    store.attempts.table.rows = attempts
    return is_snapshot_due(store, placements // 20, placements * BYTES_PER_PLACEMENT, snapshot_bytes)


def test_a_full_cluster_at_800_placements_a_second_takes_a_snapshot_every_one_to_two_minutes() -> None:
    full = {"attempts": 500_000, "jobs": 1_000, "snapshot_bytes": 4 << 20}
    assert not is_due_after(60 * 800, **full)
    assert is_due_after(120 * 800, **full)


@pytest.mark.parametrize("size", [{"attempts": 5_000_000}, {"jobs": 100_000}, {"snapshot_bytes": 1 << 30}])
def test_a_larger_state_is_written_less_often(size: dict[str, int]) -> None:
    assert not is_due_after(10_000)
    assert is_due_after(100_000)
    assert not is_due_after(100_000, **size)


def test_unchanged_columns_are_not_compressed_again(monkeypatch: pytest.MonkeyPatch) -> None:
    compress = Mock(wraps=pages.packed)
    monkeypatch.setattr(snapshot, "packed", compress)
    world = SchedulerWorld("a1")
    for name in ("first", "second"):
        world.submit(job(name))
        world.schedule()
        chunks = list(world.state.freeze().chunks())
        restored = world.state.empty()
        restored.restore(world.state.index, world.state.term, chunks)
        assert restored.store.attempts.table.rows == len(restored.store.attempts.used_rows())
        for state in (world.state, restored):
            compress.reset_mock()
            assert list(state.freeze().chunks()) == chunks
            (epochs,) = state.store.attempts.epoch.freeze()
            assert call(epochs.value.tobytes()) not in compress.call_args_list
