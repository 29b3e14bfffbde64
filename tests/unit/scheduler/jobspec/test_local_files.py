"""The check of local files, as scenarios and Compose's own inputs use it."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.errors import ScenarioInvalid
from chaos.scenario.schema import parse_scenario
from scheduler.jobspec.compose.inputs import Inputs
from scheduler.jobspec.local_files import FileRefused
from skerry.experiments.outside import list_outside

SCENARIO = """
name = "files"
duration = "5s"
system = { files = ["job.toml"], scripts = ["script"] }
expect.check = "true"
"""


def test_script_of_a_scenario_is_checked_after_its_link_is_resolved(tmp_path: Path) -> None:
    project = tmp_path / "project"
    project.mkdir()
    (project / "job.toml").write_text('name = "db"\ncommand = ["x"]')
    (project / "script").symlink_to("../key")
    (tmp_path / "key").touch(mode=0o600)
    source = str(project / "scenario.toml")
    scenario = parse_scenario(SCENARIO, source)
    assert [resource.kind for resource in scenario.system.bundle({}).resources] == ["Secret"]
    assert f"reads the file {tmp_path}/key" in list_outside(scenario, project, "proxy")
    (tmp_path / "key").unlink()
    (tmp_path / "key").symlink_to("/proc/self/environ")
    with pytest.raises(ScenarioInvalid, match="belongs to the node"):
        parse_scenario(SCENARIO, source)


@pytest.mark.parametrize(
    "text",
    [
        "services: {web: {label_file: /proc/self/environ}}",
        "services: {}\n---\nservices: {web: {env_file: !override [/dev/zero]}}",
        "services: {web: {env_file: !!binary L2Rldi96ZXJv}}",
        "services: {web: {extends: {file: /dev/stdin, service: web}}}",
        "include: [{path: other.yaml, env_file: /proc/self/environ}]",
        "include: [{path: compose.yaml, project_directory: /proc/self}]",
        "services: {web: {env_file: cwd/file}}",
        "include: ['oci://example.invalid/project']",
    ],
)
def test_input_is_refused_before_compose_reads_it(tmp_path: Path, text: str) -> None:
    (tmp_path / "compose.yaml").write_text(text)
    (tmp_path / "cwd").symlink_to("/proc/self/cwd")
    with pytest.raises(FileRefused):
        Inputs(tmp_path, lambda text, env_files: text).check([tmp_path / "compose.yaml"])
