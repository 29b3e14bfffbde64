"""`skerry chaos judge`, on saved runs of the calibration suite and on simulated ones."""

from __future__ import annotations

import contextlib
import copy
import json
import os
import shutil
import signal
from random import Random

import pytest

from benchmarks.calibration.variants import VARIANTS
from chaos.scenario.judging import evidence, judgement
from chaos.scenario.runner import Run
from chaos.verdict.exits import MemberExits
from cluster.errors import SkerryError
from skerry.cli.main import run
from tests.support import saved_runs


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    directory = tmp_path_factory.mktemp("saved")
    saved_runs.unpack(directory)
    return directory


@pytest.fixture
def copy_of(saved, tmp_path):
    return lambda name: shutil.copytree(saved / name, tmp_path / name)


@pytest.fixture
def judge(capsys):
    """Returns the exit code, the result and what was printed to standard error."""

    def judge(directory):
        capsys.readouterr()
        code = run(["chaos", "judge", str(directory), "-o", "json"])
        out, err = capsys.readouterr()
        return code, json.loads(out or "{}"), err

    return judge


def edit(file, change):
    document = json.loads(file.read_bytes())
    change(document)
    file.write_text(json.dumps(document))


def contents(directory):
    return {file: file.read_bytes() for file in directory.rglob("*") if file.is_file()}


@pytest.mark.parametrize("name", saved_runs.FAILED)
def test_saved_calibration_run_gets_the_right_verdict(saved, judge, name):
    before = contents(saved / name)
    code, result, remarks = judge(saved / name)
    assert (result["verdict"], tuple(result["failed"])) == (VARIANTS[name].expected, saved_runs.FAILED[name])
    assert code == (1 if result["failed"] else 0)
    assert "saved" not in remarks, "every claim has its saved status"
    assert ("expect.check was not run again" in remarks) == (name == "counts-twice")
    assert contents(saved / name) == before


def test_edited_history_changes_the_verdict(copy_of, judge):
    file = copy_of("plain") / "history-clients.jsonl"
    ops = list(map(json.loads, file.read_text().splitlines()))
    next(op for op in reversed(ops) if (op["f"], op["type"]) == ("read", "ok"))["value"] = 999_999
    file.write_text("".join(f"{json.dumps(op)}\n" for op in ops))
    code, result, remarks = judge(file.parent)
    assert (code, result["failed"]) == (1, ["linearizable"])
    assert "the verdict differs from the saved one, pass; changed claims: linearizable" in remarks


def test_edited_trace_changes_the_verdict(copy_of, judge):
    directory = copy_of("queue")
    for file in (directory / "trace").iterdir():
        file.write_text(file.read_text().replace('"reason":"killed"', '"reason":"signaled"'))
    assert judge(directory)[1]["failed"] == ["no-crash", "no-unrequested-stop"]


def test_changed_rule_changes_the_verdict(saved, judge, monkeypatch):
    monkeypatch.setattr(MemberExits, "_is_disk_error", lambda *_: False)
    code, _, remarks = judge(saved / "refuses-wiped-volume")
    assert (code, "differs from the saved one, pass" in remarks) == (6, True)


def test_saved_result_is_only_compared(copy_of, judge):
    directory = copy_of("stale-reads")
    edit(directory / "result.json", lambda result: result.update(verdict="pass"))
    assert judge(directory)[::2] == (1, "the verdict differs from the saved one, pass\n")
    (directory / "result.json").unlink()
    assert judge(directory)[::2] == (1, "there is no saved result to compare with\n")


def replace_with_fifo(file):
    file.unlink()
    os.mkfifo(file)


@pytest.mark.parametrize(
    ("name", "damage", "message"),
    [
        ("evidence.json", lambda file: file.unlink(), "has no evidence.json"),
        ("evidence.json", replace_with_fifo, "has no evidence.json"),
        ("evidence.json", lambda file: os.truncate(file, 100), "cannot read"),
        ("evidence.json", lambda file: os.truncate(file, evidence.EVIDENCE_BYTES_MAX + 1), "larger than 64 MiB"),
        ("evidence.json", lambda file: file.write_text('{"x":' + "[" * 100_000), "cannot read"),
        ("evidence.json", lambda file: file.write_text('{"format": 99}'), "has format 99"),
        ("history-clients.jsonl", replace_with_fifo, "there is no file"),
        ("history-clients.jsonl", lambda file: os.truncate(file, 30), "is damaged"),
        ("trace", shutil.rmtree, "is not a directory"),
        ("trace", lambda directory: list(map(replace_with_fifo, list(directory.iterdir()))), "holds no trace"),
    ],
)
def test_damaged_directory_gets_an_error(copy_of, judge, name, damage, message):
    directory = copy_of("worker-crashes")
    damage(directory / name)
    code, result, error = judge(directory)
    assert code not in (0, 70)
    assert "verdict" not in result
    assert message in error + str(result)


