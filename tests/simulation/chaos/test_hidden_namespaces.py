"""Hiding namespaces in a simulated trace leaves none of their names, and changes no checker's result."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.checkers.runner import check_trace
from chaos.simulation.fuzz.plan import draw_plan
from chaos.simulation.fuzz.run import runner
from chaos.trace.events import Trace
from chaos.trace.namespaces import hide_other_namespaces
from chaos.trace.reader import read_trace
from tests.support.budget import sample


def results(trace: Trace) -> dict[str, object]:
    return {finding.name: (finding.ok, finding.checked) for finding in check_trace(trace).invariants}


@pytest.mark.slow
@pytest.mark.parametrize("breaks", [(), ("apply-twice",)])
@pytest.mark.parametrize("seed", sample(range(20), in_ci=[6]))
def test_checkers_decide_the_same(tmp_path: Path, seed: int, breaks: tuple[str, ...]) -> None:
    with runner(breaks, out=tmp_path) as run:
        run(draw_plan(seed, None, False), False)
    trace = read_trace(tmp_path)
    namespaces = sorted({event.text("job").partition("/")[0] for event in trace.kind("job")})
    expected = results(trace)
    for own in ([], namespaces[:1]):
        hidden = Trace(hide_other_namespaces(trace.events, "c1", own))
        assert results(hidden) == expected
        text = str([event.raw for event in hidden])
        assert [name for name in namespaces if f"{name}/" in text] == own
