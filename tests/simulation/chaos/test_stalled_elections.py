"""An election over the budget is undecided only if the machine stalled right before it, and no fault explains it."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from chaos.scenario.results import RunResult
from chaos.scenario.runner import Run, evaluate_run
from chaos.scenario.schema import parse_scenario
from chaos.simulation import scenarios
from chaos.trace.clients.writes import load_note
from chaos.trace.events import Trace
from chaos.verdict.causes import election_timeout_ms, leader_losses
from cluster.trace_codes import NoteCode

SCENARIO = """
name = "election"
duration = "6s"
load = {{ rate = "2/s", jobs = 1 }}
at = [{faults}]
expect.budget.elections = 0
"""
FOLLOWER_CUT = '{ t = "1s", for = "1s", fault = "isolate", target = "follower" }'
LEADER_CUT = '{ t = "4s", for = "1s", fault = "isolate", target = "leader" }'


@pytest.mark.parametrize(
    ("faults", "stall_in_timeouts", "earlier_s", "status"),
    [
        pytest.param([FOLLOWER_CUT], 1.2, 0, "undecided", id="explained-by-the-stall"),
        pytest.param([FOLLOWER_CUT], 0.8, 0, "violated", id="stall-too-short"),
        pytest.param([FOLLOWER_CUT], 1.2, 1, "violated", id="stall-too-early"),
        pytest.param([LEADER_CUT], 1.2, 0, "violated", id="explained-by-a-fault"),
        pytest.param([FOLLOWER_CUT, LEADER_CUT], 1.2, 0, "violated", id="another-election"),
    ],
)
@pytest.mark.slow_except("explained-by-the-stall", "another-election")
def test_election_after_a_short_stall(
    faults: list[str],
    stall_in_timeouts: float,
    earlier_s: float,
    status: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def evaluate_with_stall(run: Run, trace: Trace, where: str, out: Path | None) -> RunResult:
        started = load_note(trace, run.id, NoteCode.LOAD_STARTED)
        assert started is not None
        ended = next(loss.ended for loss in leader_losses(trace) if loss.ended.t > started.t)
        stall_s = stall_in_timeouts * election_timeout_ms(trace, ended.n, ended) / 1000
        until_s = run.load_s[0] + (ended.t - started.t) - earlier_s
        run.stalls.record(until_s - stall_s, 0)
        run.stalls.record(until_s, stall_s)
        return evaluate_run(run, trace, where, out)

    monkeypatch.setattr(scenarios, "evaluate_run", evaluate_with_stall)
    # A simulation never stalls. Without pre-vote, the returning follower causes an election that no fault explains.
    scenario = replace(parse_scenario(SCENARIO.format(faults=", ".join(faults)), "test"), breaks=["no-pre-vote"])
    result = scenarios.run_scenario(scenario, seed=1, out=tmp_path)

    assert [claim.status for claim in result.claims if claim.name == "elections"] == [status]
    assert result.verdict == "fail", "a stall does not hide the bug itself"
