"""Removing namespaces from a simulated trace leaves nothing of them, and causes no false accusation or pass."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.checkers.runner import check_trace, without_other_namespaces
from chaos.simulation.fuzz.plan import draw_plan
from chaos.simulation.fuzz.run import runner
from chaos.trace.events import Trace
from chaos.trace.excerpt.checkpoint import write_trace
from chaos.trace.reader import read_trace
from tests.support.budget import sample


def results(trace: Trace) -> tuple[set[str], set[str]]:
    """Return the invariants that held, and those that were violated."""
    checked = check_trace(trace)
    return {finding.name for finding in checked.invariants if finding.ok}, {
        finding.name for finding in checked.violated
    }


@pytest.mark.slow
@pytest.mark.parametrize("breaks", [(), ("apply-twice",)])
@pytest.mark.parametrize("seed", sample(range(20), in_ci=[6]))
def test_checkers_decide_the_same(tmp_path: Path, seed: int, breaks: tuple[str, ...]) -> None:
    with runner(breaks, out=tmp_path) as run:
        run(draw_plan(seed, None, False), False)
    trace = read_trace(tmp_path)
    namespaces = sorted({event.text("job").partition("/")[0] for event in trace.kind("job")})
    held, violated = results(trace)
    for own in ([], namespaces[:1]):
        saved = tmp_path / f"saved-{len(own)}"
        write_trace(without_other_namespaces(trace.events, "c1", own), saved)
        hidden = read_trace(saved)
        still_held, still_violated = results(hidden)
        assert still_violated == violated
        assert still_held <= held
        assert {event.text("job").partition("/")[0] for event in hidden.kind("job", "place")} == set(own)
        text = str([event.raw for event in hidden])
        assert [name for name in namespaces if f"{name}/" in text] == own
