"""A scenario file cannot widen its access, and what it uses outside its sandboxes is listed."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from chaos.errors import ScenarioInvalid
from chaos.scenario.schema import parse_scenario
from chaos.scenario.settings import RESERVED, TUNING
from chaos.scenario.writer import format_scenario
from cluster.config.settings import all_keys
from skerry.experiments.runs import Overrides, prepare

JOB = """
name: db
image: example.com/db
network: host
env: {KEY: {secretKeyRef: {name: login, key: key}}}
volumes: [{name: host, hostPath: {path: /srv}}]
volumeMounts: [{name: host, mountPath: /host}]
"""
SERVICE = """
apiVersion: v1
kind: Service
metadata: {name: front}
spec: {type: NodePort, selector: {app: db}, ports: [{port: 80, nodePort: 30080}]}
"""
COMPOSE = r"""
services:
  app:
    build: {context: ../source, args: [BUILD_TOKEN]}
    env_file: ../app.env
    environment: ["${UNSET:-PASSED}", "A=\x24{DISGUISED} $${LITERAL} ${size}"]
    volumes: ["../data:/data:ro"]
"""


def outside(directory: Path, scenario: str, **files: str) -> str:
    directory.mkdir(exist_ok=True)
    for name, text in files.items():
        (directory / f"{name}.yaml").write_text(text)
    (directory / "chaos.toml").write_text(f'name = "test"\n{scenario}')
    return "\n".join(prepare(str(directory / "chaos.toml"), Overrides(), "proxy").outside)


@pytest.mark.parametrize(
    "setting",
    [
        'agent.host_paths = "/srv"',
        '"a1:agent".system_paths = "${path}"',
        '"agent.workload_users" = "off"',
        'images.auth_file = "/srv/config.json"',
        'network.range = "192.168.0.0/16"',
    ],
)
def test_file_cannot_widen_its_access(setting: str) -> None:
    with pytest.raises(ScenarioInvalid, match="only --set can change"):
        parse_scenario(f'name = "a"\nparams.path = "/srv"\ncluster.agents = 1\n[settings]\n{setting}', "a.toml")


def test_tuning_keys_exist() -> None:
    assert {key.name for key in all_keys().values() if not key.name.startswith(RESERVED)} > TUNING


def test_saved_scenario_names_the_users_setting_without_granting_it() -> None:
    overrides = Overrides(settings={"agent.host_paths": "/srv", "agent.cpu": "2"})
    text = format_scenario(prepare("leader-killed", overrides, "sim").scenario)
    assert text.startswith("# It needs: --set agent.host_paths=/srv\n")
    assert parse_scenario(text, "a.toml").settings == {"agent.cpu": "2"}


def test_sandboxed_scenario_lists_nothing(tmp_path: Path) -> None:
    assert not outside(tmp_path, 'system.files = ["job.yaml"]', job="name: db\ncommand: [db]")


def test_commands_and_privileges_are_listed(tmp_path: Path) -> None:
    scenario = r"""
    params.key = {env = "API_KEY", default = "made-up"}
    system.files = ["job.yaml", "service.yaml"]
    load.files = ["job.yaml"]
    expect.check = "evil ${key}\r\u001b[8m\u202e\ntrue"
    at = [{t = "1s", fault = "command", target = "job:shop:db", run = "dump"}]
    """
    listed = outside(tmp_path, scenario, job=JOB, service=SERVICE)
    assert r"as you: evil (hidden)\r\x1b[8m\u202e\ntrue" in listed
    for text in ("API_KEY", "path /srv", "host network", "example.com/db", "30080", "default/login", "shop:db: dump"):
        assert text in listed


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("docker-compose"), reason="needs Compose")
def test_inputs_of_a_compose_file_are_listed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    variables = ("BUILD_TOKEN", "PASSED", "DISGUISED")
    for variable in variables:
        monkeypatch.setenv(variable, "made-up")
    (tmp_path / "source").mkdir()
    (tmp_path / "data").write_text("x")
    (tmp_path / "app.env").write_text("B=${IN_FILE}")
    listed = outside(tmp_path / "project", 'params.size = 1\nsystem.files = ["compose.yaml"]', compose=COMPOSE)
    (line,) = (line for line in listed.splitlines() if line.startswith("reads the environment variables "))
    assert set(line.replace(",", "").split()[4:]) == {*variables, "IN_FILE", "UNSET"}
    for text in ("app.env", "/data", "/source", "docker build"):
        assert text in listed
    for text in ("made-up", "LITERAL"):
        assert text not in listed


@pytest.mark.parametrize("image", ["store:dev", "example.com/db:1"])
def test_image_is_listed_as_the_job_names_it_because_it_may_never_be_pulled(tmp_path: Path, image: str) -> None:
    listed = outside(tmp_path, 'system.files = ["job.yaml"]', job=f"name: store\nimage: {image}")
    assert listed == f"uses the image {image}"
