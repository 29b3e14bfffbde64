"""Run an unprivileged sandboxer with the conformance tests' client: ``unprivileged_run.py DIRECTORY``."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import conformance
from conformance import alive

from cluster.runtime import linux_fds
from testbed.sandboxer.blocking_client import BlockingClient, wait

INSIDE = """ls -d /proc/[0-9]* | wc -l; hostname; grep CapBnd /proc/self/status | cut -f2
ls /sys/class/net >/dev/null; grep -c : /proc/net/dev; mount -t tmpfs none /tmp 2>/dev/null || echo refused"""


def launch(directory: Path) -> BlockingClient:
    command = [sys.executable, "-S", "-s", "-m", "agents.sandboxer", "--detach", "--dir", str(directory)]
    with (directory / "log").open("ab") as log:
        subprocess.run([*command, "--node", "np", "--cluster", "rig"], stdout=log, stderr=log, timeout=30, check=True)
    return BlockingClient(directory)


def check_pod(client: BlockingClient, memory_bytes: int) -> None:
    """Containers with different users share the network, IPC and /dev/shm."""
    pod = client.start("d/pod.0", "pod", is_pod=True, network="none", memory_bytes=memory_bytes)
    script = "readlink /proc/self/ns/net /proc/self/ns/ipc; touch /dev/shm/$(id -u); ls /dev/shm"
    for uid in (7, 8):
        fields = {"pod": "d/pod.0", "network": "none", "user": {"uid": uid}, "memory_bytes": memory_bytes}
        container = client.start(f"d/pod.0/c{uid}", "/bin/sh", "-c", script, **fields)
        assert client.exit_of(f"d/pod.0/c{uid}")["code"] == 0, client.exit_of(f"d/pod.0/c{uid}")
    shared = [os.readlink(f"/proc/{pod['pid']}/ns/{kind}") for kind in ("net", "ipc")]
    assert Path(container["output"], "stdout").read_text().split() == [*shared, "7", "8"]
    client.start("d/pod.0/.main", "sleep", "100", **fields)
    executed = client.ask("exec", [0, 2, 2], allocation="d/pod.0", epoch=1, argv=["test", "-e", "/dev/shm/7"])
    assert executed.get("status") == 0, executed


def main(directory: Path) -> None:
    roomy = 1 << 30
    client = launch(directory)
    client.start("d/code.0", "/bin/sh", "-c", "exit 4", memory_bytes=roomy)
    inside = client.start("d/inside.0", "/bin/sh", "-c", INSIDE, memory_bytes=roomy, network="none")
    client.exit_of("d/inside.0")
    (directory / "volume").mkdir()
    mounts = [{"source": str(directory / "volume"), "target": "/data", "sub_path": "part"}]
    script = "[ $(id -u) = 999 ] && touch /data/made && ! [ -e /home ]"
    client.start("d/volume.0", "/bin/sh", "-c", script, memory_bytes=roomy, mounts=mounts, user={"uid": 999})
    assert client.exit_of("d/volume.0")["code"] == 0, client.exit_of("d/volume.0")
    assert (directory / "volume/part/made").exists()
    check_pod(client, roomy)
    bridge = client.start("d/bridge.0", "sleep", "9", network="bridge")["exit"]["detail"]
    client.start("d/hog.0", *conformance.PYTHON, conformance.HOG, memory_bytes=128 << 20)
    tree = client.start("d/tree.0", "/bin/sh", "-c", "sleep 100 & sleep 100 & sleep 100", memory_bytes=roomy)
    wait(lambda: client.ask("usage")["workloads"]["d/tree.0"][2] == 4, "all of the tree runs")
    client.ask("stop", allocation="d/tree.0", epoch=1, grace_ms=0)
    exits = {name: client.exit_of(name) for name in ("d/code.0", "d/hog.0", "d/tree.0")}
    deadline_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME) + 60_000_000_000
    assert client.ask("renew", deadline_ns=deadline_ns, registration=0)["ok"]
    strict = client.start("d/strict.0", "sleep", "100", on_disconnect="stop", memory_bytes=roomy)
    keep = client.start("d/keep.0", "sleep", "100", memory_bytes=roomy)
    hello = client.hello
    pidfd = linux_fds.pidfd_open(hello["pid"])
    linux_fds.pidfd_send_signal(pidfd, signal.SIGKILL)
    wait(lambda: not alive(strict["pid"]) and not alive(hello["pid"]), "sandboxer and stop workload died")
    client = launch(directory)
    adopted = client.record("d/keep.0")
    inside_keep = ["sh", "-c", '[ "$(hostname) $SKERRY_ALLOCATION" = "keep-0 d/keep.0" ] && exit 6']
    executed = client.ask("exec", [0, 2, 2], allocation="d/keep.0", epoch=1, argv=inside_keep)
    client.ask("shutdown", stop_workloads=True)
    left = [pid for pid in (tree["pid"], keep["pid"]) if alive(pid)]
    print(
        json.dumps(
            {
                "hello": hello,
                "exits": exits,
                "inside": Path(inside["output"], "stdout").read_text(),
                "bridge": bridge,
                "adopted": adopted,
                "executed": executed,
                "left": left,
            }
        )
    )


if __name__ == "__main__":
    main(Path(sys.argv[1]))
