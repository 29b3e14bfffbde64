"""Which volume ``skerry volume rm`` and ``adopt`` act on."""

from __future__ import annotations

import pytest

from scheduler.model.responses.volumes import VolumeSummary
from skerry.cli.resources.volume import _choose
from skerry.errors import UsageError
from tests.support.api_calls import fake_response


def volume(node: str, state: str) -> VolumeSummary:
    return fake_response(VolumeSummary, {"node": node, "state": state})


READY, MISSING = volume("a1", "ready"), volume("a1", "missing")
HERE, THERE = volume("a1", "unknown"), volume("a2", "unknown")


def test_ambiguous_volume_is_never_deleted() -> None:
    for copies, node in (([READY, THERE], ""), ([HERE, THERE], ""), ([READY], "a2")):
        with pytest.raises(UsageError):
            _choose("data", copies, node)
    assert _choose("data", [THERE], "") is THERE
    assert _choose("data", [READY, THERE], "a1") is READY
    assert _choose("data", [MISSING, HERE], "") is MISSING
    assert _choose("data", [MISSING, HERE], "a1") is HERE
