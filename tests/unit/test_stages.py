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
    "unit/test_c": (["slow"], "simulation"),
    "integration/test_d": (["slow"], "clusters"),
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


def test_full_run_includes_every_stage() -> None:
    assert f"\nstages=({' '.join(stages.STAGES)})\n" in (ROOT / ".ci/full").read_text()
