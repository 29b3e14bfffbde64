"""Inject a fault into a development cluster from the command line."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
from collections.abc import Iterator

from testbed.clusters.isolated_cluster import IsolatedCluster


@contextlib.contextmanager
def injected(cluster: IsolatedCluster, *arguments: str) -> Iterator[None]:
    """Keep a fault in place during the block. `arguments` go to ``skerry chaos inject``."""
    command = [sys.executable, "-m", "skerry", "chaos", "inject", "--for", "2m", *arguments]
    with subprocess.Popen(command, env=cluster.environment, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert any("injected" in line for line in process.stderr)
            yield
        finally:
            process.send_signal(signal.SIGINT)
            process.communicate(timeout=60)
