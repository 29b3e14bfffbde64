"""The openb benchmark: its figures and the published results."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from benchmarks.__main__ import main
from benchmarks.policies.openb import POLICIES, run_bench
from scheduler.planner.planner import Planner, ProposedPlan

NODES = "sn,cpu_milli,memory_mib,gpu,model\n" + "".join(f"n{i},16000,65536,{i % 3 + 1},T4\n" for i in range(12))
TASKS = "name,cpu_milli,memory_mib,num_gpu,gpu_milli\n" + "".join(
    f"t{i},{1000 * (i % 4)},{1024 * (i % 5)},{(0, 1, 1, 1, 2)[i % 5]},{(0, 470, 320, 1000, 1000)[i % 5]}\n"
    for i in range(20)
)


@pytest.fixture
def files(tmp_path: Path) -> tuple[Path, Path]:
    nodes, tasks = tmp_path / "nodes.csv", tmp_path / "openb_pod_list_default.csv"
    nodes.write_text(NODES)
    tasks.write_text(TASKS)
    return nodes, tasks


def asked(files: tuple[Path, Path], *more: str) -> list[str]:
    return ["openb", "--nodes", str(files[0]), "--pods", str(files[1]), *more]


@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.slow_except("default", "fgd")
def test_results_are_reported_for_each_policy(
    files: tuple[Path, Path], policy: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(asked(files, "--policy", policy, "--seeds", "2", "-o", "json")) == 0
    result = json.loads(capsys.readouterr().out)
    assert (result["nodes"], result["gpus"], result["seeds"]) == (12, 24, 2)
    assert 70 < result["gpu_allocation_percent"]["mean"] <= 100
    assert 0 <= result["fragmented_gpu_percent"]["mean"] < 40
    assert result["published"]["gpu_allocation_percent"]["fgd"] == 95.39


def test_files_and_policies_that_do_not_exist_are_named(
    files: tuple[Path, Path], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(asked((files[0], Path("/nowhere.csv")))) == 2
    assert main(asked(files, "--policy", "best")) == 2
    said = capsys.readouterr().err
    assert "/nowhere.csv cannot be read" in said
    assert "fragmentation" in said


def test_default_policy_packs_as_fragmentation_does(files: tuple[Path, Path]) -> None:
    policies = ("default", "fragmentation", "spread")
    default, fragmentation, spread = (run_bench(*files, policy, 1)["gpu_allocation_percent"] for policy in policies)
    assert default == fragmentation != spread


def test_gpu_models_restrict_placement(files: tuple[Path, Path]) -> None:
    files[0].write_text("cpu_milli,memory_mib,gpu,model\n9000,9000,4,T4\n9000,9000,4,P100\n")
    files[1].write_text("cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec\n100,100,1,1000,P100|V100\n")
    assert run_bench(*files, "fgd", 1)["gpu_allocation_percent"]["mean"] == 50


def test_only_the_production_planner_places_tasks(files: tuple[Path, Path], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Planner, "plan", lambda *_, **__: ProposedPlan((), (), more=False))
    assert run_bench(*files, "binpack", 1)["gpu_allocation_percent"]["mean"] == 0