def leaves(node):
    """Yield each value's container and key."""
    for key, value in node.items() if isinstance(node, dict) else enumerate(node[:2]):
        yield node, key
        if isinstance(value, dict | list):
            yield from leaves(value)


def test_hostile_evidence_gets_a_verdict_or_an_error(copy_of):
    file, rng = copy_of("worker-crashes") / "evidence.json", Random(1)
    original = json.loads(file.read_bytes())
    hostile = {str: "x", int: -(10**18), float: 1e308, list: [], dict: {}, bool: True, type(None): None}
    for _ in range(25):
        document = copy.deepcopy(original)
        for node, key in rng.sample(list(leaves(document)), 3):
            node[key] = hostile[type(node[key])]
        file.write_text(json.dumps(document))
        with contextlib.suppress(SkerryError):
            assert judgement.judge_directory(file.parent)[0].verdict in ("fail", "unknown")


def test_stranger_can_neither_run_a_command_nor_control_the_terminal(copy_of, tmp_path, capsys):
    def plant(document):
        document["expect"]["check"] = f"touch {tmp_path}/ran"
        document["expect"]["budget"] = {"client_\x1b[2J": 1}
        document["scenario"] = document["check"]["claim"]["summary"] = "\x1b[2J"

    directory = copy_of("counts-twice")
    edit(directory / "evidence.json", plant)
    assert run(["chaos", "judge", str(directory), "--verbose"]) == 1
    assert "\x1b" not in "".join(capsys.readouterr())
    assert not (tmp_path / "ran").exists()


def test_verdict_that_rests_on_hidden_text_is_not_changed_silently(copy_of, judge):
    directory = copy_of("refuses-wiped-volume")
    edit(directory / "evidence.json", lambda document: document.update(has_secrets=True))
    assert judge(directory)[0] == 0
    for file in (directory / "trace").glob("client-*"):
        events = list(map(json.loads, file.read_text().splitlines()))
        hidden = (event | {"text": "(hidden)"} if event["k"] == "output" else event for event in events)
        file.write_text("".join(f"{json.dumps(event)}\n" for event in hidden))
    code, result, _ = judge(directory)
    assert (code, result["reasons"][0]) == (6, judgement.HIDDEN)


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_simulated_run_gets_the_same_result_after_a_move(tmp_path, judge, monkeypatch, is_interrupted):
    source = tmp_path / "source"
    source.mkdir()
    (source / "job.toml").write_text('name = "web"\ncommand = ["sleep", "9"]')
    (source / "chaos.toml").write_text("""
        name = "moved"
        duration = "2s"
        params = {password = {secret = true}}
        lesson = "${password}"
        load.files = ["job.toml"]
        at = [{t = "500ms", fault = "isolate", target = "leader", for = "1s"}]
        expect = {eventually.leader = "5s", budget.elect_ms = 1}""")
    if is_interrupted:
        settle = Run._settle
        monkeypatch.setattr(Run, "_settle", lambda run: signal.raise_signal(signal.SIGTERM) or settle(run))
    options = ["--backend=sim", "--seed=7", "--param=password=swordfish", f"--out={tmp_path / 'run'}"]
    assert run(["chaos", "run", str(source / "chaos.toml"), *options]) == (130 if is_interrupted else 1)
    shutil.rmtree(source)
    moved = (tmp_path / "run").rename(tmp_path / "moved")
    expected = json.loads((moved / "result.json").read_bytes())
    assert expected["interrupted"] == is_interrupted
    paths = {"trace": str(moved / "trace"), "report": str(moved / "report.html")}
    assert judge(moved)[1] | {"format": 1} == {"v": 1} | expected | paths
    assert b"swordfish" not in (moved / "evidence.json").read_bytes()
