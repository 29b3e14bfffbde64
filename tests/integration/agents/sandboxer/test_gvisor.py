"""What only gVisor has: checkpoint and restore with the workload's files, and the errors of runsc."""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from unittest import mock

import pytest
import pytest_asyncio

from agents.health.actions import _execute
from agents.prestart.hooks import Launch
from agents.sandboxer.drivers import bundle, checkpoint
from agents.sandboxer.messages import Mount, WorkloadRecord
from cluster.errors import SkerryError
from cluster.runtime.trees import remove_tree
from testbed.polling import eventually
from testbed.sandboxer.rig import Rig, assignment, children
from tests.support.hostile_files import nest

pytestmark = [pytest.mark.root, pytest.mark.asyncio(loop_scope="module")]

SCRIPT = """
echo kept >/dev/shm/file; echo kept >/file; mkdir -p /etc/more; mkfifo /etc/more/fifo
while :; do echo $((count += 1)) $(cat /etc/secrets/key /etc/single /dev/shm/file /file); sleep 0.2; done
"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Rig]:
    rig = Rig(tmp_path_factory.mktemp("gvisor"), f"g{os.getpid()}", driver="gvisor")
    (rig.directory / "image/bin").mkdir(parents=True)
    shutil.copy(str(shutil.which("busybox")), rig.directory / "image/bin")
    (rig.directory / "image/bin/sh").symlink_to("busybox")
    try:
        await rig.connect()
        yield rig
    finally:
        await rig.end()


async def start(node: Rig, name: str, volume: Path, *, read_only_root: bool, incoming: bool) -> WorkloadRecord:
    assigned = assignment(name, "/bin/sh", "-c", SCRIPT, memory=192 << 20, pids=128, network="bridge")
    launch = Launch.of(assigned)
    launch.driver = "gvisor"
    launch.mounts += [
        Mount(str(volume), "/etc/secrets", read_only=True),
        Mount(str(volume / "key"), "/etc/single", read_only=True),
    ]
    launch.spec = {"rootfs": str(node.directory / "image"), "read_only_root": read_only_root, "incoming": incoming}
    return await node.client.start(assigned, launch=launch)


def lines(record: WorkloadRecord) -> list[str]:
    return Path(record.output, "stdout").read_text().splitlines()


@pytest.mark.parametrize("read_only_root", [False, True])
async def test_workload_with_read_only_mounts_is_migrated(node: Rig, tmp_path: Path, read_only_root: bool) -> None:
    (tmp_path / "key").write_text("secret")
    os.chmod(tmp_path, 0o755)
    old, new = (f"d/{name}.{int(read_only_root)}" for name in ("old", "new"))
    source = await start(node, old, tmp_path, read_only_root=read_only_root, incoming=False)
    destination = await start(node, new, tmp_path, read_only_root=read_only_root, incoming=True)
    await eventually(lambda: lines(source), "the source counts", timeout_s=100)
    full = os.statvfs_result((1, 1, 0, 0, checkpoint.SPARE_BYTES + 100_000, 0, 0, 0, 0, 0))
    [sandbox] = (pid for pid in children(source.pid) if b"boot" in Path(f"/proc/{pid}/cmdline").read_bytes())  # noqa: ASYNC240
    with mock.patch("os.statvfs", return_value=full), pytest.raises(OSError, match="has 64 MiB free"):
        checkpoint.check_room(sandbox, ".")
    sent, received = socket.socketpair()

    async def send() -> None:
        with sent:
            await node.client.migrate(old, 1, "send", sent.fileno())

    with received:
        await asyncio.gather(send(), node.client.migrate(new, 1, "receive", received.fileno()))
    await node.client.migrate(new, 1, "resume")
    await eventually(lambda: len(lines(destination)) > 1, "the destination counts", timeout_s=100)
    assert lines(destination)[1].split() == [str(len(lines(source)) + 2), *lines(source)[0].split()[1:]]
    assert "secretsecretkept" in lines(source)[0]
    for name in (old, new):
        await node.client.stop(name, 1, 0)


async def test_probe_that_cannot_start_does_not_reveal_its_command(node: Rig, tmp_path: Path) -> None:
    (tmp_path / "key").touch()
    record = await start(node, "probed", tmp_path, read_only_root=False, incoming=False)
    for program in ("missing", "/bin/missing"):
        for argument in ("--password=hunter2", "hunter2" * 100):
            failure = await _execute(node.client, record, [program, argument], confidential=True)
            assert failure == "cannot run the command: no such file or directory"


@pytest.mark.slow
@pytest.mark.parametrize(("depth", "name"), [(1100, "d"), (30, "n" * 200)], ids=["levels", "bytes"])
async def test_workload_with_a_deep_tree_survives_its_failed_migration(
    node: Rig, tmp_path: Path, depth: int, name: str
) -> None:
    (tmp_path / "key").touch()
    allocation = f"d/deep.{depth}"
    record = await start(node, allocation, tmp_path, read_only_root=False, incoming=False)
    await eventually(lambda: lines(record), "it counts", timeout_s=100)
    nest(Path(record.output, "work", bundle.UPPER, "etc/more"), depth, name)
    try:
        with open(os.devnull, "wb") as stream, pytest.raises(SkerryError, match=r"too deeply|name too long"):  # noqa: ASYNC230
            await node.client.migrate(allocation, 1, "send", stream.fileno())
        count = len(lines(record))
        await node.client.migrate(allocation, 1, "resume")
        await eventually(lambda: len(lines(record)) > count, "it counts again", timeout_s=100)
    finally:
        await node.client.stop(allocation, 1, 0)
        remove_tree(Path(record.output, "work", bundle.UPPER, "etc/more"))
