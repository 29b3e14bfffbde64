"""A snapshot stays usable after a version that appends a field to a row has loaded it."""

from __future__ import annotations

import pytest
from msgspec.structs import astuple, replace

from scheduler.jobspec.resolve import resolve_object
from scheduler.state import FSM, pages
from scheduler.state.tables.jobs import JobRow
from tests.support.scheduler_world import World


def test_state_from_an_older_snapshot_can_be_saved_again(monkeypatch: pytest.MonkeyPatch) -> None:
    def world() -> FSM:
        each = World("a1")
        each.submit(resolve_object({"name": "web", "command": ["/bin/true"]}))
        return each.state

    encoded = pages._encoded

    def without_last_field(value: object) -> bytes:
        if isinstance(value, list) and value and isinstance(value[0], tuple) and isinstance(value[0][1], JobRow):
            value = [(number, replace(row, status=astuple(row.status)[:-1])) for number, row in value]
        return encoded(value)

    with monkeypatch.context() as patch:
        patch.setattr(pages, "_encoded", without_last_field)
        old = world()
        stream = b"".join(old.freeze().chunks())
    expected = b"".join(world().freeze().chunks())
    assert stream != expected

    upgraded = FSM()
    upgraded.restore(old.index, old.term, [stream])
    saved = b"".join(upgraded.freeze().chunks())
    FSM().restore(old.index, old.term, [saved])
    assert saved == expected, "it agrees with a replica that applied the log"
