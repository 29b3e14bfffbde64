"""Which volume ``skerry volume rm`` and ``adopt`` act on."""

from __future__ import annotations

import pytest

from skerry.cli.volume import _choose
from skerry.errors import UsageError

READY, MISSING = {"node": "a1", "state": "ready"}, {"node": "a1", "state": "missing"}
HERE, THERE = {"node": "a1", "state": "unknown"}, {"node": "a2", "state": "unknown"}


def test_files_are_never_deleted_on_a_guess() -> None:
    for copies, node in (([READY, THERE], ""), ([HERE, THERE], ""), ([READY], "a2")):
        with pytest.raises(UsageError):
            _choose("data", copies, node)
    assert _choose("data", [THERE], "") is THERE
    assert _choose("data", [READY, THERE], "a1") is READY
    assert _choose("data", [MISSING, HERE], "") is MISSING
    assert _choose("data", [MISSING, HERE], "a1") is HERE
