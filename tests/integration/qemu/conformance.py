"""Conformance tests for every cgroup backend, using only the standard library.

``conformance.py KIND DIRECTORY [--slow FACTOR]`` runs on the host or in the virtual machine, with `agents.sandboxer`
and `testbed` on the path. It prints one line per case and ends with ``CONFORMANCE {json}``.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path
from typing import Any

from agents.sandboxer import protocol
from agents.sandboxer.cgroups import detect
from agents.sandboxer.linux import syscalls
from cluster.runtime import linux_fds
from testbed.sandboxer import blocking_client
from testbed.sandboxer.blocking_client import BlockingClient, wait

CLUSTER = "conf"
KIND = "v2"
DIRECTORY = Path("/tmp")
PYTHON = ("/usr/bin/python3.11", "-S", "-E", "-c")
HOG = "x=[]\nwhile 1: x.append(bytearray(1<<20))"
BOMB = "import os\nwhile 1:\n try: os.fork()\n except OSError: pass"
IS_TEST_MACHINE = "SKERRY_TEST_MACHINE" in os.environ
"""Whether this is the virtual machine of `machine.py`, with its two NUMA nodes. A host may have cgroup v2 too."""
DISK = Path("/dev/nvme0n1")
"""The tests overwrite it, so only the virtual machine may use it. No file system is on a disk there."""
DIRECT_IO = """
import mmap, os, sys, time
fd, block = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT | os.O_DIRECT), mmap.mmap(-1, 64 << 10)
for transfer in os.pwritev, os.preadv:
    began = time.monotonic()
    for number in range(16):
        transfer(fd, [block], number << 16)
    print(time.monotonic() - began)
