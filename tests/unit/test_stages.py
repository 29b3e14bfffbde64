"""The gate and the stages of ``.ci/full`` together run every test once."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support import stages

ROOT = Path(__file__).parents[2]
MARKS = {
    "unit/test_a": ([], "gate"),
    "e2e/test_b": (["docker"], "gate"),
    "unit/test_c": (["slow"], "unit"),
    "simulation/chaos/test_i": (["slow"], "simulation"),
    "integration/test_d": (["slow"], "components"),
    "e2e/test_j": (["slow"], "clusters"),
    "e2e/chaos/test_exec": (["slow"], "suites"),
    "e2e/chaos/test_e": (["slow"], "experiments"),
    "e2e/chaos/test_f": (["slow", "docker"], "compose"),
    "e2e/test_g": (["slow", "qemu"], "vm"),
    "unit/test_h": (["slow", "soak"], None),
}


@pytest.mark.parametrize("stage", stages.STAGES)
def test_stage_runs_its_own_tests_and_prints_their_times(stage: str, pytester: pytest.Pytester, monkeypatch) -> None:
    monkeypatch.setattr(stages, "SOAK", False)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini("[pytest]\nmarkers =\n slow\n soak\n docker\n qemu")
    for name, (marks, _) in MARKS.items():
        lines = ["import pytest", *(f"@pytest.mark.{mark}" for mark in marks), "def test_it(): pass"]
        pytester.makepyfile(**{f"tests/{name}": "\n".join(lines)})
    output = pytester.runpytest(f"--stage={stage}", plugins=[stages]).stdout.str()
    assert set(re.findall(r"\d s  tests/(.*)\.py", output)) == {name for name in MARKS if MARKS[name][1] == stage}


def passed_cases(pytester: pytest.Pytester, mark: str, stage: str) -> list[str]:
    pytester.makeini("[pytest]\nmarkers =\n slow\n slow_except\n slow_combinations")
    matrix = '@pytest.mark.parametrize("b", "xy")\n@pytest.mark.parametrize("a", "1234")'
    pytester.makepyfile(test_matrix=f"import pytest\n{matrix}\n@pytest.mark.{mark}\ndef test_it(a, b): pass")
    result = pytester.runpytest("-v", f"--stage={stage}", plugins=[stages])
    if result.ret == pytest.ExitCode.USAGE_ERROR:
        raise pytest.UsageError(result.stderr.str())
    return re.findall(r"\[(.*)\] PASSED", result.stdout.str())


@pytest.mark.parametrize(
    ("mark", "in_gate"),
    [
        ("slow_combinations", "1-x 2-y 3-x 4-y"),
        ("slow_combinations('b')", "1-x 1-y"),
        ("slow_except('1-*', '4-y')", "1-x 1-y 4-y"),
    ],
)
def test_gate_runs_some_cases_and_a_stage_the_others(mark: str, in_gate: str, pytester, monkeypatch) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    gate, others = passed_cases(pytester, mark, "gate"), passed_cases(pytester, mark, "unit")
    assert gate == in_gate.split()
    assert sorted(gate + others) == [f"{a}-{b}" for a in "1234" for b in "xy"]


def test_case_that_does_not_exist_is_an_error(pytester: pytest.Pytester, monkeypatch) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    with pytest.raises(pytest.UsageError, match="matches no case"):
        passed_cases(pytester, "slow_except('1-x', '5-x')", "gate")


def test_full_run_includes_every_stage() -> None:
    assert f"\nstages=({' '.join(stages.STAGES)})\n" in (ROOT / ".ci/full").read_text()
