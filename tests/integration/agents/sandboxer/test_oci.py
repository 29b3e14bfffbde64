"""What only the oci driver does. `both_drivers` marks the tests that it shares with the process driver."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from agents.prestart.hooks import Launch
from agents.sandboxer.messages import Mount, WorkloadRecord
from agents.sandboxer_client import SandboxerGone
from testbed.polling import eventually
from testbed.sandboxer.rig import Rig, assignment, children, command_name

pytestmark = pytest.mark.root

NAME = "default/web.0"


@pytest.fixture
def driver() -> str:
    return "oci"


@pytest.fixture
def image(rig: Rig, tmp_path: Path) -> Path:
    """An unpacked image with BusyBox, whose shell runs the other applets without links."""
    root = tmp_path / "image,with:separators"
    for name in ("bin", "etc", "private"):
        (root / name).mkdir(parents=True)
    shutil.copy("/bin/busybox", root / "bin/sh")
    (root / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\napp:x:70:70::/home/app:/bin/sh\n")
    (root / "etc/group").write_text("root:x:0:\napp:x:70:\n")
    (root / "etc/resolv.conf").symlink_to("/run/missing")
    for path in (root, *root.rglob("*")):
        os.lchown(path, rig.client.hello.uid_base, rig.client.hello.uid_base)
    return root


@pytest.fixture
def var_tmp() -> Iterator[Path]:
    """A directory that runc sees: its /tmp holds the bundle."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name:
        yield Path(name)


async def start(rig: Rig, image: Path, script: str, *mounts: Mount, epoch: int = 1, **spec: Any) -> WorkloadRecord:
    job = assignment(NAME, "sh", "-ec", script, epoch=epoch, network="bridge")
    launch = Launch.of(job)
    launch.mounts, launch.spec = [*mounts], {"rootfs": str(image), **spec}
    return await rig.client.start(job, launch=launch)


def output(record: WorkloadRecord, stream: str = "stdout") -> str:
    return Path(record.output, stream).read_text()


async def run(rig: Rig, image: Path, script: str, *mounts: Mount, epoch: int = 1, **spec: Any) -> str:
    await start(rig, image, script, *mounts, epoch=epoch, **spec)
    record = await rig.exited(NAME, epoch)
    assert record.exit is not None
    assert record.exit.code == 0, (record.exit, output(record, "stderr"))
    return output(record)


def listing(root: Path) -> list[Path]:
    return sorted(root.rglob("*"))


async def nothing_is_left(rig: Rig) -> None:
    pid = rig.client.hello.pid
    await eventually(lambda: [*map(command_name, children(pid))] == ["skerry-journal"], "all processes have ended")
    assert str(rig.directory) not in await asyncio.to_thread(Path("/proc/self/mounts").read_text)


async def test_root_can_chown_and_drop_privileges_and_the_image_stays_unchanged(rig: Rig, image: Path) -> None:
    before = listing(image)
    script = """echo first; chown 70 /private; chmod 700 /private; rm /etc/group
        exec su app -c 'id -u >/private/id; cat /private/id >/dev/stdout; hostname >/dev/stdout; seq 50000'"""
    assert (await run(rig, image, script)).split() == ["first", "70", "web-0", *map(str, range(1, 50_001))]
    assert listing(image) == before
    written = [path.name for path in listing(rig.directory / "allocations")]
    assert "id" in written, "the agent measures ephemeral storage in the attempt's directory"
    await nothing_is_left(rig)


async def test_container_is_confined(rig: Rig, image: Path) -> None:
    denied = ("unshare -U true", "mount -t tmpfs x /private", "mknod /disk b 8 0", "ls /proc/1/root/", "hostname x")
    denied += ("ip link set lo down", "echo 1 >/proc/sys/kernel/sysrq", "mkdir /sys/fs/cgroup/x", "ls /usr")
    script = "".join(f"if ({command}) 2>/dev/null; then echo '{command}'; fi\n" for command in denied)
    script += "cat /proc/timer_list /proc/self/uid_map"
    assert (await run(rig, image, script)).split() == ["0", str(rig.client.hello.uid_base), "65536"]
    assert await run(rig, image, "touch /x 2>&1 || true", epoch=2, read_only_root=True) == (
        "touch: /x: Read-only file system\n"
    )


async def test_other_user_has_a_home_and_binds_low_ports_on_the_bridge(rig: Rig, image: Path) -> None:
    script = "echo $HOME >/dev/shm/index.html; exec httpd -f -p 80 -h /dev/shm"
    record = await start(rig, image, script, user={"uid": 70, "gid": 70, "groups": []})
    fetch = f'until page=$(wget -qO- {record.address}); do sleep 0.02; done; [ "$page $HOME" = "/home/app /home/app" ]'
    with open(os.devnull, "rb+") as null:  # noqa: ASYNC230
        async with asyncio.timeout(30):
            assert await rig.client.exec(NAME, 1, ["sh", "-c", fetch], [null.fileno()] * 3) == 0


async def test_host_network_and_stop_signal_after_adoption(rig: Rig, image: Path) -> None:
    script = "trap 'echo bye; exit 7' QUIT; readlink /proc/self/ns/net; while :; do sleep 0.02; done"
    record = await start(rig, image, script, network="host", stop_signal=int(signal.SIGQUIT))
    await eventually(lambda: output(record), "it runs")
    await rig.kill_sandboxer()
    await rig.connect()
    await rig.client.stop(NAME, 1, 30)
    ended = (await rig.exited(NAME)).exit
    assert ended is not None
    assert (ended.code, output(record).split()) == (7, [os.readlink("/proc/self/ns/net"), "bye"])


