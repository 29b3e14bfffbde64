"""Kill either agent or cut either node off at each step of a gVisor migration. Part of ``make soak``."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from scheduler.model.responses.migrations import MigrationSummary
from skerry.client.sync import SyncClient
from skerry.dev.control import DevControl
from testbed.cgroups import find_cgroups
from testbed.clusters.isolated_cluster import IsolatedCluster
from testbed.polling import until
from tests.support.clusters.counter_service import cluster_with_counter, served

pytestmark = [pytest.mark.root, pytest.mark.netns]

STEPS = ("reserved", "preparing", "transferring", "committed")
CUT = "add table ip cut; add chain ip cut in { type filter hook prerouting priority -500; policy drop; }"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IsolatedCluster]:
    with cluster_with_counter(tmp_path_factory.mktemp("migration")) as running:
        yield running
        assert "FAIL" not in running.run("trace", "check", str(running.directory / "trace")).stdout


def sandboxes(trees: list[Path]) -> int:
    """Count the attempts that have a gVisor kernel. A saved attempt has none, nor has one that awaits the commit."""
    found = set()
    for procs in (path for tree in trees for path in tree.glob("default_counter*/cgroup.procs")):
        with contextlib.suppress(OSError):
            for pid in procs.read_text().split():
                with contextlib.suppress(OSError):
                    found |= (
                        {procs} if Path(f"/proc/{pid}/cmdline").read_bytes().startswith(b"runsc-sandbox") else set()
                    )
    return len(found)


@pytest.mark.parametrize("role", ["source", "destination"])
@pytest.mark.parametrize("fault", ["kill", "partition"])
@pytest.mark.parametrize("step", STEPS)
def test_fault_never_leaves_two_running_copies(cluster: IsolatedCluster, step: str, fault: str, role: str) -> None:
    trees, counts, done = find_cgroups(f"skerry-{cluster.name}-a?"), set(), threading.Event()

    def watch() -> None:
        while not done.wait(0.03):
            counts.add(sandboxes([tree for tree in trees if "pids" in tree.parts] or trees))

    with SyncClient(directory=cluster.directory, timeout_s=30) as client:

        def newest() -> MigrationSummary:
            return client.allocations.migrations("counter.0").migrations[0]

        def is_settled() -> bool:
            nodes = client.nodes.list().nodes
            is_up = all(node.state == "ready" and node.connected and node.settled for node in nodes)
            return is_up and sorted((node.allocations, node.ready) for node in nodes) == [(0, 0), (1, 1)]

        until(is_settled)
        watcher = threading.Thread(target=watch)
        watcher.start()
        try:
            client.allocations.migrate("counter.0", timeout_s=90)
            until(lambda: newest().phase not in STEPS[: STEPS.index(step)], pause_s=0.02)
            node = getattr(newest(), role)
            if fault == "kill":
                asyncio.run(DevControl(cluster.directory).kill(node))
                time.sleep(1)
                asyncio.run(DevControl(cluster.directory).start(node))
            else:
                assert cluster.on_node(node, "nft", CUT).returncode == 0
                until(lambda: client.nodes.get(node).state == "lost")
                cluster.on_node(node, "nft", "delete table ip cut")
            until(lambda: newest().phase in ("succeeded", "failed") and is_settled(), timeout_s=150)
            assert "lost its memory" not in newest().error or (fault, role) == ("partition", "source")
            print(step, fault, role, newest().phase, newest().error, "counter:", served(cluster)[1])
        finally:
            done.set()
            watcher.join()
    assert max(counts) == 1
