"""Real clusters in someone else's project, and with workloads that litter their disks."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from cluster.runtime.trees import remove_tree
from testbed.clusters.isolated_cluster import isolated_network
from tests.support.hostile_files import Victim

pytestmark = [pytest.mark.root, pytest.mark.netns]

LITTER = """
import os, time
for top in ("/data", "/tmp"):
    os.chdir(top)
    if not os.path.exists("name"):
        os.mkfifo("pipe")
        os.symlink(os.environ["VICTIM"], "link")
        os.mkdir(b"\\xff", 0)
        for _ in range(1500):
            os.mkdir("name")
            os.chdir("name")
open("/data/state", "w").write("1")
open("/tmp/app.pid", "w").close()
time.sleep(600)
"""
SCENARIO = """
name = "litter"
duration = "1s"
cluster = { replicas = 1, agents = 1 }
system = { files = ["job.json"], ready = "test -e /tmp/app.pid", capture = "off", disposable = ["/tmp/*"] }
at = [{ t = "0s", fault = "wipe", target = "job:app", for = "500ms" }]
"""


def skerry(directory: Path, *arguments: str) -> None:
    environment = os.environ | {"TMPDIR": str(directory), "PWD": str(directory)}
    command = [sys.executable, "-m", "skerry", *arguments]
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, done.stdout + done.stderr[-3000:]


@pytest.mark.slow
def test_litter_of_a_workload_costs_neither_the_verdict_nor_the_clean_up(tmp_path: Path) -> None:
    victim = Victim(tmp_path / "victim")
    job = {"name": "app", "command": ["python3", "-c", LITTER], "env": {"VICTIM": str(victim.directory)}}
    job |= {"volumes": [{"name": "data", "local": {"name": "data"}}], "terminationGracePeriodSeconds": 0}
    job |= {"volumeMounts": [{"name": "data", "mountPath": "/data"}]}
    (tmp_path / "job.json").write_text(json.dumps(job))
    (tmp_path / "chaos.toml").write_text(SCENARIO)
    try:
        with isolated_network():
            skerry(tmp_path, "chaos", "run", "chaos.toml", "--temporary")
        assert not list(tmp_path.glob("skerry-*"))
        assert victim.is_untouched()
    finally:
        for cluster in tmp_path.glob("skerry-*"):
            remove_tree(cluster)


def test_cluster_starts_in_a_linked_directory_and_replaces_a_planted_log(tmp_path: Path) -> None:
    victim, project = Victim(tmp_path / "victim"), tmp_path / "alias"
    (tmp_path / "real").mkdir()
    project.symlink_to("real")
    (project / "skerry-dev.supervisor.log").symlink_to(victim.file)
    options = ("--dir", str(project / "skerry-dev"))
    with isolated_network():
        skerry(project, "dev", *options, "--detach", "--replicas=1", "--agents=0", "--no-ui", "--no-gateway")
        skerry(project, "dev", "stop", *options)
    assert victim.is_untouched()
