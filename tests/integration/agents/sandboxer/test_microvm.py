"""What only microVMs have: QEMU's confinement, the guest's setup and pre-copy. The tests share one guest, in order."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import socket
import urllib.request
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import pytest_asyncio

from agents.prestart.hooks import Launch
from agents.sandboxer.drivers.microvm import disk
from agents.sandboxer.drivers.microvm.precopy import Qmp
from agents.sandboxer.messages import WorkloadRecord
from agents.sandboxer_client import SandboxerRefused
from testbed.polling import eventually
from testbed.sandboxer.rig import Rig, assignment, children

pytestmark = [pytest.mark.root, pytest.mark.qemu, pytest.mark.asyncio(loop_scope="module")]

SECRET = "it's\n$(s3cr3t)"
SCRIPT = """
trap 'echo stopped at $count; kill -SEGV $$' QUIT
echo "$(id) $PWD $1" >/dev/stderr
printf %s "$TOKEN" >/dev/shm/index.html
touch /file 2>&1
httpd -p 80 -h /dev/shm
mkfifo /dev/shm/never
while :; do read -t 0.002 <>/dev/shm/never; done &
while :; do echo $((count += 1)); sleep 0.2; done
"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Rig]:
    rig = Rig(tmp_path_factory.mktemp("microvm"), f"m{os.getpid()}", driver="microvm")
    image = rig.directory / "image"
    (image / "bin").mkdir(parents=True)
    shutil.copy(str(shutil.which("busybox")), image / "bin")
    (image / "bin/sh").symlink_to("busybox")
    disk.build(str(image), 0)
    try:
        await rig.connect()
        record = await start(rig, "d/vm.0")
        await eventually(lambda: len(counted(record)) > 1, "the guest counts", timeout_s=200)
        yield rig
    finally:
        await rig.end()


async def start(node: Rig, name: str, *, incoming: bool = False, image: str = "image") -> WorkloadRecord:
    assigned = assignment(
        name, "sh", "-c", SCRIPT, "sh", "a 'b'", env={"TOKEN": SECRET}, working_dir="/a", grace_s=60, network="bridge"
    )
    launch = Launch.of(assigned)
    launch.driver, launch.secret_variables = "microvm", frozenset({"TOKEN"})
    launch.spec = {
        "rootfs": str(node.directory / image),
        "user": {"uid": 5, "gid": 6, "groups": [7]},
        "read_only_root": True,
        "stop_signal": int(signal.SIGQUIT),
        "incoming": incoming,
    }
    return await node.client.start(assigned, launch=launch)


async def record_of(node: Rig, name: str) -> WorkloadRecord:
    record = await node.record(name)
    assert record is not None
    return record


def output(record: WorkloadRecord, stream: str = "stdout") -> str:
    return Path(record.output, stream).read_text()


def counted(record: WorkloadRecord) -> list[int]:
    return [int(line) for line in output(record).splitlines() if line.isdecimal()]


def get(record: WorkloadRecord) -> str:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
        f"http://{record.address}/", None, 30
    ) as page:
        return str(page.read().decode())


def pages(record: WorkloadRecord) -> Iterator[bytes]:
    """The first 128 MiB of a paused guest's memory, above the firmware."""
    with Qmp.connect(f"{record.output}/work") as qmp:
        address = qmp.call("human-monitor-command", {"command-line": "gpa2hva 0x100000"}).split()[-1]
    with open(f"/proc/{children(record.pid)[0]}/mem", "rb") as memory:
        memory.seek(int(address, 16))
        yield from (memory.read(4096) for _ in range(128 << 8))


def files_with(text: bytes, *paths: Path) -> list[Path]:
    return [path for path in paths if path.is_file() and text in path.read_bytes()]


async def test_command_gets_its_user_directory_arguments_and_variables(node: Rig) -> None:
    record = await record_of(node, "d/vm.0")
    assert output(record, "stderr") == "uid=5 gid=6 groups=6,7 /a a 'b'\n"
    assert "Read-only file system" in output(record)
    assert get(record) == SECRET


