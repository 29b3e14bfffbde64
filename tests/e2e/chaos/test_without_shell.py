"""Experiments on images that have no shell."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import pytest

from tests.support import images
from tests.support.clusters.image_mirror import cluster_with_images

pytestmark = [pytest.mark.root, pytest.mark.netns]

EXAMPLE = Path(__file__).parents[3] / "examples" / "etcd-compose"
PROJECT = """
services:
  db1:
    image: bare:1
    command: [sleep, "600"]
    stop_grace_period: 0s
    user: "1000"
    read_only: true
    volumes: ["./data:/data"]
"""
USES_OWN_SLEEP = "timeout 5 sleep --version | grep GNU"
SCENARIO = f"""
name = "bare"
duration = "1s"
cluster = {{replicas = 1, agents = 1}}
at = [{{t = "0s", fault = "command", target = "job:db*/leader", run = "{USES_OWN_SLEEP}"}}]

[system]
files = ["compose.yaml"]
scripts = ["direct.sh", "env.sh"]
timeout = "30s"
setup."db?" = "/scripts/direct.sh 'a b' && /scripts/env.sh"
ready."db*" = "grep ' /.skerry ro,' /proc/self/mountinfo"
roles.leader = "{USES_OWN_SLEEP}"
"""


def run_bare(directory: Path):
    files = {
        "compose.yaml": PROJECT,
        "data/myid": "1",
        "data/journal": "old",
        "bare.toml": SCENARIO,
        "direct.sh": f'#!/bin/sh -e\ntest "$1" = "a b" && {USES_OWN_SLEEP}',
        "env.sh": "#!/usr/bin/env sh\ngrep 1 /data/myid && test ! -e /data/journal && echo new >/data/journal",
    }
    (directory / "data").mkdir()
    for name, text in files.items():
        (directory / name).write_text(text)
    layout = directory / "image"
    layers = [images.layer(images.installed("/bin/sleep"))]
    images.set_tag(layout, images.add_manifest(layout, layers, images.ARCHITECTURE))
    with cluster_with_images(directory, {"library/bare:1": layout}) as cluster:
        return cluster.run("chaos", "run", str(directory / "bare.toml"), "--out", str(directory / "run"))


@pytest.mark.slow
def test_commands_prefer_the_programs_of_the_image_and_see_no_old_data(tmp_path):
    done = run_bare(tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "./data starts empty except for myid" in done.stdout
    assert len((done.stdout + done.stderr).splitlines()) <= 15, done.stdout + done.stderr
    assert (tmp_path / "data/journal").read_text() == "old"


@pytest.mark.slow
def test_node_without_a_static_busybox_names_the_package(tmp_path, monkeypatch):
    shutil.copy("/bin/sleep", tmp_path / "busybox.static")
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    done = run_bare(tmp_path)
    assert done.returncode != 0
    assert "install the package busybox-static" in done.stderr, done.stdout + done.stderr


@pytest.mark.slow
def test_etcd_keeps_its_data_when_the_leader_is_isolated(tmp_path, monkeypatch):
    monkeypatch.setenv("ETCD_IMAGE", "etcd:3")
    scenario = shutil.copytree(EXAMPLE, tmp_path / "example") / "leader.toml"
    scenario.write_text("cluster = {replicas = 1, agents = 1}\n" + scenario.read_text())
    with cluster_with_images(tmp_path, {"library/etcd:3": images.stock("etcd")}) as cluster:
        done = cluster.run("chaos", "run", str(scenario), "--out", str(tmp_path / "run"), "-o", "json")
    assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads(done.stdout)["history"]["counts"]["checked"] > 0
