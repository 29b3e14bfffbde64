"""How `command` and `apply` steps are validated, confined and searched."""

from __future__ import annotations

from collections import Counter
from random import Random
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from chaos.errors import FaultUnsupported, ScenarioInvalid, SearchInvalid
from chaos.faults.majority import keeps_majority
from chaos.faults.registry import FAULTS
from chaos.faults.resolution import ResolvedFault
from chaos.faults.selectors import Member
from chaos.scenario.schema import parse_scenario
from chaos.scenario.writer import format_scenario
from chaos.search.space import Limits, Space
from skerry.dashboard.manual import ManualFaults
from tests.support.virtual_loop import run_virtually

SYSTEM = 'system.files = ["db.yaml"]'
COMMAND = 'fault = "command", target = "job:db/0", run = "echo $${home}"'
APPLY = 'fault = "apply", file = "db.yaml"'


@pytest.fixture
def parse(tmp_path):
    (tmp_path / "db.yaml").write_text("name: db\nreplicas: 3\ncommand: [db]")
    (tmp_path / "compose.yaml").write_text("services: {db: {image: db}}")

    def parse(*steps, system=SYSTEM, confined=False):
        tables = ", ".join(f'{{t = "1s", {step}}}' for step in steps)
        return parse_scenario(f'name = "own"\n{system}\nat = [{tables}]', str(tmp_path / "own.toml"), confined=confined)

    return parse


@pytest.mark.parametrize(
    ("step", "words"),
    [
        (COMMAND.replace("job:db/0", "leader"), "only on allocations"),
        (COMMAND + ', undo = "x"', "never ends"),
        (COMMAND + ', undo = " ", for = "1s"', "must be a text"),
        (COMMAND + ', exits = "job:other"', "names no job"),
        (COMMAND + ', undo = "x", for = "1s", removes = "job:db/1"', "for good"),
        (APPLY + ', for = "1s"', "not undone"),
        (APPLY.replace("db.yaml", "absent.yaml"), "absent.yaml"),
        ('fault = "kill", target = "job:db", for = "1s", search = true', "only command and apply"),
    ],
)
def test_invalid_step_is_rejected(parse, step, words):
    with pytest.raises(ScenarioInvalid, match=words):
        parse(step)


@pytest.mark.parametrize(
    ("step", "system", "words"),
    [
        (APPLY.replace("db.yaml", "/etc/passwd"), SYSTEM, "is outside"),
        (APPLY.replace("db.yaml", "compose.yaml"), SYSTEM, "Compose file is not allowed"),
        (APPLY, "", "needs a .system"),
        (COMMAND, "", "only in the scenario's own"),
        (COMMAND.replace("job:db", "job:default:db"), SYSTEM, "only in the scenario's own"),
    ],
)
def test_dashboard_scenario_reaches_no_other_file_or_job(parse, step, system, words):
    with pytest.raises(ScenarioInvalid, match=words):
        parse(step, system=system, confined=True)


def test_dashboard_form_refuses_both_faults(parse):
    for step in parse(COMMAND, APPLY, confined=True).at:
        with pytest.raises(FaultUnsupported, match="dashboard does not inject"):
            run_virtually(ManualFaults(Mock(), Mock()).inject(step))


def test_search_draws_only_marked_steps_once_each_and_saves_them(parse):
    scenario = parse(COMMAND + ', undo = "x", for = "1s", search = true', APPLY + ", search = true", COMMAND)
    space = Space(scenario, Limits(("command", "apply", "kill")), "proxy")
    drawn = Counter()
    for seed in range(10):
        trial = replace(scenario, at=space.draw_schedule(Random(seed)), duration="1m")
        drawn |= Counter((step.fault, step.undo) for step in trial.at if step.is_admin)
        assert parse_scenario(format_scenario(trial), "/elsewhere/minimal.toml") == trial
    assert drawn == {("command", "x"): 1, ("apply", None): 1}
    with pytest.raises(SearchInvalid, match="offers no command"):
        Space(parse(COMMAND), Limits(("command",)), "proxy")


def test_only_announced_exits_and_rollouts_count_against_the_majority():
    members = [Member(f"r/db.{index}", "a1", 1, "address", "running") for index in range(3)]
    kill = ResolvedFault("k", FAULTS["kill"], "", [("r/db.0",)])
    command = ResolvedFault("c", FAULTS["command"], "", [("r/db.1",)])
    assert keeps_majority([kill, command], ["n1"], members)
    assert not keeps_majority([kill, replace(command, exits=("r/db.2",))], ["n1"], members)
    assert not keeps_majority([kill, ResolvedFault("a", FAULTS["apply"], "", [()])], ["n1"], members)
