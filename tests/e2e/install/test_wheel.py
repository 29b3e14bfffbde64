"""The wheel, built from the sdist, works outside the checkout with only its entry point on PATH.

The environment borrows its dependencies from the tests' own, so that nothing is downloaded.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
import sysconfig
import urllib.request
import venv
from pathlib import Path

import pytest
import yaml

from testbed.clusters.dev_cluster import COMMAND_S

ROOT = Path(__file__).parents[3]


def output(*command: str | Path, cwd: Path, env: dict[str, str] | None = None, code: int = 0) -> str:
    ran = subprocess.run(command, cwd=cwd, env=env, capture_output=True, text=True, timeout=COMMAND_S)
    assert ran.returncode == code, f"{command}\n{ran.stdout}\n{ran.stderr}"
    return ran.stderr if code else ran.stdout


def build(target: str, source: Path, directory: Path) -> Path:
    output(sys.executable, "-m", "hatchling", "build", "--target", target, "--directory", directory, cwd=source)
    (file,) = directory.iterdir()
    return file


def install(home: Path) -> Path:
    """Install as pipx does: into an environment of its own, with a link in ``home/bin``. Return the environment."""
    sdist = build("sdist", ROOT, home / "sdist")
    output("tar", "--extract", "--file", sdist, cwd=home)
    wheel = build("wheel", home / sdist.name.removesuffix(".tar.gz"), home / "wheel")
    environment = home / "environment"
    venv.create(environment, symlinks=True)
    pip = (sys.executable, "-m", "pip", "--python", environment / "bin/python")
    output(*pip, "install", "--no-index", "--no-deps", "--no-compile", wheel, cwd=home)
    # Python reads no .pth files in a directory that a .pth file adds, so the checkout stays off the path.
    (site_packages,) = environment.glob("lib/python*/site-packages")
    (site_packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    (home / "bin").mkdir()
    (home / "bin/skerry").symlink_to(environment / "bin/skerry")
    return environment


@pytest.mark.slow
def test_installed_wheel_needs_no_checkout(tmp_path: Path) -> None:
    environment = install(tmp_path)

    def skerry(*arguments: str, code: int = 0) -> str:
        variables = {"PATH": str(tmp_path / "bin"), "HOME": str(tmp_path)}
        return output("skerry", *arguments, cwd=tmp_path, env=variables, code=code)

    skerry("examples")
    assert "command" in json.loads(skerry("schema", "job"))["properties"]
    assert "redis-lost-writes" in skerry("chaos", "ls")  # listing it reads its job files
    (tmp_path / "wrong.toml").write_text('name = "wrong"\nexpect.budget.elect_ms = -1')
    page = re.search(r"/\S+\.md", skerry("chaos", "run", "wrong.toml", "--backend", "sim", code=2))
    assert page
    assert Path(page[0]).is_relative_to(environment)

    cluster = json.loads(skerry("dev", "--detach", "--replicas", "1", "--agents", "1", "-o", "json"))
    try:
        skerry("run", "examples/batch.toml", "--wait")
        with urllib.request.urlopen(cluster["ui_url"], timeout=COMMAND_S) as response:
            assert b"<script" in response.read()
        (rules,) = yaml.safe_load((tmp_path / "skerry-dev/prometheus.yml").read_text())["rule_files"]
        assert Path(rules).is_file()
    finally:
        skerry("dev", "stop")
    skerry("trace", "view", "skerry-dev/trace", "--out", "run.html")
    assert (tmp_path / "run.html").stat().st_size
