"""How the chaos endpoint tells whether an allocation has started again after a fault."""

from __future__ import annotations

import pytest

from agents.faults.endpoint import _why_not_started
from agents.sandboxer.messages import WorkloadRecord


@pytest.mark.parametrize(
    ("state", "stop_reason", "has_started"),
    [("starting", "", False), ("running", "", True), ("stopping", "unhealthy", True), ("stopping", "", False)],
)
def test_run_that_is_being_cleaned_up_does_not_count_as_started(
    state: str, stop_reason: str, has_started: bool
) -> None:
    record = WorkloadRecord(
        allocation="default/web.0",
        epoch=1,
        attempt=1,
        job="default/web",
        state=state,
        pid=7,
        cgroup="",
        output="",
        sequence=1,
        adopted=False,
        oom_kills=0,
        started_unix_ms=1,
        exit=None,
        restarts=1,
        stop_reason=stop_reason,
    )
    assert (_why_not_started(record, [record]) == "") is has_started
