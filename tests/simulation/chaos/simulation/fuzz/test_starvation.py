"""A large job starts before the small jobs that follow it, although the leader changes while it waits."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from chaos.simulation.fuzz.plan import Plan, draw_plan
from chaos.simulation.fuzz.run import runner
from chaos.simulation.fuzz.workloads.generator import STARVING_JOB, Call, job_names
from chaos.trace.reader import read_trace


@pytest.mark.parametrize("breaks", [(), ("reservation-taken-over",)])
def test_large_job_is_overtaken_only_with_the_mutation(breaks: tuple[str, ...], tmp_path: Path) -> None:
    plans = (draw_plan(seed, "direct", available=False) for seed in range(200))
    plan = next(plan for plan in plans if STARVING_JOB in job_names(plan.load))
    load = [call for call in plan.load if call.target.startswith((STARVING_JOB, "stream"))]
    load.append(Call(4_000, "transfer-leader", "", "transfer", plan.profile.replica_names[0]))
    later = tuple(replace(call, at_ms=call.at_ms + 3_000) for call in sorted(load, key=lambda call: call.at_ms))
    with runner(breaks, out=tmp_path) as run:
        result = run(Plan(plan.profile, (), later, plan.core, ()), False)
    assert {failure.checker for failure in result.failures} == ({"no-starvation"} if breaks else set())
    starts = [event.text("allocation") for event in read_trace(tmp_path).kind("run") if event.text("do") == "start"]
    assert starts[1].startswith("default/stream" if breaks else f"default/{STARVING_JOB}.")