"""


def affinity(record: dict[str, Any]) -> set[int]:
    return os.sched_getaffinity(record["pid"])


def alive(pid: int) -> bool:
    stat = syscalls.process_stat(pid)
    return stat is not None and not stat.zombie


class Conformance(unittest.TestCase):
    """The conformance cases, which share one sandboxer. A case that stops the sandboxer starts a new one."""

    node: str
    directory: Path
    shared: Path
    """A directory that workloads can access, unlike `directory`."""
    client: BlockingClient

    @classmethod
    def setUpClass(cls) -> None:
        cls.node = f"c{os.getpid()}"
        cls.directory = Path(tempfile.mkdtemp(dir=DIRECTORY))
        cls.shared = Path(tempfile.mkdtemp())
        cls.shared.chmod(0o777)
        cls.launch()

    @classmethod
    def tearDownClass(cls) -> None:
        cls.launch()
        cls.client.ask("shutdown", stop_workloads=True)
        cls.client.sock.close()
        shutil.rmtree(cls.shared)
        assert cls.trees() == [], cls.trees()

    def tearDown(self) -> None:
        self.launch()
        for record in self.client.ask("list")["records"]:
            key = {"allocation": record["allocation"], "epoch": record["epoch"]}
            self.client.ask("stop", grace_ms=0, **key)
            self.client.exit_of(record["allocation"])
            self.client.ask("forget", **key)

    @classmethod
    def launch(cls, drivers: str = "") -> None:
        """Reconnect, and start a sandboxer if there is none."""
        if hasattr(cls, "client"):
            cls.client.sock.close()
        try:
            cls.client = BlockingClient(cls.directory)
        except OSError:
            command = [sys.executable, "-S", "-s", "-m", "agents.sandboxer", "--detach", "--dir", str(cls.directory)]
            command += ["--node", cls.node, "--cluster", CLUSTER, "--cgroups", KIND, "--drivers", drivers]
            log = cls.directory / protocol.LOG_NAME
            with log.open("ab") as file:
                done = subprocess.run(command, stdout=file, stderr=file, timeout=60 * blocking_client.SLOW, check=False)
            assert done.returncode == 0, log.read_text()
            cls.client = BlockingClient(cls.directory)

    @classmethod
    def trees(cls) -> list[str]:
        mounts = detect.read_mounts()
        tree = detect.tree_name(None, CLUSTER, cls.node)
        points = sorted({*mounts.v1.values(), *([mounts.v2] if mounts.v2 else [])})
        return [f"{point}/{tree}" for point in points if os.path.isdir(f"{point}/{tree}")]

    def limit(self, allocation: str, v1_controller: str, v1_file: str, v2_file: str, suffix: str = "") -> str:
        mounts = detect.read_mounts()
        point, file = (mounts.v2, v2_file) if KIND == "v2" else (mounts.v1[v1_controller], v1_file)
        name = protocol.directory_name(allocation, 1) + suffix
        return Path(point, detect.tree_name(None, CLUSTER, self.node), name, file).read_text().strip()

    def output(self, allocation: str, stream: str = "stdout") -> str:
        return (self.directory / "allocations" / protocol.directory_name(allocation, 1) / stream).read_text()

    def test_isolation_is_full(self) -> None:
        level, _, network = self.client.hello["isolation"].rpartition(" ")
        assert level == f"cgroup-{KIND} + pid,mount,uts,ipc,user namespaces + seccomp + network"
        # The virtual machine has no bridge module. The sandboxer reports that, and everything else works.
        why = self.client.hello["isolation_why"]
        assert (network, why) == ("bridge", "") or (network == "host" and why.startswith("no bridge network ("))

    def test_a_workload_has_only_default_capabilities_and_sees_only_itself(self) -> None:
        shows = "grep -E 'Cap|NoNewPrivs|Seccomp:' /proc/self/status; hostname; ls -d /proc/[0-9]*"
        self.client.start("c9/me.0", "/bin/sh", "-c", shows, network="none")
        self.client.exit_of("c9/me.0")
        said = (self.directory / "allocations" / protocol.directory_name("c9/me.0", 1) / "stdout").read_text().split()
        assert [said[place] for place in range(1, 10, 2)] == ["0" * 16, *["00000000a80425fb"] * 3, "0" * 16]
        assert said[10:15] == ["NoNewPrivs:", "1", "Seccomp:", "2", "me-0"]
        assert said[15:17] == ["/proc/1", "/proc/2"]
        assert len(said) <= 18

    def test_shared_limits_are_on_the_parent_of_a_pods_containers(self) -> None:
        pod = self.client.start("c14/p.0", "-", is_pod=True, shared=[250, 48 << 20, 200], network="none")
        member: dict[str, Any] = {"pod": "c14/p.0", "memory_bytes": 0, "network": "none"}
        idle = self.client.start("c14/p.0/idle", "sleep", "100", **member)
        self.client.start("c14/p.0/hog", *PYTHON, HOG, **member)
        assert self.client.exit_of("c14/p.0/hog")["reason"] == "oom"
        assert alive(idle["pid"])
        assert alive(pod["pid"])
        assert self.limit("c14/p.0", "cpu", "cpu.cfs_quota_us", "cpu.max", ".pod").split()[0] == "25000"
        assert self.limit("c14/p.0", "memory", "memory.limit_in_bytes", "memory.max", ".pod") == str(48 << 20)

    def test_limit_files_equal_the_spec(self) -> None:
        limits = {"cpu_millicores": 250, "memory_bytes": 48 << 20, "pids": 7}
        booked = {"cpu_request_millicores": 2000, "memory_request_bytes": 1 << 20}
        record = self.client.start("c1/w.0", "sleep", "100", **limits, **booked)
        assert self.limit("c1/w.0", "memory", "memory.limit_in_bytes", "memory.max") == str(48 << 20)
        assert self.limit("c1/w.0", "pids", "pids.max", "pids.max") == "7"
        quota = self.limit("c1/w.0", "cpu", "cpu.cfs_quota_us", "cpu.max")
        assert quota.split()[0] == "25000"
        assert self.limit("c1/w.0", "cpu", "cpu.shares", "cpu.weight") == ("200" if KIND == "v2" else "2048")
        together = int(self.limit("c1/w.0", "memory", "../memory.limit_in_bytes", "../memory.max"))
        assert syscalls.memory_bytes() * 9 // 10 < together < syscalls.memory_bytes()
        assert int(Path(f"/proc/{record['pid']}/oom_score_adj").read_text()) >= 999
        if KIND == "v2":
            assert self.limit("c1/w.0", "", "", "memory.oom.group") == "1"
            assert self.limit("c1/w.0", "", "", "memory.swap.max") == "0"

    def test_exclusive_cpus_are_taken_from_other_workloads_and_given_back(self) -> None:
        every = os.sched_getaffinity(0)
        own = {max(every)}  # in the virtual machine, the second NUMA node
        early = self.client.start("e/early.0", "sleep", "9999")
        script = "x=$(cat /proc/cpuinfo); echo up; sleep 9999; true"
        pinned = self.client.start("e/pinned.0", "/bin/sh", "-c", script, cpus=sorted(own), cpu_millicores=1000)
        assert (affinity(pinned), affinity(early)) == (own, every - own)
        assert self.limit("e/pinned.0", "cpu", "cpu.cfs_quota_us", "cpu.max").split()[0] in ("-1", "max")
        with contextlib.suppress(OSError):
            os.sched_setaffinity(early["pid"], every)
        assert affinity(early) == every - own, "a workload cannot widen its affinity"
        if IS_TEST_MACHINE:
            wait(lambda: self.output("e/pinned.0"), "it has allocated memory")
            heap = [line for line in Path(f"/proc/{pinned['pid']}/numa_maps").read_text().split("\n") if "heap" in line]
            assert heap
            assert all("N1=" in line and "N0=" not in line for line in heap), heap
            cpus = Path("/sys/devices/system/cpu")
            files = {str(path): path.read_text() for path in cpus.glob("cpu*/topology/thread_siblings_list")}
            print("\nSYSFS", json.dumps(files | {str(path): "" for path in cpus.glob("cpu*/node*")}))
        os.kill(self.client.hello["pid"], signal.SIGKILL)
        wait(lambda: not alive(self.client.hello["pid"]), "the sandboxer died")
        self.launch()
        late = self.client.start("e/late.0", "sleep", "9999")
        assert (affinity(pinned), affinity(early), affinity(late)) == (own, every - own, every - own)
        heir = self.client.start("e/heir.0", "sleep", "9999", cpus=sorted(own))
        assert (affinity(heir), affinity(pinned)) == (own, every - own), "the newer assignment wins"
        greedy = self.client.start("e/greedy.0", "sleep", "9999", cpus=sorted(every - own))
        assert "no shared CPU would be left" in greedy["exit"]["detail"]
        self.client.ask("stop", allocation="e/heir.0", epoch=1, grace_ms=0)
        wait(lambda: affinity(early) == affinity(late) == every, "the CPUs are shared again")

    def test_memory_is_bound_to_its_numa_node_across_a_restart_of_the_sandboxer(self) -> None:
        # In the virtual machine, the CPU is in the other NUMA node. So only the binding puts the heap in node 0.
        cpus, script = [max(os.sched_getaffinity(0))], "x=$(cat /proc/cpuinfo); echo up; sleep 9999; true"
        bound = self.client.start("m/bound.0", "/bin/sh", "-c", script, cpus=cpus, mems=[0])
        wait(lambda: self.output("m/bound.0"), "it has allocated memory")
        os.kill(self.client.hello["pid"], signal.SIGKILL)
        wait(lambda: not alive(self.client.hello["pid"]), "the sandboxer died")
        self.launch()
        assert self.limit("m/bound.0", "cpuset", "cpuset.mems", "cpuset.mems") == "0"
        assert "Mems_allowed_list:\t0\n" in Path(f"/proc/{bound['pid']}/status").read_text()
        heap = [line for line in Path(f"/proc/{bound['pid']}/numa_maps").read_text().split("\n") if "heap" in line]
        assert heap
        assert all("N0=" in line and "N1=" not in line for line in heap), heap
        absent = self.client.start("m/absent.0", "sleep", "9999", cpus=cpus, mems=[63])
        assert "the memory of NUMA node 63 is offline" in absent["exit"]["detail"]

    def test_io_limits_slow_down_reads_and_writes(self) -> None:
        target, devices = (str(DISK), [str(DISK)]) if IS_TEST_MACHINE else ("file", [])
        if IS_TEST_MACHINE:
            DISK.chmod(0o666)
        self.client.start("f/slow.0", *PYTHON, DIRECT_IO, target, devices=devices, io=[0, 1 << 20, 16, 0])
        assert self.client.exit_of("f/slow.0")["code"] == 0, self.output("f/slow.0", "stderr")
        self.client.start("f/fast.0", *PYTHON, DIRECT_IO, target, devices=devices)
        self.client.exit_of("f/fast.0")
        slow, fast = ([float(word) for word in self.output(f"f/{name}.0").split()] for name in ("slow", "fast"))
        assert min(slow) > 0.75, "1 MiB at 1 MiB/s, then 16 reads at 16/s"
        assert min(fast) < min(slow)
        if KIND != "v1":
            assert self.client.ask("usage")["node_stalled_us"][2] > 0

    def test_only_assigned_devices_are_visible_and_the_cgroup_denies_others(self) -> None:
        script = "ls /dev/kmsg; true </dev/zero && echo zero; true </dev/full && echo full"
        self.client.start("g/with.0", "/bin/sh", "-c", script, devices=["/dev/kmsg"], denied_devices=["/dev/full"])
        self.client.start("g/without.0", "/bin/sh", "-c", script)
        for allocation, seen in (("g/with.0", ["/dev/kmsg", "zero"]), ("g/without.0", ["zero", "full"])):
            self.client.exit_of(allocation)
            assert self.output(allocation).split() == seen, self.output(allocation, "stderr")
        assert "not permitted" in self.output("g/with.0", "stderr")

    def test_cpu_is_throttled_and_usage_is_reported(self) -> None:
        self.client.start("c2/burn.0", "/bin/sh", "-c", "while :; do :; done", cpu_millicores=200)
        before, began = self.client.ask("usage")["workloads"]["c2/burn.0"], time.monotonic_ns()
        time.sleep(2)
        after = self.client.ask("usage")["workloads"]["c2/burn.0"]
        share = (after[0] - before[0]) / (time.monotonic_ns() - began)
        assert share > 0.05
        assert share < 0.35
        assert after[1] > 0
        assert after[2] == 1
        assert (self.client.ask("usage")["stalled_us"]["c2/burn.0"][0] > 0) == (KIND != "v1"), "v1 has no PSI"

    def test_memory_hog_is_killed_alone_and_attributed(self) -> None:
        calm = self.client.start("c3/calm.0", "sleep", "100")
        self.client.start("c3/hog.0", *PYTHON, HOG, memory_bytes=32 << 20)
        ended = self.client.exit_of("c3/hog.0")
        assert (ended["reason"], ended["signal"], ended["status_known"]) == ("oom", 9, True)
        assert alive(calm["pid"])
        assert self.client.record("c3/calm.0")["oom_kills"] == 0

    def test_oom_of_a_child_ends_the_whole_workload(self) -> None:
        python = " ".join(PYTHON)
        self.client.start("c4/tree.0", "/bin/sh", "-c", f"{python} '{HOG}'; sleep 100", memory_bytes=32 << 20)
        assert self.client.exit_of("c4/tree.0")["reason"] == "oom"

    def test_fork_bomb_is_held_and_killed(self) -> None:
        self.client.start("c5/bomb.0", *PYTHON, BOMB, pids=30, memory_bytes=256 << 20, cpu_millicores=900)
        wait(lambda: self.client.ask("usage")["workloads"]["c5/bomb.0"][2] >= 28, "the bomb fills its limit")
        assert self.client.ask("usage")["workloads"]["c5/bomb.0"][2] <= 30
        assert self.client.ask("limit", pids=60)["ok"]
        self.client.start("c5/bomb.1", *PYTHON, BOMB, pids=100, memory_bytes=256 << 20, cpu_millicores=900)

        def used_by_all() -> int:
            return sum(pids for _, _, pids in self.client.ask("usage")["workloads"].values())

        wait(lambda: used_by_all() >= 58, "the bombs fill the node's limit")
        assert used_by_all() < 70, "a fork that fails is counted for a moment"
        self.client.ask("stop", allocation="c5/bomb.1", epoch=1, grace_ms=0)
        assert self.client.exit_of("c5/bomb.1")["reason"] == "stopped"
        self.client.ask("stop", allocation="c5/bomb.0", epoch=1, grace_ms=0)
        assert self.client.exit_of("c5/bomb.0")["reason"] == "stopped"

    def test_exit_codes_and_signals(self) -> None:
        for index, (script, code, number) in enumerate((("exit 3", 3, None), ("kill -SEGV $$", None, 11))):
            self.client.start(f"c6/e.{index}", "/bin/sh", "-c", script)
            ended = self.client.exit_of(f"c6/e.{index}")
            assert (ended["code"], ended["signal"], ended["status_known"]) == (code, number, True)

    def test_adoption_after_the_sandboxer_is_killed(self) -> None:
        go = self.shared / "go"
        script = f"while [ ! -e {go} ]; do sleep 0.05; done; exit 11"
        mounts = [{"source": str(self.shared), "target": str(self.shared)}]
        keep = self.client.start("c7/keep.0", "/bin/sh", "-c", script, mounts=mounts)
        deadline_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME) + 60_000_000_000
        assert self.client.ask("renew", deadline_ns=deadline_ns, registration=0)["ok"]
        strict = self.client.start("c7/strict.0", "sleep", "100", on_disconnect="stop")
        pid = self.client.hello["pid"]
        pidfd = linux_fds.pidfd_open(pid)
        linux_fds.pidfd_send_signal(pidfd, signal.SIGKILL)
        os.close(pidfd)
        wait(lambda: not alive(pid) and not alive(strict["pid"]), "sandboxer and stop workload died")
        assert alive(keep["pid"])
        self.launch()
        adopted = self.client.record("c7/keep.0")
        assert (adopted["state"], adopted["adopted"], adopted["pid"]) == ("running", True, keep["pid"])
        go.touch()
        ended = self.client.exit_of("c7/keep.0")
        # Before Linux 6.15 the status is known only if the zombie was seen before its parent reaped it.
        assert (ended["code"], ended["status_known"]) in [(11, True), (None, False)]
        if tuple(int(part) for part in os.uname().release.split(".")[:2]) >= (6, 15):
            assert ended["code"] == 11

    def test_shutdown_leaves_nothing_and_touches_no_other_cgroup(self) -> None:
        mounts = detect.read_mounts()
        other = f"{mounts.v2 if KIND == 'v2' else mounts.v1['pids']}/other-{os.getpid()}"
        os.mkdir(other)
        with subprocess.Popen(["sleep", "1000"]) as bystander:
            try:
                Path(other, "cgroup.procs").write_text(str(bystander.pid))
                record = self.client.start(
                    "c8/w.0", "/bin/sh", "-c", "trap '' TERM; sleep 100; sleep 100", grace_ms=100
                )
                self.client.ask("shutdown", stop_workloads=True)
                assert self.trees() == []
                assert not alive(record["pid"])
                assert bystander.poll() is None
                assert Path(other, "cgroup.procs").read_text().split() == [str(bystander.pid)]
            finally:
                bystander.kill()
                bystander.wait()
                with contextlib.suppress(OSError):
                    os.rmdir(other)

    @unittest.skipIf("WITHOUT_IMAGES" in os.environ, "runc is slow under emulation")
    def test_an_image_runs_in_its_cgroup_is_adopted_and_can_be_entered(self) -> None:
        self.client.ask("shutdown", stop_workloads=True)
        self.launch("oci")
        if "did not start within" in self.client.hello["drivers"]["oci"]:
            # Emulation on a busy host is too slow for the first smoke run. A successful retry disconnects the clients.
            self.client.sock.settimeout(120)
            while protocol.receive(self.client.sock) is not None:
                pass
            self.launch("oci")
        assert self.client.hello["drivers"]["oci"] == "", self.client.hello
        image = Path(tempfile.mkdtemp(dir=self.directory))
        shutil.copy("/bin/busybox", image / "sh")
        # On cgroup v2, both the main process and an entered one must see their cgroup as the root.
        sees_limit = (
            "cd /sys/fs/cgroup; { grep -qx 0::/ /proc/self/cgroup && grep -qxE '[0-9]+' memory.max; }"
            " || grep -qxE '[0-9]{1,10}' memory/memory.limit_in_bytes"
        )
        script = f"{sees_limit} && [ -c /dev/kmsg ] && echo up; mkfifo /go; read _ </go; x=.; while :; do x=$x$x; done"
        record = self.client.start(
            "d/image.0", "/sh", "-c", script, driver="oci", rootfs=str(image), network="none", devices=["/dev/kmsg"]
        )
        os.kill(self.client.hello["pid"], signal.SIGKILL)
        wait(lambda: not alive(self.client.hello["pid"]), "the sandboxer died")
        self.launch("oci")
        argv = ["/sh", "-c", f"until [ -p /go ]; do sleep 0.05; done; {sees_limit} && echo >/go"]
        with open(os.devnull, "rb+") as null:
            answer = self.client.ask("exec", [null.fileno()] * 3, allocation="d/image.0", epoch=1, argv=argv)
        assert answer["ok"], (answer, self.client.record("d/image.0"), Path(record["output"], "stderr").read_text())
        ended = self.client.exit_of("d/image.0")
        assert self.client.record("d/image.0")["oom_kills"] >= 1, ended
        assert ended["reason"] == ("oom" if ended["status_known"] else "lost"), ended  # unknown only before Linux 6.15
        assert Path(record["output"], "stdout").read_text() == "up\n"


def main(arguments: list[str]) -> int:
    global KIND, DIRECTORY
    KIND, DIRECTORY = arguments[0], Path(arguments[1])
    if arguments[2:3] == ["--slow"]:
        blocking_client.SLOW = float(arguments[3])
    began = time.monotonic()
    suite = unittest.defaultTestLoader.loadTestsFromTestCase(Conformance)
    result = unittest.TextTestRunner(stream=sys.stdout, verbosity=2).run(suite)
    bad = [(str(case), text) for case, text in [*result.failures, *result.errors]]
    summary = {
        "kind": KIND,
        "kernel": os.uname().release,
        "ran": result.testsRun,
        "failed": [case for case, _ in bad],
        "skipped": len(result.skipped),
        "seconds": round(time.monotonic() - began, 1),
    }
    print("CONFORMANCE", json.dumps(summary), flush=True)
    return 0 if result.wasSuccessful() else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
