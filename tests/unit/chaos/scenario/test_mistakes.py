"""A mistake in a scenario is reported with its line and the next step."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from chaos.errors import FieldPath, ScenarioInvalid
from chaos.scenario.mistakes import convert, line_of
from chaos.scenario.schema import PURPOSES, Scenario, parse_scenario, scenario_text
from scheduler.errors import JobFileError
from scheduler.jobspec.resolve import job_from_object
from skerry.cli.experiments.chaos import list_scenarios
from skerry.cli.main import run

GOOD = '''name = "mine"
lesson = """
[[at]]
t = 1 # not a step, and "not" a comment
"""
duration = "20s"
[params]
wait = "2s"
[settings]
raft.election_timeout_ms = 300
[cluster]
replicas = 1
[system]
files = [
  "zoo.json",  # [
]
capture = "off"
ready.zoo1 = "true"
roles.primary = "true"
[clients]
model = "set"
per = "job:zoo1"
add = "true"
read = "true"
[[at]]
t = "1s"
fault = "kill"
target = "job:zoo1/0"
id = "first"
[[at]]
t = "16s"
fault = "delay"
target = "role:primary"
latency = "100ms"
for = "${wait}"
[[at]]
t = "17s"
heal = "first"
[expect]
always = ["election-safety"]
budget.acked_lost = 0
'''


@pytest.fixture
def source(tmp_path: Path) -> str:
    (tmp_path / "zoo.json").write_text(json.dumps({"name": "zoo1", "command": ["sleep", "9"]}))
    return str(tmp_path / "mine.toml")


@pytest.mark.parametrize(
    ("right", "wrong", "advice"),
    [
        ('for = "${wait}"', 'duration = "2s"', "did you mean for?"),
        ('for = "${wait}"', 'for = "${wiat}"', "did you mean wait?"),
        ('for = "${wait}"', 'for = "soon"', '"5s"'),
        ('t = "16s"', "t = 16", 'for example, t = "16s"'),
        ('t = "16s"', 't = "60s"', "raise `duration`"),
        ('latency = "100ms"', "latency = 100", 'ms"'),
        ('latency = "100ms"', 'latency = "100"', '"100ms"'),
        ('fault = "delay"', 'fault = "latency"', "did you mean delay?"),
        ('fault = "kill"', 'fault = "kil"', "did you mean kill?"),
        ('target = "job:zoo1/0"', 'target = "zoo1"', "did you mean job:zoo1?"),
        ('target = "job:zoo1/0"', 'target = "zoo1.0"', "did you mean job:zoo1/0?"),
        ('target = "job:zoo1/0"', 'target = "job:zoo1.0"', "did you mean job:zoo1/0?"),
        ('target = "job:zoo1/0"', 'target = ["job:zoo1/0", "leader"]', "join selectors with +"),
        ('target = "job:zoo1/0"', 'groups = [["job:zoo1/0"], ["rest"]]', "join selectors with +"),
        ('fault = "kill"', 'fault = "network-partition"', "did you mean partition?"),
        ('target = "job:zoo1/0"', 'target = "zoo*/0"', "did you mean job:zoo*/0?"),
        ('target = "job:zoo1/0"', 'target = "service:zooo1"', "did you mean job:zoo1?"),
        ('target = "job:zoo1/0"', 'target = "job:zoo"', "did you mean zoo1?"),
        ('target = "job:zoo1/0"', 'target = "n1"', "did you mean replica:n1?"),
        ('target = "job:zoo1/0"', 'target = "leadr"', "did you mean leader?"),
        ('target = "job:zoo1/0"', 'targets = "job:zoo1"', "did you mean target?"),
        ('target = "role:primary"', 'target = "primary"', "did you mean role:primary?"),
        ('target = "role:primary"', 'target = "role:primry"', "did you mean primary?"),
        ('id = "first"', 'on = "new-leadr"', "did you mean new-leader?"),
        ('id = "first"', 'loss = "1%"', "it takes target"),
        ('heal = "first"', 'heal = "frist"', "did you mean first?"),
        ('duration = "20s"', "duration = 20", 'for example, duration = "15s"'),
        ('duration = "20s"', "agents = 3", "move it to the table [cluster]"),
        ('duration = "20s"', 'image = "redis"', "skerry chaos init"),
        ("replicas = 1", "replicas = 9", "a whole number of 1 to 5"),
        ("[cluster]", "[clutser]", "did you mean cluster?"),
        ('capture = "off"', 'capture = "header"', "did you mean headers?"),
        ('capture = "off"', 'scripts = "a.sh"', 'scripts = ["..."]'),
        ('ready.zoo1 = "true"', 'ready.zoo2 = "true"', "did you mean zoo1?"),
        ('roles.primary = "true"', "roles.primary = true", "system.roles.primary must be a quoted string"),
        ('model = "set"', 'model = "sets"', "did you mean set?"),
        ('per = "job:zoo1"', 'per = "zoo1"', "job:zoo1"),
        ("raft.election_timeout_ms = 300", "raft.election_timeout = 300", "did you mean raft.election_timeout_ms?"),
        ('always = ["election-safety"]', 'always = ["election-safty"]', "did you mean election-safety?"),
        ("budget.acked_lost = 0", "budget.acks_lost = 0", "did you mean acked_lost?"),
    ],
)
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_mistake_has_its_line_and_advice(right: str, wrong: str, advice: str, newline: str, source: str) -> None:
    line = GOOD.splitlines().index(right) + 1
    with pytest.raises(ScenarioInvalid) as raised:
        parse_scenario(GOOD.replace(right, wrong).replace("\n", newline), source)
    assert raised.value.details == {"line": line}
    assert raised.value.message.startswith(f"{source}:{line}: ") or raised.value.message.endswith(f"(line {line})")
    assert advice in str(raised.value)


def test_missing_field_is_reported_at_its_table(source: str) -> None:
    with pytest.raises(ScenarioInvalid, match=r':30: at\[1\] needs the field t .*t = "5s"'):
        parse_scenario(GOOD.replace('t = "16s"', ""), source)


def test_missing_file_is_reported_at_its_line_with_the_nearest_name(source: str) -> None:
    with pytest.raises(ScenarioInvalid, match=r"zo\.json.*did you mean zoo\.json\?") as raised:
        parse_scenario(GOOD.replace("zoo.json", "zo.json"), source)
    assert raised.value.details == {"line": GOOD.splitlines().index("files = [") + 1}


def test_scenario_that_is_passed_as_a_job_is_recognised() -> None:
    with pytest.raises(JobFileError, match="skerry chaos run"):
        job_from_object(tomllib.loads(GOOD))


@pytest.mark.parametrize("options", ["--target=zoo1", "--target=zoo1 --duration=5s"])
def test_inject_suggests_the_selector_of_a_job(options: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["chaos", "inject", "isolate", *options.split()]) == 2
    assert "did you mean job:zoo1?" in capsys.readouterr().err


def test_generated_text_gets_no_line_number(source: str) -> None:
    with pytest.raises(ScenarioInvalid, match=r"mine\.toml: at"):
        parse_scenario(GOOD.replace('"16s"', "16"), source, has_test=True)


def _fields(value: Any, path: FieldPath = ()) -> Iterator[tuple[Any, FieldPath]]:
    """Yield (table or array, path) for each value in a document."""
    if isinstance(value, dict | list):
        for key in list(value) if isinstance(value, dict) else range(len(value)):
            yield value, (*path, key)
            yield from _fields(value[key], (*path, key))


@pytest.mark.parametrize("wrong", [-1, 1.5, True, "", [[]], {"?": []}])
def test_any_value_of_a_wrong_type_is_located_and_described(wrong: Any) -> None:
    document = tomllib.loads(GOOD)
    del document["settings"]
    for owner, path in _fields(document):
        right, owner[path[-1]] = owner[path[-1]], wrong
        try:
            convert(document, Scenario, "mine.toml")
        except ScenarioInvalid as error:
            problem = error.path[: len(path)], "`" in error.message, line_of(GOOD, error.path) is None
        else:
            problem = path, False, False
        assert problem == (path, False, False)
        owner[path[-1]] = right


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("compose.yaml", "skerry chaos init compose.yaml"),
        ("deploy/app.yml", "skerry chaos init deploy/app.yml"),
        ("redis-lost-write", "did you mean redis-lost-writes?"),
        ("leader-killed.toml", "did you mean leader-killed?"),
        ("mine", "did you mean mine.toml?"),
        ("mien.toml", "did you mean mine.toml?"),
        ("xyz", "skerry chaos ls"),
        ("postgres", "did you mean postgres-fsync-off or postgres-write-skew?"),
        (".", "skerry chaos init FILE"),
    ],
)
def test_wrong_scenario_name_gets_advice(
    name: str, advice: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("mine.toml").touch()
    with pytest.raises(ScenarioInvalid) as raised:
        scenario_text(name)
    assert advice in raised.value.hint


def test_scenarios_are_listed_by_purpose(capsys: pytest.CaptureFixture[str]) -> None:
    list_scenarios.main([], standalone_mode=False)
    groups = capsys.readouterr().out.split("\n\n")
    examples = ("redis-lost-writes", "ring", "jitter", "power-loss", "isolated-agent", "hung-disk", "clock-drift")
    for group, heading, example in zip(groups[:-1], PURPOSES.values(), examples, strict=True):
        assert group.startswith(heading)
        assert f"\n{example} " in group
