"""The `restarted-by-node` checker allows the backoff that a node really applies."""

from __future__ import annotations

import pytest

from chaos.checkers.restarts import restarted_by_node
from chaos.trace.events import trace_of
from tests.support.traces.builder import TraceBuilder
from tests.support.traces.long_run import records


@pytest.mark.parametrize(("lost_starts", "is_in_time"), [(0, False), (3, True)])
def test_start_that_died_with_the_sandboxer_lengthens_the_backoff(lost_starts: int, is_in_time: bool) -> None:
    builder = TraceBuilder()
    builder.start("n1", "00000001").line("job", do="submit", job="default/web", index=1)
    node = builder.start("a1", "00000002")
    attempt = {"allocation": "default/web.0", "epoch": 2, "attempt": 1}
    never_began = {"reason": "node-fault", "status_known": False}
    for _ in range(lost_starts):
        node.line("run", do="exit", pid=0, exit=never_began, awaits_restart=True, **attempt)
    node.line("run", do="start", pid=7, **attempt)
    node.line("run", do="ended", pid=7, code=1, why="exit", **attempt)
    builder.ms += 8_000
    node.line("run", do="began", pid=8, **attempt)

    assert restarted_by_node(trace_of(records(builder))).ok is is_in_time


@pytest.mark.parametrize("is_init", [True, False])
def test_init_container_is_not_mistaken_for_the_main_process_that_reuses_its_pid(is_init: bool) -> None:
    builder = TraceBuilder()
    builder.start("n1", "00000001").line("job", do="submit", job="default/web", index=1)
    node = builder.start("a1", "00000002")
    process = {"allocation": "default/web.0", "epoch": 2, "attempt": 1, "pid": 7}
    node.line("run", do="began", **process)
    if not is_init:
        node.line("run", do="start", **process)
    node.line("run", do="ended", code=0, why="exit", **process)
    builder.ms += 20_000
    node.line("run", do="began", **process)
    node.line("run", do="start", **process)

    is_violated = restarted_by_node(trace_of(records(builder))).ok is False
    assert is_violated is not is_init
