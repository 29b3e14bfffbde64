"""The deployment guide's commands, run as written on five machines made of network, mount and PID namespaces.

``ssh``, ``scp`` and ``systemctl`` are stand-ins, and ``install_skerry`` links to this checkout instead of downloading.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from chaos.backends.netns.namespaces import PrivateNetwork

pytestmark = [pytest.mark.root, pytest.mark.netns]

ROOT = Path(__file__).resolve().parents[2]
ADDRESSES = {"n1": "10.0.0.11", "n2": "10.0.0.12", "n3": "10.0.0.13", "a1": "10.0.0.21", "a2": "10.0.0.22"}
BOOT = """
for directory in etc opt usr/src; do
  mkdir -p $0/upper/$directory $0/work/$directory /$directory
  mount -t overlay -o lowerdir=/$directory,upperdir=$0/upper/$directory,workdir=$0/work/$directory overlay /$directory
done
mkdir -p $0/lib /etc/systemd/system; mount --bind $0/lib /var/lib; mount -t tmpfs -o mode=755 run /run
mount -t tmpfs shm /dev/shm
echo ready; read _
"""
TOOLS = {
    "ssh": 'machine=$1; shift; export JOURNAL=$HOME/$machine.log\n'
    'exec nsenter --target $(cat $HOME/$machine.pid) --net --mount --pid --wd="$PWD" sh -ec "$*"',
    "scp": 'target=${!#}; exec ssh ${target%%:*} cp "${@:1:$#-1}" ${target#*:}',
    "systemctl": f'exec {sys.executable} -IS {ROOT}/tests/support/fakes/systemctl.py "$@"',
    "install_skerry": f"exec ssh $1 ln -sfn {sys.prefix} /opt/skerry",
}  # fmt: skip


def guide_sections() -> dict[str, str]:
    """Return the shell commands under each heading, without the definition of ``install_skerry``."""
    sections = {}
    for section in (ROOT / "docs/guides/deployment.md").read_text().split("\n## ")[1:]:
        blocks = re.findall(r"^```sh\n(.*?)^```", section, re.DOTALL | re.MULTILINE)
        sections[section.partition("\n")[0]] = "".join(b for b in blocks if not b.startswith("install_skerry()"))
    return sections


@pytest.fixture
def workstation(tmp_path: Path) -> Iterator[Callable[[str], str]]:
    """Return a function that runs commands on the workstation. Exported variables last from one call to the next."""
    (tmp_path / "bin").mkdir()
    for name, script in TOOLS.items():
        (tmp_path / "bin" / name).write_text(f"#!/bin/bash\n{script}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    environment = {"HOME": str(tmp_path), "PATH": f"{tmp_path}/bin:{sys.prefix}/bin:{os.environ['PATH']}:/usr/sbin"}
    (tmp_path / "exported").touch()

    def run(commands: str) -> str:
        script = f". ~/exported\n{commands}\nexport -p > ~/exported"
        ran = subprocess.run(
            [*network.hub.launcher, "timeout", "90", "bash", "-ec", script],
            env=environment, cwd=ROOT, stdin=subprocess.DEVNULL, capture_output=True, text=True,
        )  # fmt: skip
        logs = "".join(f"\n--- {log.name}\n{log.read_text()[-1500:]}" for log in sorted(tmp_path.glob("*.log")))
        assert ran.returncode == 0, f"{commands}\n{ran.stdout[-3000:]}\n{ran.stderr[-3000:]}{logs}"
        return ran.stdout

    with contextlib.ExitStack() as stack:
        network = stack.enter_context(contextlib.closing(PrivateNetwork(ADDRESSES, hub_address="10.0.0.1")))
        asyncio.run(network.connect())
        for name, namespace in network.nodes.items():
            unshare = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
            command = [*namespace.launcher, *unshare, "bash", "-ec", BOOT, str(tmp_path / name)]
            machine = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            assert machine.stdout.readline() == b"ready\n"  # closing its input powers the machine off
            (tmp_path / f"{name}.pid").write_text(Path(f"/proc/{machine.pid}/task/{machine.pid}/children").read_text())
        stack.callback(run, "for machine in a1 a2; do ssh $machine systemctl stop skerry-workloads || true; done")
        yield run


def test_guide_works_from_empty_machines_to_removal(workstation):
    sections = guide_sections()
    for heading in ("Install Skerry", "Start the replicas", "Start the agents", "Run a job"):
        workstation(sections.pop(heading))
    assert workstation("ssh n1 'ps -o user= -p $(cat /run/skerry-replica.pid)'").strip() == "skerry"
    assert workstation("SKERRY_TOKEN_FILE=~/alice.token skerry node cordon a1 || echo $?").strip() == "5"

    servers = "for machine in a1 a2; do ssh $machine \"pgrep -f 'http[.]server'\"; done"
    before = workstation(servers)
    workstation(sections.pop("Upgrade"))
    workstation("for i in 0 1; do until skerry exec shop/web.$i -- /bin/true; do sleep 1; done; done")
    assert workstation(servers) == before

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
