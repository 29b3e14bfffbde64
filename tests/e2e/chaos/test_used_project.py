"""``chaos init`` and its scenario, on a Compose project that has run before."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.support import images
from tests.support.clusters.image_mirror import cluster_with_images

pytestmark = [pytest.mark.root, pytest.mark.netns, pytest.mark.slow]

PROJECT = """
x-common: &common {image: "db:1", stop_grace_period: 0s}
services:
  primary:
    <<: *common
    command: sh /app/serve.sh localhost:80
    volumes: ["./data/primary:/var/lib/db", "./app:/app"]
  replica:
    <<: *common
    command: sh /app/serve.sh primary:80
    volumes: ["./data/replica:/var/lib/db", "./app:/app"]
    depends_on: [primary]
"""
SERVE = """
test ! -e /var/lib/db/old && echo new >/var/lib/db/journal || exit 1
httpd -f -h /var/lib/db &
while sleep 0.5; do timeout 1 wget -qO /dev/null "$1/journal"; done
"""


def test_used_project_starts_empty_and_keeps_its_files(tmp_path: Path) -> None:
    files = {
        "compose.yaml": PROJECT,
        "app/serve.sh": SERVE,
        "data/primary/old": "x" * 600_000,
        "data/replica/old": "x",
        "data/replica/journal": "mine",
    }
    project = tmp_path / "project"
    for name, text in files.items():
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).write_text(text)
    scenario = tmp_path / "chaos.toml"
    with cluster_with_images(tmp_path, {"library/db:1": images.busybox(tmp_path / "image")}) as cluster:
        cluster.json("chaos", "init", str(project / "compose.yaml"), f"--out={scenario}")
        ran = cluster.run("chaos", "run", str(scenario), f"--out={tmp_path / 'run'}")
    print(ran.stdout, ran.stderr)
    assert json.loads((tmp_path / "run/result.json").read_text())["verdict"] == "pass"
    for member in ("primary", "replica"):
        assert f'bind_mounts."data/{member}" = "empty"' in scenario.read_text()
        assert f"./data/{member} starts empty" in ran.stdout
    assert {str(file.relative_to(project)): file.read_text() for file in project.rglob("*") if file.is_file()} == files
