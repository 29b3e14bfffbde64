"""The [system] and [clients] tables, and the files that they name."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.errors import FaultUnsupported, ScenarioInvalid
from chaos.faults.selectors import job_selectors
from chaos.scenario.schema import Scenario, parse_scenario, scenario_directory

JOB = 'name: db\nnamespace: prod\nreplicas: "${size}"\ncommand: [sh, -c, "echo ${size} ${other} db.${namespace}"]\n'
SCENARIO = """
name = "own"
params.size = 3
[system]
files = ["db.yaml"]
roles.leader = "true"
[clients]
model = "register"
per = "job:db"
read = "get"
write = "put"
[[at]]
t = "1s"
for = "1s"
fault = "partition"
groups = ["job:db/leader+job:prod:web", "rest"]
[expect]
always = ["linearizable"]
"""
CHECKED = SCENARIO + 'check = "true"'


def parse(directory: Path, text: str = SCENARIO, *, confined: bool = False, **params: str) -> Scenario:
    (directory / "db.yaml").write_text(JOB)
    return parse_scenario(text, str(directory / "own.toml"), params, confined=confined)


def test_system_turns_the_load_off_and_needs_real_nodes(tmp_path):
    scenario = parse(tmp_path)
    assert (scenario.load.per_second, scenario.cluster.agents) == (0, 3)
    assert parse(tmp_path, SCENARIO + "[load]").load.per_second == 20
    assert "sim" not in scenario.backends
    with pytest.raises(FaultUnsupported, match="real programs"):
        scenario.check_backend("sim")


def test_files_get_the_parameters_and_the_namespace_of_the_run(tmp_path):
    scenario = parse(tmp_path, size="5")
    (job,) = scenario.system.bundle(scenario.params, "c1").jobs
    assert (job["namespace"], job["replicas"], job["command"][2]) == ("c1", 5, "echo 5 ${other} db.c1")
    moved = scenario.in_namespace("c1")
    assert (moved.clients.per, moved.at[0].groups) == ("job:c1:db", ("job:c1:db/leader+job:prod:web", "rest"))


def test_patterns_and_roles_stay_within_the_system_and_must_name_something(tmp_path):
    def per(selector):
        return parse(tmp_path, SCENARIO.replace('"job:db"', f'"{selector}"')).in_namespace("c1").clients.per

    assert per("(job:d*+role:leader)/any") == "(job:c1:d*+role:c1:leader)/any"
    for misspelt in ("job:db+job:x*", "(job:db+role:laeder)/any", "(job:db+agent:a1)/any"):
        with pytest.raises(ScenarioInvalid):
            per(misspelt)


def test_role_named_majority_is_not_taken_for_a_sample(tmp_path):
    text = SCENARIO.replace("leader", "majority").replace('"job:db"', '"job:db/majority/any@a1"')
    scenario = parse(tmp_path, text)
    (role,) = scenario.system.roles
    for selector in (scenario.clients.per, scenario.at[0].groups[0]):
        assert job_selectors([selector])[0].role == role


def test_manifests_move_to_the_namespace_and_mount_the_scripts(tmp_path):
    manifest = Path(__file__).parents[4] / "examples" / "clustered" / "redis-sentinel.yaml"
    (tmp_path / "client.py").write_bytes(b"\xff ${size}")
    text = SCENARIO.replace('["db.yaml"]', f'["db.yaml", "{manifest}"]\nscripts = ["client.py"]')
    bundle = parse(tmp_path, text).system.bundle({"size": 1}, "c1")
    assert {job["namespace"] for job in bundle.jobs} | {resource.namespace for resource in bundle.resources} == {"c1"}
    assert [job["volumeMounts"][-1]["mountPath"] for job in bundle.jobs] == ["/scripts"] * 3
    assert bundle.resources[-1].body == {"client.py": b"\xff ${size}"}


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('"db.yaml"', '"missing.yaml"', "cannot read missing.yaml"),
        ('"db.yaml"', '"."', "not a regular file"),
        ('"db.yaml"', '"db.yaml", "db.yaml"', "system.files"),
        ("size = 3", 'size = "many"', "replicas"),
        ('per = "job:db"', 'per = "job:bd"', "job:bd names no job of the system"),
        ('per = "job:db"', 'per = "agent:a1"', "must select allocations"),
        ("roles.leader", "roles.primary", "no probe detects the role"),
        ("roles.leader", "ready.web", "system.ready names no job"),
        ('"register"', '"registre"', "clients.model has no option 'registre'"),
        ('write = "put"', "", "needs a command for `write`"),
        ('write = "put"', 'write = "put"\nadd = "x"', "has no operation add"),
        ('write = "put"', 'program = "client"', "clients.program replaces read"),
        ('write = "put"', 'write = "put"\nrate = "0/s"', "clients.rate"),
        ('write = "put"', 'write = "put"\ntimeout = "0s"', "clients.timeout"),
        ('"linearizable"', '"no-lost-elements"', "is a property of the set model"),
        ("always =", 'waive = ["harness"]\nalways =', "expect.waive has no option"),
        ("always =", 'waive = ["linearizable"]\nalways =', "in both expect.always and expect.waive"),
        ("[clients]", 'setup.typo = "true"\n[clients]', "system.setup names no job"),
        (SCENARIO[SCENARIO.index("[system]") : SCENARIO.index("[clients]")], "", r"need a \[system\]"),
    ],
)
def test_mistakes_are_rejected_before_anything_runs(tmp_path, old, new, message):
    with pytest.raises(ScenarioInvalid, match=message):
        parse(tmp_path, SCENARIO.replace(old, new))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (CHECKED, "does not run expect.check"),
        (SCENARIO.replace("db.yaml", "../db.yaml"), "is outside"),
        (SCENARIO.replace("[system]", '[system]\nscripts = ["/etc/passwd"]'), "is outside"),
    ],
)
def test_confined_scenario_cannot_use_the_machine(tmp_path, text, message):
    with pytest.raises(ScenarioInvalid, match=message):
        parse(tmp_path, text, confined=True)


def test_confined_parameter_cannot_enter_a_builtin_check():
    source = str(scenario_directory("builtin") / "own.toml")
    with pytest.raises(ScenarioInvalid, match=r"does not run expect\.check"):
        parse_scenario(CHECKED.replace('check = "true"', 'check = "echo ${size}"'), source, confined=True)


def test_confined_scenario_cannot_use_a_compose_file(tmp_path):
    (tmp_path / "compose.yaml").write_text("services: {db: {image: a, env_file: /etc/shadow}}")
    with pytest.raises(ScenarioInvalid, match="a Compose file is not allowed"):
        parse(tmp_path, SCENARIO.replace("db.yaml", "compose.yaml"), confined=True)


@pytest.mark.parametrize(
    ("limits", "limit_s"),
    [("", 70), ('timeout = "10s"', 10), ('timeout = "600s"', 600), ('timeout = "600s"\nconverge_timeout = "5s"', 5)],
)
def test_convergence_outlasts_a_repair_every_minute_and_follows_a_raised_timeout(tmp_path, limits, limit_s):
    scenario = parse(tmp_path, SCENARIO.replace("[clients]", f"{limits}\n[clients]"))
    assert scenario.system.converge_timeout_s == limit_s