async def test_symlinks_in_the_image_do_not_lead_mounts_out_of_it(rig: Rig, image: Path, tmp_path: Path) -> None:
    outside, volume = tmp_path / "outside", tmp_path / "volume"
    for directory in (outside, volume, image / outside.relative_to("/")):
        directory.mkdir(parents=True)
    (volume / "file").write_text("data\n")
    (image / "data").symlink_to(f"../../../../../../../..{outside}")
    shutil.rmtree(image / "etc")
    (image / "etc").symlink_to(outside)
    mounts = [Mount(str(volume), target, read_only=True) for target in ("/data/new", "/dev/shm")]
    script = "cat /data/new/file /dev/shm/file /etc/hostname; ! touch /data/new/x"
    assert await run(rig, image, script, *mounts) == "data\ndata\nweb-0\n"
    assert listing(outside) == []


async def test_dev_of_the_image_cannot_lead_runc_to_the_node(rig: Rig, image: Path, var_tmp: Path) -> None:
    var_tmp.chmod(0o777)  # noqa: ASYNC240
    (image / "dev").symlink_to(var_tmp)
    assert await run(rig, image, "echo works >/dev/stdout") == "works\n"
    assert listing(var_tmp) == []
    (image / "top").symlink_to("/")
    ended = (await start(rig, image, "true", Mount(str(image), "/top"), epoch=2)).exit
    assert ended is not None
    assert "leads to the root directory" in ended.detail


async def test_common_assumptions_of_public_images_hold(rig: Rig, image: Path, shared: Path) -> None:
    shutil.rmtree(image / "etc")
    (image / "private/run").symlink_to("../missing/run")
    (shared / "token").write_text("mounted\n")
    script = "pwd; cat /missing/run/secrets/token; echo out >/proc/1/fd/1; echo err >/proc/1/fd/2; ulimit -d"
    task = {"command": ["sh", "-ec", script], "workingDir": "/not/there"}
    said = await run(rig, image, "", Mount(str(shared), "/private/run/secrets"), task=task, user={"uid": 7, "gid": 7})
    assert said.split() == ["/not/there", "mounted", "out", "unlimited"]


async def test_image_cannot_make_runc_exhaust_the_nodes_memory(rig: Rig, image: Path) -> None:
    os.truncate(image / "etc/group", 4 << 30)  # runc reads a line of any length, before the workload's limits apply
    ended = (await start(rig, image, "true")).exit
    assert ended is not None
    assert (ended.reason, "took more than" in ended.detail) == ("start-failed", False), ended
    await nothing_is_left(rig)


async def test_failed_and_cancelled_starts_leave_nothing(rig: Rig, image: Path) -> None:
    missing = {"task": {"command": ["missing"]}}
    failures = {
        '"missing": executable file not found': await start(rig, image, "", epoch=1, **missing),
        "mounting /data: No such file": await start(rig, image, "", Mount("/no/such", "/data"), epoch=2),
        "No such file or directory: '/no/image'": await start(rig, Path("/no/image"), "", epoch=3),
    }
    for reason, record in failures.items():
        assert record.exit is not None
        assert (record.exit.reason, reason in record.exit.detail) == ("start-failed", True), record.exit
    await nothing_is_left(rig)


async def test_hanging_runc_blocks_nothing_and_a_stop_ends_it(make_rig: Callable[..., Rig], var_tmp: Path) -> None:
    hang, runc = var_tmp / "hang", var_tmp / "runc"
    runc.write_text(
        f'#!/bin/sh\n[ -e {hang} ] && /bin/rm {hang} && exec /bin/sleep 600\nexec {shutil.which("runc")} "$@"\n'
    )
    runc.chmod(0o755)
    rig = make_rig()
    rig.options = msgspec.structs.replace(rig.options, runc=str(runc))
    await rig.connect()
    await nothing_is_left(rig)
    hang.touch()
    starting = asyncio.create_task(rig.client.start(assignment(NAME, "true")))
    await eventually(lambda: not hang.exists(), "runc hangs")
    await rig.client.stop(NAME, 1, 60)
    ended = (await starting).exit
    assert ended is not None
    assert (ended.reason, ended.status_known) == ("stopped", False)
    await nothing_is_left(rig)


async def test_failed_smoke_run_is_repeated(make_rig: Callable[..., Rig], var_tmp: Path) -> None:
    works, runc = var_tmp / "works", var_tmp / "runc"
    runc.write_text(f'#!/bin/sh\n[ -e {works} ] && exec {shutil.which("runc")} "$@"\n')
    runc.chmod(0o755)
    rig = make_rig()
    rig.options = msgspec.structs.replace(rig.options, runc=str(runc))
    await rig.connect()
    before = rig.client.hello
    assert "test container" in before.drivers["oci"]
    works.touch()
    with pytest.raises(SandboxerGone):
        async with asyncio.timeout(60):
            await anext(rig.client.events())
    await rig.connect()
    assert (rig.client.hello.incarnation, rig.client.hello.drivers["oci"]) == (before.incarnation, "")
    await nothing_is_left(rig)
    assert (await rig.client.start(assignment(NAME, "sleep", "600"))).state == "running"


@pytest.mark.parametrize(("runc", "reason"), [("no-runc", "install the package runc"), ("true", "test container")])
async def test_driver_needs_a_successful_smoke_run(make_rig: Callable[..., Rig], runc: str, reason: str) -> None:
    rig = make_rig()
    rig.options = msgspec.structs.replace(rig.options, runc=runc)
    await rig.connect()
    assert reason in rig.client.hello.drivers["oci"]
    assert rig.client.hello.driver_packages.get("oci") == ("runc" if runc == "no-runc" else None)
    ended = (await rig.client.start(assignment(NAME, "true"))).exit
    assert ended is not None
    assert "the oci driver is not available" in ended.detail
