"""Migrate an ``oci`` workload between two sandboxers. Runs in the virtual machine, with only the standard library."""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import unittest
from collections.abc import Callable
from pathlib import Path
from typing import Any

import conformance

from agents.sandboxer import protocol, spec
from testbed.sandboxer import blocking_client
from testbed.sandboxer.blocking_client import BlockingClient

blocking_client.SLOW = 20
COUNTER = """
echo kept >/note; echo shared >/dev/shm/note; rm /deleted
busybox httpd -p 80 -h /volume
busybox nc -l -p 81 -e sleep 9999 &
(sleep 1; exec busybox nc 127.0.0.1 81 -e sleep 9999) &
trap 'exit 7' TERM
n=0; while :; do n=$((n + 1)); echo $n; sleep 2; done
"""
STATUS = ("Uid", "Gid", "Groups", "CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb", "NoNewPrivs", "Seccomp")


def wait(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + 300
    while not condition():
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(0.3)


class Node:
    """A sandboxer, with its own copy of the image and of a volume."""

    def __init__(self, name: str) -> None:
        self.name, self.directory = name, Path("/data", name)
        self.image, self.volume = Path(f"/data/{name}-image"), Path(f"/data/{name}-volume")
        for path in (self.directory, self.image / "bin", self.volume):
            path.mkdir(parents=True, exist_ok=True)
        shutil.copy("/bin/busybox", self.image / "bin/sh")
        shutil.copy("/bin/busybox", self.image / "bin")
        (self.image / "deleted").touch()
        (self.volume / "index.html").write_text(f"{name}\n")
        self.launch("criu")
        for path in (self.image, *self.image.rglob("*")):
            os.chown(path, self.client.hello["uid_base"], self.client.hello["uid_base"])

    def launch(self, drivers: str) -> None:
        command = [sys.executable, "-S", "-s", "-m", "agents.sandboxer", "--detach", "--dir", str(self.directory)]
        command += ["--node", self.name, "--cluster", "criu", "--cgroups", "v2", "--drivers", drivers]
        with (self.directory / protocol.LOG_NAME).open("ab") as log:
            subprocess.run(command, stdout=log, stderr=log, check=True)
        wait(self._tested, "the drivers were tested")
        assert not any(self.client.hello["drivers"].values()), self.client.hello["drivers"]

    def _tested(self) -> bool:
        with contextlib.suppress(OSError, AssertionError):
            self.client = BlockingClient(self.directory)
            if spec.TESTING not in self.client.hello["drivers"].values():
                return True
            self.client.sock.recv(1)  # the sandboxer disconnects when it has the result
        return False

    def shutdown(self, *, stop_workloads: bool) -> None:
        self.client.ask("shutdown", stop_workloads=stop_workloads)
        wait(lambda: not conformance.alive(self.client.hello["pid"]), "the sandboxer exited")

    def start(self, name: str, **more: Any) -> Workload:
        mounts = [{"source": str(self.volume), "target": "/volume", "read_only": True}]
        fields = {"driver": "oci", "rootfs": str(self.image), "mounts": mounts, "network": "none", **more}
        self.client.start(name, "/bin/sh", "-c", COUNTER, grace_ms=100_000, **fields)
        wait(lambda: self.client.record(name)["state"] != "starting", "it started")
        assert self.client.record(name)["state"] == "running", self.client.exit_of(name)
        return Workload(self, name, more.get("epoch", 1))


class Workload:
    def __init__(self, node: Node, name: str, epoch: int) -> None:
        self.node, self.name, self.key = node, name, {"allocation": name, "epoch": epoch}

    @property
    def record(self) -> dict[str, Any]:
        return self.node.client.record(self.name)

    def numbers(self) -> list[int]:
        return [int(line) for line in Path(self.record["output"], "stdout").read_text().split()]

    def counts_on(self) -> list[int]:
        before = len(self.numbers())
        wait(lambda: len(self.numbers()) > before + 1, "it counted")
        return self.numbers()

    def migrate(self, action: str, *stream: int) -> dict[str, Any]:
        return self.node.client.ask("migrate", stream, action=action, **self.key)

    def must(self, action: str, *stream: int) -> None:
        answer = self.migrate(action, *stream)
        assert answer["ok"], answer

    def run(self, script: str) -> str:
        with tempfile.TemporaryFile() as output, open(os.devnull) as null:
            fds = [null.fileno(), output.fileno(), output.fileno()]
            answer = self.node.client.ask("exec", fds, argv=["/bin/sh", "-c", script], **self.key)
            assert answer["ok"], answer
            output.seek(0)
            return output.read().decode()

    def isolation(self) -> list[str]:
        """Return the privileges of the counter, its mounts and their flags, as the container sees them."""
        status = self.run("read pid _ </proc/1/task/1/children; cat /proc/$pid/status").splitlines()
        mounts = self.run("cat /proc/self/mountinfo").splitlines()
        return sorted(
            [line for line in status if line.partition(":")[0] in STATUS]
            + [" ".join(line.split()[4:6]) for line in mounts]
        )

    def move(self, node: Node) -> Workload:
        moved = node.start(self.name, epoch=self.key["epoch"] + 1, incoming=True)
        with tempfile.TemporaryFile() as state:
            self.must("send", state.fileno())
            os.lseek(state.fileno(), 0, os.SEEK_SET)
            moved.must("receive", state.fileno())
        assert moved.numbers() == []
        moved.must("resume")
        return moved

    def remove(self) -> dict[str, Any]:
        self.node.client.ask("stop", **self.key)
        ended = self.node.client.exit_of(self.name)
        self.node.client.ask("forget", **self.key)
        return ended


class Migration(unittest.TestCase):
    a: Node
    b: Node

    @classmethod
    def setUpClass(cls) -> None:
        cls.a = Node("a")
        cls.addClassCleanup(cls.a.shutdown, stop_workloads=True)
        cls.b = Node("b")
        cls.addClassCleanup(cls.b.shutdown, stop_workloads=True)

    def test_counter_continues_on_another_sandboxer_and_back(self) -> None:
        workload = self.a.start(f"counter.{os.getpid()}")
        workload.counts_on()
        assert workload.record["migration_method"] == "criu"
        isolation = workload.isolation()
        assert {"Seccomp:\t2", "NoNewPrivs:\t1"} <= set(isolation), isolation
        assert self.a.client.hello["uid_base"] != self.b.client.hello["uid_base"]
        for node in (self.b, self.a):
            moved = workload.move(node)
            assert moved.counts_on()[0] == workload.numbers()[-1] + 1
            workload.remove()
            workload = moved
            seen = moved.run("cat /note /dev/shm/note; busybox wget -qO- 127.0.0.1; test -e /deleted || echo gone")
            assert seen.split() == ["kept", "shared", node.name, "gone"], seen
            assert moved.isolation() == isolation, set(moved.isolation()) ^ set(isolation)
            assert moved.run("cat /proc/1/uid_map").split()[1] == str(node.client.hello["uid_base"])
            assert moved.record["cgroup"].endswith(moved.run("cat /proc/1/cgroup").strip().removeprefix("0::"))
        assert workload.remove()["code"] == 7

    def test_failed_transfer_restores_the_source(self) -> None:
        workload = self.a.start(f"failed.{os.getpid()}", user={"uid": 1000, "gid": 1000}, read_only_root=True)
        workload.counts_on()
        isolation = workload.isolation()
        ours, theirs = socket.socketpair()
        theirs.close()
        with ours:
            answer = workload.migrate("send", ours.fileno())
        assert "Broken pipe" in str(answer), answer
        workload.must("resume")
        numbers = workload.counts_on()
        assert numbers == list(range(1, len(numbers) + 1))
        assert workload.isolation() == isolation, set(workload.isolation()) ^ set(isolation)

        self.a.shutdown(stop_workloads=False)
        self.a.launch("criu")
        assert workload.record["migration_method"] == "criu"
        assert workload.run("busybox id -u; cat /volume/index.html").split() == ["1000", "a"]
        workload.remove()


if __name__ == "__main__":
    unittest.main(verbosity=2, warnings="ignore")
