"""The exit status of a pod that loses power while its sidecars are stopping."""

from __future__ import annotations

import pytest

from chaos.checkers import CHECKERS
from chaos.trace.events import trace_of


@pytest.mark.parametrize(("main_code", "is_accurate"), [(0, True), (1, False), (None, False)])
def test_pod_may_report_a_status_that_its_container_had_before_a_power_loss(main_code, is_accurate):
    ended = [] if main_code is None else [{"do": "ended", "pid": 2, "container": ".main", "code": main_code}]
    events = [
        *ended,
        {"do": "ended", "pid": 1, "code": None, "signal": None, "why": "power"},
        {"do": "exit", "pid": 1, "exit": {"code": 0, "signal": None, "status_known": True}},
    ]
    attempt = {"allocation": "default/batch.0", "epoch": 1}
    records = [(tick, tick, tick, tick, "run", attempt | event) for tick, event in enumerate(events)]
    assert CHECKERS["exit-status-accurate"](trace_of({("a1", "1"): records})).ok is is_accurate
