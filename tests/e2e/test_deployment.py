"""The deployment guide's commands, run as written on the five machines of `tests.support.machines`."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.machines import ROOT, Workstation, guide_sections, machines

pytestmark = [pytest.mark.root, pytest.mark.netns]


@pytest.fixture
def workstation(tmp_path: Path) -> Iterator[Workstation]:
    with machines(tmp_path) as booted:
        yield booted


def test_guide_works_from_empty_machines_to_removal(workstation):
    sections = guide_sections()
    for heading in ("Install Skerry", "Start the replicas", "Start the agents", "Run a job"):
        workstation(sections.pop(heading))
    assert workstation("ssh n1 'ps -o user= -p $(cat /run/skerry-replica.pid)'").strip() == "skerry"
    assert workstation("SKERRY_TOKEN_FILE=~/alice.token skerry node cordon a1 || echo $?").strip() == "5"

    before = workstation.web_servers()
    workstation(sections.pop("Upgrade"))
    workstation("for i in 0 1; do until skerry exec shop/web.$i -- /bin/true; do sleep 1; done; done")
    assert workstation.web_servers() == before

    workstation(sections.pop("Remove machines"))
    assert not sections
    assert workstation("for machine in a1 a2; do ssh $machine nft list tables; done") == ""
    assert workstation("find /sys/fs/cgroup -maxdepth 2 -name 'skerry-prod-*'") == ""


def test_systemd_accepts_the_units(tmp_path):
    for unit in (ROOT / "deploy/systemd").glob("*.service"):
        (tmp_path / unit.name).write_text(unit.read_text().replace("/opt/skerry", sys.prefix))
    ran = subprocess.run(["systemd-analyze", "verify", *tmp_path.iterdir()], capture_output=True, text=True, timeout=60)
    assert ran.returncode == 0, ran.stderr
    assert "skerry-" not in ran.stderr  # an unknown key is only a warning
    assert "\nKillMode=process\n" in (tmp_path / "skerry-agent.service").read_text()