async def test_qemu_is_confined_and_secrets_stay_in_memory(node: Rig) -> None:
    [pid] = children((await record_of(node, "d/vm.0")).pid)
    qemu = Path(f"/proc/{pid}")
    status = dict(line.split(":", 1) for line in (qemu / "status").read_text().splitlines())
    assert int(status["Uid"].split()[0]) == node.client.hello.uid_base + 65_534
    assert (int(status["CapEff"], 16), int(status["CapBnd"], 16), int(status["NoNewPrivs"])) == (0, 0, 1)
    assert int(status["Seccomp_filters"]) >= 2
    for kind in ("net", "mnt", "pid", "user"):
        assert os.readlink(qemu / "ns" / kind) != os.readlink(f"/proc/self/ns/{kind}")
    assert not files_with(b"s3cr3t", qemu / "cmdline", qemu / "environ", *node.directory.rglob("*"))


async def test_source_continues_after_a_broken_transfer_and_the_destination_fails(node: Rig) -> None:
    source = await record_of(node, "d/vm.0")
    await start(node, "d/broken.0", incoming=True)
    (sent, taken), (given, received) = socket.socketpair(), socket.socketpair()

    def relay_the_beginning() -> None:
        with taken, given:
            given.sendall(taken.recv(1 << 20, socket.MSG_WAITALL))

    with sent, received:
        results = await asyncio.gather(
            node.client.migrate("d/vm.0", 1, "send", sent.fileno()),
            node.client.migrate("d/broken.0", 1, "receive", received.fileno()),
            asyncio.to_thread(relay_the_beginning),
            return_exceptions=True,
        )
    assert [type(result) for result in results[:2]] == [SandboxerRefused] * 2
    assert "incomplete or corrupt" in str(results[1])
    assert not counted(await node.exited("d/broken.0"))
    await node.client.migrate("d/vm.0", 1, "resume")
    before = len(counted(source))
    await eventually(lambda: len(counted(source)) > before + 1, "the source counts again")


async def transfer(node: Rig, destination: str, image: str = "image") -> WorkloadRecord:
    record = await start(node, destination, incoming=True, image=image)
    sent, received = socket.socketpair()
    with sent, received:
        sending = asyncio.create_task(node.client.migrate("d/vm.0", 1, "send", sent.fileno()))
        try:
            await node.client.migrate(destination, 1, "receive", received.fileno())
        finally:
            received.close()
            await asyncio.gather(sending, return_exceptions=True)
    sending.result()
    return record


async def test_destination_with_another_disk_rejects_the_guest(node: Rig) -> None:
    (node.directory / "other/bin").mkdir(parents=True)
    disk.build(str(node.directory / "other"), 0)
    with pytest.raises(SandboxerRefused, match="differ in the image"):
        await transfer(node, "d/other.0", "other")
    assert "UUID" in output(await node.exited("d/other.0"), "stderr")
    await node.client.migrate("d/vm.0", 1, "resume")


async def test_source_continues_if_a_complete_transfer_is_not_committed(node: Rig) -> None:
    source, destination = await record_of(node, "d/vm.0"), await transfer(node, "d/unused.0")
    before = len(counted(source))
    assert sum(ours != theirs for ours, theirs in zip(pages(source), pages(destination), strict=True)) == 0
    await node.kill_sandboxer()
    await node.connect()
    assert len(counted(source)) == before
    await node.client.migrate("d/vm.0", 1, "resume")
    await eventually(lambda: len(counted(source)) > before + 1, "the source counts again")
    await node.client.stop("d/unused.0", 1)
    assert not counted(await node.exited(destination.allocation))


async def test_migrated_guest_continues_at_a_new_address_and_gets_its_stop_signal(node: Rig) -> None:
    source, destination = await record_of(node, "d/vm.0"), await transfer(node, "d/moved.0")
    await node.client.migrate("d/moved.0", 1, "resume")
    await eventually(lambda: len(counted(destination)) > 1, "the destination counts")
    assert destination.address != source.address
    assert get(destination) == SECRET
    await node.client.stop("d/moved.0", 1)
    ended = (await node.exited("d/moved.0")).exit
    assert ended is not None
    assert (ended.reason, ended.signal) == ("stopped", signal.SIGSEGV)
    numbers = counted(source) + counted(destination)
    assert numbers == list(range(1, len(numbers) + 1))
    assert output(destination).endswith(f"stopped at {len(numbers)}\n")
