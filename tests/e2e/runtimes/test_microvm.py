"""The microVM example on two nodes: it serves through its service name, and keeps counting after a migration."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import yaml

from testbed.clusters.dev_cluster import EXAMPLES
from testbed.clusters.isolated_cluster import isolated_cluster
from testbed.polling import until
from testbed.sandboxer.guest_kernel import guest_kernel
from tests.support.images import Entry, busybox

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.netns, pytest.mark.qemu, pytest.mark.timeout(900)]

CGI = """#!/bin/sh
echo
echo "$(stat -c %u /owned) $(wget -qO- http://counter)"
"""
"""Makes the guest resolve a name and open a connection, and shows that file owners do not depend on the node."""
CLIENT = "while :; do curl -sS -m 20 http://counter/cgi-bin/count; sleep 0.5; done"


def test_counter_is_reached_by_name_and_continues_after_migration(tmp_path: Path) -> None:
    image = busybox(tmp_path / "image", {"/cgi-bin/count": Entry(CGI, 0o755), "/owned": Entry(owner=33)})
    job = yaml.safe_load((EXAMPLES / "runtimes/microvm.yaml").read_text()) | {"image": f"oci:{image}:latest"}
    job["command"][2] = f"cp -r /cgi-bin /dev/shm\n{job['command'][2]}"
    client = {"name": "client", "command": ["sh", "-c", CLIENT]}
    settings = (f"--set=images.layout_dirs={tmp_path}", f"--set=agent.microvm_kernel={guest_kernel()}")
    with isolated_cluster(tmp_path, "--driver=microvm", "--no-gateway", *settings, agents=2) as cluster:

        def lines(name: str) -> list[str]:
            return [line["text"] for line in cluster.json("logs", name)["lines"]]

        def served() -> list[int]:
            return [int(line[3:]) for line in lines("client") if line[:3] == "33 " and line[3:].isdecimal()]

        def running() -> list[str]:
            return [a["node"] for a in cluster.json("job", "show", "counter")["allocations"] if a["state"] == "running"]

        for node in ("a1", "a2"):
            until(
                lambda: cluster.json("node", "show", node)["labels"]["skerry/driver.microvm"] == "true",  # noqa: B023
                timeout_s=300,
                pause_s=1,
            )
        for job_spec in (job, client):
            (tmp_path / "job.json").write_text(json.dumps(job_spec))
            cluster.json("run", str(tmp_path / "job.json"))
        until(
            lambda: cluster.run("logs", "client").returncode == 0 and max(served(), default=0) > 2,
            timeout_s=300,
            pause_s=1,
        )
        [destination] = {"a1", "a2"} - set(running())

        moved = cluster.json("migrate", "counter.0", "--to", destination)

        assert (moved["live"], moved["method"]) == (True, "pre-copy")
        until(lambda: running() == [destination], timeout_s=300, pause_s=1)
        before = len(served())
        until(lambda: len(served()) > before + 1, timeout_s=300, pause_s=1)
        counts = served()
        assert counts == sorted(counts)
        assert int(lines("counter")[0]) > 2, "the destination's output begins where the source's ended"
