"""A development cluster in a network namespace with no route out of the machine. Needs root.

Use it for anything that involves virtual IPs, service names or outbound connections::

    @pytest.fixture(scope="module")
    def cluster(tmp_path_factory):
        with isolated_cluster(tmp_path_factory.mktemp("stack")) as running:
            yield running

Inside the ``with`` block, the calling thread is in that namespace, and so are the threads and processes that it starts.
The test is then "the user's machine": it reaches the API on loopback and published ports at `address_of`. The nodes
reach a server that the test runs at `gateway`, but not one on the test's loopback.
"""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

from chaos.backends.netns.namespaces import Namespace
from testbed.clusters.dev_cluster import COMMAND_S, CliCluster

RESOLVER = "127.0.0.53"
"""The name server in the cluster's ``/etc/resolv.conf``. Nothing listens there unless the test does."""


class IsolatedCluster(CliCluster):
    """A cluster whose processes see their own ``/etc/resolv.conf``."""

    info: dict[str, Any]

    def start(self, *arguments: str) -> dict[str, Any]:
        """``skerry dev --detach``, in a mount namespace of its own."""
        resolv_conf = self.directory.with_name("resolv.conf")
        resolv_conf.write_text(f"nameserver {RESOLVER}\n")
        launcher = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/resolv.conf && exec "$@"', resolv_conf]
        ran = subprocess.run(
            [*map(str, launcher), sys.executable, "-m", "skerry", "dev", "--detach", "-o", "json", *arguments],
            capture_output=True, text=True, timeout=COMMAND_S, env=self.environment,
        )  # fmt: skip
        assert ran.returncode == 0, ran.stderr
        self.info = json.loads(ran.stdout)
        return self.info

    @property
    def gateway(self) -> str:
        """The address at which the nodes reach the test."""
        return str(self.info["gateway"])

    def address_of(self, node: str) -> str:
        """The address of a node, such as ``a1``."""
        return str(self.info["nodes"].get(node, "127.0.0.1"))

    def on_node(self, node: str, *command: str) -> subprocess.CompletedProcess[str]:
        """Run a command in the network namespace of a node whose agent is running."""
        pid = json.loads((self.directory / "dev.json").read_text())["pids"][node]
        return subprocess.run(
            ["nsenter", f"--net=/proc/{pid}/ns/net", *command], capture_output=True, text=True, timeout=COMMAND_S
        )


@contextlib.contextmanager
def isolated_network() -> Iterator[None]:
    """Move the calling thread into a new network namespace that has only loopback and does not forward."""
    with contextlib.closing(Namespace.create()) as namespace, namespace.entered():
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        Path("/proc/sys/net/ipv4/ip_forward").write_text("0")
        # A thread stays in the namespace in which it started, and the proxy's client has one for the whole process.
        with ThreadPoolExecutor(1) as thread, mock.patch("chaos.backends.toxiproxy_client._thread", thread):
            yield


@contextlib.contextmanager
def isolated_cluster(
    directory: Path, *arguments: str, replicas: int = 1, agents: int = 3, node_namespaces: bool = True
) -> Iterator[IsolatedCluster]:
    """Run a cluster in `directory`, by default with a network namespace for each agent. `arguments` go to ``dev``."""
    cluster = IsolatedCluster(directory / "dev")
    with isolated_network():
        try:
            namespaces = ["--node-namespaces"] if node_namespaces else []
            cluster.start(f"--replicas={replicas}", f"--agents={agents}", "--no-ui", *namespaces, *arguments)
            yield cluster
        finally:
            cluster.run("dev", "stop")
