"""A snapshot stays usable after a version that appends a field to a row has loaded it."""

from __future__ import annotations

import pytest
from msgspec.structs import astuple, replace

from scheduler.fsm import FSM
from scheduler.jobspec.resolve import resolve_object
from scheduler.state import deduplication
from scheduler.state.tables.jobs import JobRow
from tests.support.scheduler.scheduler_world import SchedulerWorld


def test_state_from_an_older_snapshot_can_be_saved_again(monkeypatch: pytest.MonkeyPatch) -> None:
    def world() -> FSM:
        fresh = SchedulerWorld("a1")
        fresh.submit(resolve_object({"name": "web", "command": ["/bin/true"]}))
        return fresh.state

    encoded = deduplication.encode

    def without_last_field(value: object) -> bytes:
        if isinstance(value, JobRow):
            value = replace(value, status=astuple(value.status)[:-1])
        return encoded(value)

    with monkeypatch.context() as patch:
        patch.setattr(deduplication, "encode", without_last_field)
        old = world()
        stream = b"".join(old.freeze().chunks())
    expected = b"".join(world().freeze().chunks())
    assert stream != expected

    upgraded = FSM()
    upgraded.restore(old.index, old.term, [stream])
    saved = b"".join(upgraded.freeze().chunks())
    FSM().restore(old.index, old.term, [saved])
    assert saved == expected, "it agrees with a replica that applied the log"
