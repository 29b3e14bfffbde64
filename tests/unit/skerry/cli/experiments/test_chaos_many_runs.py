from __future__ import annotations

import pytest

from chaos.scenario.results import RunResult
from skerry.cli.experiments.chaos import _print_summary, _summary


def _result(verdict: str, gap_ms: int | None) -> RunResult:
    return RunResult("isolated-agent", verdict, (), (), {}, {"gap_ms": gap_ms, "elect_ms": None}, "trace")


@pytest.mark.parametrize(
    ("verdicts", "worst"),
    [(["pass", "pass"], "pass"), (["pass", "unknown"], "unknown"), (["unknown", "fail", "pass"], "fail")],
)
def test_overall_verdict_is_the_worst_of_all_runs(verdicts, worst):
    assert _summary([_result(verdict, 1) for verdict in verdicts], len(verdicts)).verdict == worst


def test_metrics_are_summarised_as_min_median_and_max(capsys):
    summary = _summary([_result("pass", 9), _result("pass", None), _result("pass", 5), _result("fail", 6)], 4)
    assert summary.metrics == {"gap_ms": {"min": 5, "median": 6, "max": 9}}
    assert len(summary.runs) == 4
    _print_summary(summary)
    assert "3 of 4 runs passed" in capsys.readouterr().out
