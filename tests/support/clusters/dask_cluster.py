"""A Dask cluster on loopback, with the key, the configuration and the commands of docs/guides/campaigns.md."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
import urllib.parse
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path

from testbed.polling import until

GUIDE = (Path(__file__).parents[3] / "docs/guides/campaigns.md").read_text()


def _command(start: str) -> list[str]:
    return shlex.split(re.search(rf"(?m)^{start} .*", GUIDE)[0])


class DaskCluster:
    """A scheduler, and the workers that a test starts.

    Attributes:
        environment: Gives a client the configuration.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._processes: list[subprocess.Popen] = []
        directory.mkdir(exist_ok=True)
        subprocess.run(_command("openssl"), cwd=directory, check=True, capture_output=True)
        configuration = re.search(r"(?s)```yaml\n(.*?)```", GUIDE)[1]
        (directory / "tls.yaml").write_text(configuration.replace("/etc/skerry", str(directory)))
        self.environment = {**os.environ, "DASK_CONFIG": str(directory / "tls.yaml")}

    def start_scheduler(self) -> None:
        arguments = [*_command("dask scheduler"), "--host=127.0.0.1", "--port=0", "--dashboard-address=127.0.0.1:0"]
        self.scheduler = self._start("scheduler", arguments, {})
        self.address = self._wait_for("scheduler", r"Scheduler at: +(\S+)")
        self.dashboard = self._wait_for("scheduler", r"dashboard at: +(http://[^/]+)")

    def start_worker(self, name: str, launcher: Sequence[str] = (), **variables: str) -> subprocess.Popen:
        """Start a worker with one thread, in a process group of its own, and wait until it has joined."""
        arguments = [self.address if "://" in word else word for word in _command("dask worker")]
        arguments += ["--nthreads=1", "--no-nanny", "--host=127.0.0.1", f"--local-directory={self.directory / name}"]
        worker = self._start(name, arguments, variables, launcher)
        self._wait_for(name, "(Registered to)")
        return worker

    def _start(self, name: str, arguments: list[str], variables: dict[str, str], launcher=()) -> subprocess.Popen:
        command = [*launcher, sys.executable, "-P", "-m", *arguments]
        with (self.directory / f"{name}.log").open("w") as log:
            options = {"cwd": self.directory, "env": self.environment | variables, "start_new_session": True}
            self._processes.append(subprocess.Popen(command, stdout=log, stderr=log, **options))
        return self._processes[-1]

    def _wait_for(self, name: str, pattern: str) -> str:
        log = self.directory / f"{name}.log"
        return until(lambda: re.search(pattern, log.read_text()), f"{log} has {pattern}")[1]

    def all_text(self) -> str:
        """Return the logs, and each page of the scheduler's dashboard that a link leads to."""
        texts = [log.read_text() for log in self.directory.glob("*.log")]
        pages = [f"{self.dashboard}/{path}" for path in ("info/main/workers.html", "json/index.html", "metrics")]
        for page in pages:
            with contextlib.suppress(OSError), urllib.request.urlopen(page, timeout=10) as response:
                texts.append(response.read().decode(errors="replace"))
                links = (urllib.parse.urljoin(page, link) for link in re.findall(r'href="([^" ]+)"', texts[-1]))
                pages += {link for link in links if link.startswith(self.dashboard) and link not in pages}
        return "\n".join(texts)

    def stop(self) -> None:
        for process in reversed(self._processes):
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


@contextlib.contextmanager
def dask_cluster(directory: Path) -> Iterator[DaskCluster]:
    """Run a scheduler without workers."""
    cluster = DaskCluster(directory)
    try:
        cluster.start_scheduler()
        yield cluster
    finally:
        cluster.stop()
