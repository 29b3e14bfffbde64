"""`skerry chaos inject` on allocations: a role selects the target, packets are dropped, and the counters are shown."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from tests.support.isolated_cluster import isolated_cluster

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

# Each allocation sends datagrams to the other one. Allocation 1 takes the role once it has received one.
PEER = """
import socket, time
index = int(socket.gethostname()[-1])
sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
sock.bind(("", 7000))
sock.setblocking(False)
while True:
    time.sleep(0.02)
    try:
        sock.sendto(b"x", (f"peer-{1 - index}.peer", 7000))
        if sock.recv(1) and index:
            open("chosen", "w").close()
    except OSError:
        pass
"""


def test_inject_reports_what_a_fault_on_allocations_touched(tmp_path: Path) -> None:
    job = {"name": "peer", "replicas": 2, "command": ["python3", "-c", PEER], "minReadySeconds": 0}
    (tmp_path / "peer.json").write_text(json.dumps(job))
    with isolated_cluster(tmp_path, agents=2) as cluster:
        cluster.json("run", str(tmp_path / "peer.json"), "--wait")
        inject = ("chaos", "inject", "--for", "500ms", "--role", "chosen=test -e chosen")
        result = cluster.json(*inject, "one-way-partition", "--group", "job:peer/chosen", "--group", "rest")
        assert list(result["touched"]) == ["default/peer.1 -> default/peer.0"]
        assert result["touched"]["default/peer.1 -> default/peer.0"] > 0

        idle = cluster.run(*inject, "reset", "--target", "job:peer/0")  # resets affect only TCP
        assert idle.returncode == 6
        assert "touched nothing" in idle.stderr
