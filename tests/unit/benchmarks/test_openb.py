"""The openb benchmark: list parsing, reproducible replays and published results."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from benchmarks.__main__ import main
from benchmarks.openb.lists import read_lists
from benchmarks.openb.run import POLICIES, arrivals, replay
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
def test_each_policy_gives_its_figures(
    files: tuple[Path, Path], policy: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(asked(files, "--policy", policy, "--seeds", "2", "-o", "json")) == 0
    result = json.loads(capsys.readouterr().out)
    assert (result["nodes"], result["gpus"], result["seeds"]) == (12, 24, 2)
    assert 70 < result["gpu_allocation_percent"]["mean"] <= 100
    assert 0 <= result["fragmented_gpu_percent"]["mean"] < 40
    assert result["published"]["gpu_allocation_percent"]["fgd"] == 95.39


def test_replay_depends_only_on_the_seed(files: tuple[Path, Path]) -> None:
    lists = read_lists(*files)
    runs = [replay(lists, "spread", seed) for seed in (3, 3, 4)]
    assert [{**run, "replay_cpu_s": 0} for run in runs[:1]] == [{**run, "replay_cpu_s": 0} for run in runs[1:2]]
    assert arrivals(lists, 3) != arrivals(lists, 4)


def test_tasks_arrive_until_they_have_asked_for_130_percent(files: tuple[Path, Path]) -> None:
    lists = read_lists(*files)
    amounts = [task.gpu_thousandths for task in arrivals(lists, 0)]
    assert sum(amounts) > 1.3 * 24_000 >= sum(amounts[:-1])


@pytest.mark.parametrize(
    ("which", "text", "words"),
    [
        (0, "sn,cpu_milli,memory_mib,gpu\n", "line 1: no column model"),
        (0, "", "line 1: no column cpu_milli"),
        (0, NODES.splitlines()[0], "is empty"),
        (0, NODES + "n,1,2,x,T4\n", "line 14: gpu is 'x'"),
        (0, NODES + "n,1,2\n", "line 14: gpu is ''"),
        (0, NODES.replace(",1,T4", ",0,").replace(",2,T4", ",0,").replace(",3,T4", ",0,"), "no node has a GPU"),
        (1, TASKS + "t,-5,1,0,0\n", "line 22: cpu_milli is '-5'"),
        (1, TASKS + "t,5,1,2,500\n", "line 22: 2 GPUs of 500 thousandths"),
        (1, TASKS + "t,5,1,1,1001\n", "line 22: gpu_milli is '1001'"),
        (1, "\n".join(TASKS.splitlines()[:2]), "no task asks for a GPU"),
        (1, "\xff\xfe", "no list of values"),
    ],
)
def test_a_bad_list_is_refused_with_its_line(
    files: tuple[Path, Path], which: int, text: str, words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    files[which].write_bytes(text.encode("latin-1"))
    assert main(asked(files)) == 2
    said = capsys.readouterr().err
    assert words in said
    assert "hint:" in said


def test_files_and_policies_that_do_not_exist_are_named(
    files: tuple[Path, Path], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(asked((files[0], Path("/nowhere.csv")))) == 2
    assert main(asked(files, "--policy", "best")) == 2
    said = capsys.readouterr().err
    assert "/nowhere.csv cannot be read" in said
    assert "fragmentation" in said


def test_models_restrict_where_a_task_may_go(tmp_path: Path) -> None:
    nodes, tasks = tmp_path / "nodes.csv", tmp_path / "tasks.csv"
    nodes.write_text("cpu_milli,memory_mib,gpu,model\n9000,9000,4,T4\n9000,9000,4,P100\n")
    tasks.write_text("cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec\n100,100,1,1000,P100|V100\n")
    assert replay(read_lists(nodes, tasks), "fgd", 0)["gpu_allocation_percent"] == 50


def test_only_the_production_planner_places_tasks(files: tuple[Path, Path], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Planner, "plan", lambda *_: ProposedPlan((), (), more=False))
    assert replay(read_lists(*files), "binpack", 0)["gpu_allocation_percent"] == 0


def test_node_rejected_by_the_scheduler_is_a_usage_error(files: tuple[Path, Path]) -> None:
    files[0].write_text(NODES + "n,1000,1000,1,not a label\n")
    assert main(asked(files)) == 2
