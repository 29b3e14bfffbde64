"""`skerry chaos inject` against a real cluster: the fault takes effect, and ends on time or on Ctrl-C."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.backends.toxiproxy_client import ToxiproxyClient
from chaos.trace.faults import fault_intervals
from chaos.trace.reader import read_trace
from skerry.dev.control import DevCluster
from testbed.clusters.dev_cluster import COMMAND_S, CliCluster


@pytest.mark.slow
def test_fault_is_healed_at_its_end_and_on_ctrl_c(tmp_path: Path) -> None:
    cluster = CliCluster(tmp_path / "cluster")
    try:
        dev = DevCluster(cluster.start("--replicas", "3", "--agents", "0"))
        proxy = ToxiproxyClient(dev.chaos_api, token=dev.chaos_token)
        flap = "flap --group replica:n3 --group rest --period 100ms --for 500ms"
        assert cluster.json("chaos", "inject", *flap.split())["description"] == "flap n3 | n1, n2 (period 100ms)"
        assert asyncio.run(proxy.toxics()) == []

        command = [sys.executable, "-m", "skerry", "chaos", "inject", "isolate", "--target", "leader", "--for", "60s"]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=cluster.environment) as injecting:
            assert injecting.stderr is not None
            assert injecting.stderr.readline().startswith("injected: isolate n")
            assert len({name for name, _ in asyncio.run(proxy.toxics())}) == 4
            injecting.send_signal(signal.SIGINT)
            assert "healed: isolate n" in injecting.communicate(timeout=COMMAND_S)[1]
        assert asyncio.run(proxy.toxics()) == []
    finally:
        cluster.run("dev", "stop")
    faults = fault_intervals(read_trace(dev.trace))
    assert {"flap", "isolate"} <= {fault.kind for fault in faults}
    assert [fault for fault in faults if fault.heal is None] == []
