"""Which exit in the kernel a reported exit status is compared with."""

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


KILLED = {"code": None, "signal": 9, "status_known": True}
SUCCEEDED = {"code": 0, "signal": None, "status_known": True}
ENDED = ("run", {"do": "ended", "pid": 1, "code": 0, "signal": None})
INIT_REPORTED = ("note", {"text": "exit", "container": "init-0", "pid": 1, "exit": SUCCEEDED})
RUN_REPORTED = ("run", {"do": "exit", "pid": 1, "exit": SUCCEEDED, "awaits_restart": True})


@pytest.mark.parametrize(
    ("before", "is_accurate"),
    [
        pytest.param([ENDED, INIT_REPORTED], True, id="stopped before exec, with the PID of its init container"),
        pytest.param([ENDED, RUN_REPORTED], True, id="stopped before exec, with the PID of its previous run"),
        pytest.param([ENDED, INIT_REPORTED, ENDED], False, id="succeeded, with the PID of its init container"),
        pytest.param([ENDED, ("note", INIT_REPORTED[1] | {"pid": 2})], False, id="another container was reported"),
    ],
)
def test_reported_kill_is_compared_only_with_an_exit_that_was_not_reported_yet(before, is_accurate):
    events = [*before, ("run", {"do": "exit", "pid": 1, "exit": KILLED})]
    attempt = {"allocation": "default/batch.0", "epoch": 1}
    records = [(tick, tick, tick, tick, kind, attempt | fields) for tick, (kind, fields) in enumerate(events)]
    is_violated = CHECKERS["exit-status-accurate"](trace_of({("a1", "1"): records})).ok is False
    assert is_violated is not is_accurate
