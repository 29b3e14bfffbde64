"""The five machines of the deployment guide, made of network, mount and PID namespaces, and a workstation.

``ssh``, ``scp`` and ``systemctl`` are stand-ins, and ``install_skerry`` links to this checkout instead of downloading.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from chaos.backends.netns.namespaces import PrivateNetwork
from testbed.clusters.writer import Writes, writing
from testbed.polling import until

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
    "systemctl": f'exec {sys.executable} -IS {ROOT}/testbed/clusters/systemctl.py "$@"',
    "install_skerry": f"exec ssh $1 ln -sfn {sys.prefix} /opt/skerry",
}  # fmt: skip


def guide_sections(guide: str = "deployment.md") -> dict[str, str]:
    """Return the shell commands under each heading, without the definition of ``install_skerry``."""
    sections = {}
    for section in (ROOT / "docs/guides" / guide).read_text().split("\n## ")[1:]:
        blocks = re.findall(r"^```sh\n(.*?)^```", section, re.DOTALL | re.MULTILINE)
        sections[section.partition("\n")[0]] = "".join(b for b in blocks if not b.startswith("install_skerry()"))
    return sections


class Workstation:
    """Runs shell commands. Exported variables last from one call to the next."""

    def __init__(self, home: Path, launcher: list[str]) -> None:
        self.home = home
        self.cluster = f"test{os.urandom(4).hex()}"
        """The name that `deploy` uses instead of the guide's, because parallel tests share the cgroup tree."""
        self._launcher = launcher
        self._environment = {"HOME": str(home), "PATH": f"{home}/bin:{sys.prefix}/bin:{os.environ['PATH']}:/usr/sbin"}
        (home / "bin").mkdir()
        (home / "exported").touch()
        for name, script in TOOLS.items():
            self.define(name, script)

    def define(self, name: str, script: str) -> None:
        """Add or replace a command, here and on the machines."""
        (self.home / "bin" / name).write_text(f"#!/bin/bash\n{script}\n")
        (self.home / "bin" / name).chmod(0o755)

    def __call__(self, commands: str, timeout_s: int = 90) -> str:
        script = f". ~/exported\n{commands}\nexport -p > ~/exported"
        ran = subprocess.run(
            [*self._launcher, "timeout", str(timeout_s), "bash", "-ec", script],
            env=self._environment, cwd=ROOT, stdin=subprocess.DEVNULL, capture_output=True, text=True,
        )  # fmt: skip
        logs = "".join(f"\n--- {log.name}\n{log.read_text()[-1500:]}" for log in sorted(self.home.glob("*.log")))
        assert ran.returncode == 0, f"{commands}\n{ran.stdout[-3000:]}\n{ran.stderr[-3000:]}{logs}"
        return ran.stdout

    def deploy(self, sections: dict[str, str], *replica_settings: str) -> None:
        """Follow the guide until its job runs. `replica_settings` are environment variables, as ``NAME=VALUE``."""
        name = f"SKERRY_CLUSTER_NAME={self.cluster}"
        replicas = sections["Start the replicas"].replace("--cluster prod", f"--cluster {self.cluster}")
        self(sections["Install Skerry"])
        self(replicas.replace("SKERRY_REPLICA_ID=", " ".join((name, *replica_settings, "SKERRY_REPLICA_ID="))))
        self(sections["Start the agents"].replace("SKERRY_AGENT_ID=", f"{name}\nSKERRY_AGENT_ID="))
        self(sections["Run a job"])

    def status(self) -> dict[str, Any]:
        return json.loads(self("until skerry status -o json > ~/status; do sleep 1; done; cat ~/status"))

    def wait_until_healthy(self) -> dict[str, Any]:
        return until(self.status, "the cluster is healthy", accept=lambda status: status["healthy"], pause_s=1)

    def wait_for_log(self, machine: str, pattern: str) -> None:
        log = self.home / f"{machine}.log"
        until(log.read_text, f"{machine} logs {pattern}", accept=lambda text: re.search(pattern, text))

    def web_servers(self) -> str:
        """Return the PIDs of the guide's job on both nodes."""
        return self("for machine in a1 a2; do ssh $machine \"pgrep -f 'http[.]server'\"; done")

    def writer(self, redis: Sequence[str] = ()) -> contextlib.AbstractContextManager[Writes]:
        """Write from the workstation. See `testbed.clusters.writer.writing`."""
        python = [*self._launcher, "bash", "-c", '. ~/exported; exec "$0" "$@"', sys.executable]
        return writing(python, self._environment, self.home / ("redis" if redis else "api"), redis)

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        """Write continuously. At the end, no write may have failed, and every replica must have all of them."""
        with self.writer() as writes:
            yield
        assert not writes.failed(), (self.home / "api.log").read_text()
        acknowledged = {f"write{number}" for number in writes.acknowledged()}
        for replica in ("n1", "n2", "n3"):
            listing = json.loads(self(f"skerry config-map ls --address {ADDRESSES[replica]}:7200 -o json"))
            assert acknowledged <= {item["name"] for item in listing["items"]}, replica


@contextlib.contextmanager
def machines(home: Path) -> Iterator[Workstation]:
    """Boot the machines, whose files and logs are in `home`."""
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(contextlib.closing(PrivateNetwork(ADDRESSES, hub_address="10.0.0.1")))
        asyncio.run(network.connect())
        workstation = Workstation(home, list(network.hub.launcher))
        for name, namespace in network.nodes.items():
            unshare = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
            command = [*namespace.launcher, *unshare, "bash", "-ec", BOOT, str(home / name)]
            machine = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            assert machine.stdout.readline() == b"ready\n"  # closing its input powers the machine off
            (home / f"{name}.pid").write_text(Path(f"/proc/{machine.pid}/task/{machine.pid}/children").read_text())
        stack.callback(
            workstation, "for machine in a1 a2; do ssh $machine systemctl stop skerry-workloads || true; done"
        )
        yield workstation
