"""Parameters are substituted into a scenario file before it is validated."""

from __future__ import annotations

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
