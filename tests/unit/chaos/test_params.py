"""Parameters are substituted into a scenario file before it is validated."""

from __future__ import annotations

import os

import pytest

from chaos.errors import ScenarioInvalid
from chaos.scenario.schema import parse_scenario

TEXT = """
name = "test"
params = { size = 3, rate = 2.5, trace = false }
cluster.replicas = "${size}"
load = { rate = "${rate}/s", command = ["/bin/sh", "-c", "echo ${HOME} $${size} ${size}"] }
"""


def test_whole_reference_keeps_its_type_and_shell_variables_survive():
    scenario = parse_scenario(TEXT, "test.toml", {"size": "5", "trace": "true"})
    assert (scenario.cluster.replicas, scenario.load.rate) == (5, "2.5/s")
    assert scenario.load.command[2] == "echo ${HOME} ${size} 5"
    assert scenario.params == {"size": 5, "rate": 2.5, "trace": True}


@pytest.mark.parametrize(
    ("text", "params", "message"),
    [
        (TEXT, {"size": "many"}, "not a valid value for the parameter size"),
        (TEXT, {"trace": "1"}, "not a valid value for the parameter trace"),
        (TEXT + 'duration = "${length}"', {}, "no parameter 'length'"),
        ('name = "test"\nparams.sizes = [1]', {}, "not a valid parameter"),
        ('name = "test"\nparams = 1', {}, "must be a table"),
    ],
)
def test_invalid_parameters(text, params, message):
    with pytest.raises(ScenarioInvalid, match=message):
        parse_scenario(text, "test.toml", params)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        pytest.param("a = " + "[" * 5000, "nested too deeply", id="deep"),
        pytest.param("seed = " + "9" * 5000, "number that is too long", id="digits"),
        pytest.param(f'params.a = "{"x" * 1001}"', "longer than 1000", id="long"),
        ("params.a = nan", "not a finite number"),
        ('load.files = ["pipe.toml"]', "not a regular file"),
        ('load.files = ["a\\u0000"]', "invalid path"),
        ('load.rate = "0.0000000000001/s"', "load.rate must be like"),
        ('load.timeout = "0s"', "longer than zero"),
        ("load.command = []", "is empty"),
        ('load.sides = {"a\\n" = "leader"}', "load.sides"),
        ('duration = "0s"', "longer than zero"),
        ("expect.budget.elect_ms = -1", "must be a whole number of 0 to"),
        ('at = [{t = "0s", fault = "bandwidth", target = "leader", rate = "9999999MB/s"}]', "is more than"),
    ],
)
def test_hostile_file_gets_a_clear_error(tmp_path, line, message):
    os.mkfifo(tmp_path / "pipe.toml")
    with pytest.raises(ScenarioInvalid, match=message):
        parse_scenario(f'name = "test"\n{line}', str(tmp_path / "test.toml"))
