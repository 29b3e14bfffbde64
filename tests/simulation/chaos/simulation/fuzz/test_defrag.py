"""A simulated cluster moves a service to satisfy a GPU request, and all checkers pass."""

from __future__ import annotations

from pathlib import Path

from msgspec.structs import replace

from chaos.report.story.workloads import moves
from chaos.simulation.fuzz.plan import draw_plan
from chaos.simulation.fuzz.run import runner
from chaos.simulation.fuzz.workloads.generator import DEFRAG_BLOCKED_JOB, DEFRAG_MOVABLE_JOB, job_names
from chaos.trace.reader import read_trace


def test_service_is_moved_and_both_jobs_run_on_reserved_capacity(tmp_path: Path) -> None:
    plan = next(
        plan
        for seed in range(200)
        if DEFRAG_BLOCKED_JOB in job_names((plan := draw_plan(seed, "direct", available=False)).load)
    )
    load = tuple(call for call in plan.load if call.target in (DEFRAG_MOVABLE_JOB, DEFRAG_BLOCKED_JOB) or call.policy)
    with runner(out=tmp_path) as run:
        result = run(replace(plan, faults=(), load=load, node_loss=None), False)
    assert not result.failures
    trace = read_trace(tmp_path)
    move = next(event for event in trace.kind("rebalance") if event.text("do") == "move")
    source, target = move.text("node"), move.text("target")
    small, large = f"default/{DEFRAG_MOVABLE_JOB}.0", f"default/{DEFRAG_BLOCKED_JOB}.0"
    runs = [(e.text("do"), e.text("allocation"), e.n) for e in trace.kind("run") if e.text("do") in ("start", "exit")]
    assert runs[:2] == [("start", small, source), ("exit", small, source)]
    assert set(runs[2:4]) == {("start", small, target), ("start", large, source)}
    (told,) = moves(trace)
    assert f"move {small} from {source} to {target} to make room for {large}" in str(told)
