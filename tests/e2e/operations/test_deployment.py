"""The deployment guide's commands, run as written on the five machines of `testbed.clusters.machines`."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from testbed.clusters.machines import ROOT, Workstation, guide_sections, machines
from testbed.polling import until

pytestmark = [pytest.mark.root, pytest.mark.netns]


@pytest.fixture
def workstation(tmp_path: Path) -> Iterator[Workstation]:
    with machines(tmp_path) as booted:
        yield booted


def check_change_of_address(workstation: Workstation) -> None:
    """Give a2, whose ``agent.address`` is a name, another address. The name follows later."""
    workstation("ssh a2 'ip address flush eth0; ip address add 10.0.0.32/24 dev eth0'")
    status = until(workstation.status, "a2 is unhealthy", accept=lambda status: status["node_counts"]["unhealthy"])
    assert status["health"] == "degraded"
    assert "node a2: unhealthy (address check fails), not accepting new allocations" in status["alerts"]
    workstation("echo '{name: new, command: [sleep, 1h], nodeSelector: {skerry/node: a2}}' > ~/new.yaml")
    assert "skerry/unhealthy=address" in workstation("skerry run ~/new.yaml; skerry explain new")

    workstation("ssh a2 sed -i s/10.0.0.22/10.0.0.32/ /etc/hosts")
    node = workstation.wait_until_healthy()["nodes"][1]
    assert node["address"] == "10.0.0.32"
    web = node["subnet"].replace(".0/24", ".2")
    workstation(f"ssh a1 curl --fail --fail-early --head --max-time 5 http://{web}:8080 http://10.0.0.32:8080")
    workstation("until skerry exec new -- /bin/true; do sleep 0.2; done; skerry stop new")


@pytest.mark.slow
def test_guide_works_from_empty_machines_to_removal(workstation):
    sections = guide_sections()
    for heading in ("Install Skerry", "Start the replicas", "Start the agents", "Run a job"):
        workstation(sections.pop(heading))
    assert workstation("ssh n1 'ps -o user= -p $(cat /run/skerry-replica.pid)'").strip() == "skerry"
    assert workstation("SKERRY_TOKEN_FILE=~/alice.token skerry node cordon a1 || echo $?").strip() == "5"

    before = workstation.web_servers()
    workstation("ssh a2 'echo 10.0.0.22 box >> /etc/hosts; sed -i s/10.0.0.22/box/ /etc/skerry/agent.env'")
    workstation(guide_sections("upgrading.md")["Upgrade the machines"])
    workstation("for i in 0 1; do until skerry exec shop/web.$i -- /bin/true; do sleep 1; done; done")
    check_change_of_address(workstation)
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
