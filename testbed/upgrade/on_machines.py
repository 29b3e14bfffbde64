"""An upgrade of the five machines of the deployment guide, each in namespaces of its own."""

from __future__ import annotations

import contextlib
import shlex
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from testbed.clusters.machines import Workstation, guide_sections, machines
from testbed.clusters.writer import Writes
from testbed.upgrade.sources import export_checkout, export_commit

PACKAGES = ("skerry", "raft", "cluster", "scheduler", "agents", "chaos")
UPGRADE_S = 400


class ReleasedMachines:
    """Three replicas and two agents that run a release, and the guide's job ``shop/web``."""

    def __init__(self, workstation: Workstation) -> None:
        self.workstation = workstation

    def skerry(self, *arguments: str, stdin: str = "") -> str:
        """Run the command line of the version that the workstation has checked out."""
        (self.workstation.home / "stdin").write_text(stdin)
        return self.workstation(f"skerry {shlex.join(arguments)} < ~/stdin")

    def writing(self, redis: Sequence[str] = ()) -> contextlib.AbstractContextManager[Writes]:
        """See `testbed.clusters.writer.writing`."""
        return self.workstation.writer(redis)

    def upgrade(self, section: str = "Upgrade the machines") -> None:
        """Check out the new version, and follow a section of the guide."""
        self.workstation(f"export BUILD=new\n{guide_sections('upgrading.md')[section]}", timeout_s=UPGRADE_S)


@contextlib.contextmanager
def released_machines(commit: str, directory: Path) -> Iterator[ReleasedMachines]:
    """Follow the deployment guide with a commit. It runs on this checkout's dependencies."""
    builds, home = directory / "builds", directory / "home"
    home.mkdir()
    for build in (export_commit(commit, builds / "old"), export_checkout(builds / "new")):
        # pip compiles too. Otherwise each start of a replica, whose user cannot write here, would compile everything.
        subprocess.run([sys.executable, "-m", "compileall", "-q", *PACKAGES], cwd=build, check=True)
    with machines(home) as workstation:
        run = f'exec {sys.executable} -P -m skerry "$@"'
        workstation.define("skerry", f"PYTHONPATH={builds}/$BUILD {run}")
        workstation.define("installed", f"PYTHONPATH=/usr/src/skerry {run}")
        workstation.define(
            "install_skerry",  # like pip, it replaces the files while the machine's processes run
            f'ssh $1 "rm -rf /usr/src/skerry; mkdir -p /usr/src/skerry /opt/skerry/bin; cd {builds}/$BUILD\n'
            f'cp -a {" ".join(PACKAGES)} /usr/src/skerry; install ~/bin/installed /opt/skerry/bin/skerry"',
        )
        workstation("export BUILD=old")
        guide = guide_sections()
        agents = guide["Start the agents"].replace("SKERRY_AGENT_ID=", "SKERRY_AGENT_DRIVERS=wasm\nSKERRY_AGENT_ID=")
        workstation.deploy(guide | {"Start the agents": agents})
        yield ReleasedMachines(workstation)
