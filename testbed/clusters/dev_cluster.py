"""A development cluster for tests, driven only through public commands."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path
from typing import Any

from testbed.cgroups import find_cgroups
from testbed.clusters.fork_server import run_skerry
from testbed.traces.validation import file_mismatches

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
COMMAND_S = 100


class CliCluster:
    """Runs ``skerry`` against one directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        clean = {k: v for k, v in os.environ.items() if not k.startswith("SKERRY_")}
        self.environment = clean | {"SKERRY_DIR": str(directory)}
        # The cluster has its own CA. Parsing the system's CAs is a tenth of the start-up time of each process.
        self.environment["SSL_CERT_FILE"] = os.devnull

    def run(
        self, *arguments: str, stdin: str | None = None, timeout_s: float = COMMAND_S
    ) -> subprocess.CompletedProcess[str]:
        """Run one command. After ``dev stop``, check the cluster's trace against the declarations."""
        ran = run_skerry(arguments, self.environment, stdin=stdin, timeout_s=timeout_s)
        if arguments[:2] == ("dev", "stop"):
            mismatches = file_mismatches(self.directory / "trace")
            assert not mismatches, "\n".join(mismatches)
        return ran

    def json(self, *arguments: str, code: int = 0) -> dict[str, Any]:
        """Run one command with ``-o json`` and check that it exits with `code`."""
        ran = self.run(*arguments, "-o", "json")
        assert ran.returncode == code, f"{arguments}: exit {ran.returncode}\n{ran.stdout}\n{ran.stderr}"
        answer: dict[str, Any] = json.loads(ran.stdout)
        assert answer["v"] == 1
        return answer

    def start(self, *arguments: str) -> dict[str, Any]:
        """``skerry dev --detach``."""
        return self.json("dev", "--detach", *arguments)

    @property
    def name(self) -> str:
        """The cluster's name, part of every cgroup it makes."""
        name: str = json.loads((self.directory / "plan.json").read_text())["cluster"]
        return name

    def cgroups(self) -> list[str]:
        """Cgroup directories that carry the cluster's name."""
        return [str(path) for path in find_cgroups(f"*{self.name}*")]
