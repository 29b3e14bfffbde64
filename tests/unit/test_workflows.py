"""The GitHub workflows, and the scripts that they call."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


def test_actions_are_pinned_to_commits() -> None:
    workflows = "".join(path.read_text() for path in ROOT.glob(".github/workflows/*"))
    actions = re.findall(r"uses: (\w\S*)", workflows)
    assert actions
    assert [action for action in actions if not re.search(r"@[0-9a-f]{40}$", action)] == []


def test_readme_job_has_every_docker_command_of_the_readme() -> None:
    readme, script = (ROOT / "README.md").read_text(), (ROOT / ".ci/readme").read_text()
    commands = re.findall(r"(?m)(?:^|\$ |~/skerry/|`)(docker(?:-compose|/skerry) [^#`\n]*[^#`\s])", readme)
    assert len(commands) > 5
    assert [command for command in commands if command not in script] == []


@pytest.mark.parametrize(
    ("tag", "plugin", "notes"),
    [("v1.1.0", "1.1.0", "new\n"), ("v1.1.0", "1.1.0.dev0", ""), ("v1.0.0", "1.0.0", "")],
)
def test_release_needs_the_version_of_its_tag(tmp_path: Path, tag: str, plugin: str, notes: str) -> None:
    for directory in (".ci", "pytest-skerry"):
        (tmp_path / directory).mkdir()
    (tmp_path / "pyproject.toml").write_text('version = "1.1.0"\n')
    (tmp_path / "pytest-skerry/pyproject.toml").write_text(f'version = "{plugin}"\n')
    (tmp_path / "CHANGELOG.md").write_text("# Changelog\n## 1.1.0 (2027-01-01)\nnew\n## 1.0.0\nold\n")
    script = shutil.copy(ROOT / ".ci/release-notes", tmp_path / ".ci")
    ran = subprocess.run([script, tag], capture_output=True, text=True)
    assert (ran.stdout, ran.returncode == 0) == (notes, bool(notes))
