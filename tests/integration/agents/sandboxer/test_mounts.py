"""What a workload sees of the file system, and who it is, under both drivers."""

from __future__ import annotations

import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from agents.prestart.hooks import Launch
from agents.sandboxer.messages import Mount
from testbed.sandboxer.rig import Rig, assignment
from tests.support.sandboxer.marks import both_drivers
from tests.support.sandboxer.output import read_output

pytestmark = pytest.mark.root


async def run(rig: Rig, script: str, *mounts: Mount, epoch: int = 1, **spec: Any) -> str:
    """Return the script's output, or why it did not start."""
    launch = Launch.of(assignment("m/w.0", "/bin/sh", "-c", script, epoch=epoch))
    launch.mounts += mounts
    launch.spec |= spec
    await rig.client.start(launch.assignment, launch=launch)
    record = await rig.exited("m/w.0", epoch)
    assert record.exit is not None
    return record.exit.detail or read_output(record)


async def test_process_sees_only_system_directories_and_private_temporary_ones(rig: Rig, tmp_path: Path) -> None:
    script = f"""for path in /root /var/log /etc/shadow {tmp_path} /proc/1/root/root; do [ -e $path ] && echo $path
        done; for path in /tmp /var/tmp /run $HOME /usr /etc /; do mkdir $path/own 2>/dev/null && echo $path; done
        id -un; getent hosts $(hostname) >/dev/null && echo resolves"""
    for epoch in (1, 2):
        said = await run(rig, script, epoch=epoch, user={"uid": 4321, "gid": 4321})
        assert said.split() == ["/tmp", "/var/tmp", "/run", "/scratch", "skerry", "resolves"]


@both_drivers
async def test_root_can_chown_and_drop_privileges_unless_capabilities_are_dropped(rig: Rig, shared: Path) -> None:
    script = "touch /v/f; chown 33:33 /v/f && setpriv --reuid 33 grep CapEff /proc/self/status"
    assert (await run(rig, script, Mount(str(shared), "/v"))).split() == ["CapEff:", "0" * 16]
    assert (shared / "f").stat().st_uid == rig.client.hello.uid_base + 33
    assert "not permitted" in await run(rig, "chown 34 /v/f", Mount(str(shared), "/v"), epoch=2, capabilities=[])
    said = await run(rig, "id -u; id -G", epoch=3, user={"uid": 7, "gid": 8, "groups": [9]})
    assert said.split() == ["7", "8", "9"]


@both_drivers
async def test_nested_read_only_and_file_mounts(rig: Rig, shared: Path, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("text")
    mounts = (
        Mount(str(shared), "/a/b", sub_path="new/inner"),
        Mount(str(shared), "/a", read_only=True),
        Mount(str(tmp_path), "/etc/app.conf", sub_path="file"),
    )
    (shared / "b").mkdir()
    said = await run(rig, "cat /etc/app.conf; touch /a/b/written; touch /a/refused", *mounts)
    assert said.startswith("text")
    assert "Read-only file system" in said
    assert (shared / "new/inner/written").exists()


@both_drivers
async def test_planted_symlinks_do_not_reach_the_node(rig: Rig, shared: Path, tmp_path: Path) -> None:
    (shared / "out").symlink_to(tmp_path)
    (shared / "magic").symlink_to(f"/proc/1/root{tmp_path}")
    assert "out of the volume" in await run(rig, "true", Mount(str(shared), "/v", sub_path="out/made"))
    for epoch, link in ((2, "out"), (3, "magic")):
        await run(rig, "true", Mount(str(shared), "/v"), Mount(str(shared), f"/v/{link}/made"), epoch=epoch)
    assert not (tmp_path / "made").exists()


@both_drivers
async def test_host_path_does_not_reach_the_files_of_other_workloads(rig: Rig) -> None:
    (rig.directory / "volume").mkdir()
    (rig.directory / "volume/row").write_text("private")
    rig.directory.parent.chmod(0o755)
    above, name = str(rig.directory.parent), rig.directory.name
    assert await run(rig, f"ls -A /v/{name}; echo empty", Mount(above, "/v")) == "empty\n"
    with tempfile.TemporaryDirectory(prefix="skerry-secrets-", dir="/dev/shm") as secrets:
        (Path(secrets) / "volume").mkdir()
        inside = ((above, f"{name}/volume"), ("/dev/shm", f"{Path(secrets).name}/volume"))
        for epoch, (source, below) in enumerate(inside, 2):
            said = await run(rig, "cat /v/row", Mount(source, "/v", sub_path=below), epoch=epoch)
            assert "belongs to the agent" in said


@pytest.fixture
def noexec_directories(tmp_path: Path) -> Iterator[tuple[str, str]]:
    """An agent's directory in memory and a host path, each with a script. Request it before `rig`."""
    with ExitStack() as stack:
        memory = stack.enter_context(tempfile.TemporaryDirectory(prefix="skerry-secrets-", dir="/dev/shm"))
        host = stack.enter_context(tempfile.TemporaryDirectory(dir=tmp_path))
        for directory in (memory, host):
            subprocess.run(["mount", "-t", "tmpfs", "-o", "noexec,mode=0755", "test", directory], check=True)
            stack.callback(subprocess.run, ["umount", "--lazy", directory], check=True)
            script = Path(directory, "script")
            script.write_text("#!/bin/sh\necho ran\n")
            script.chmod(0o755)
        yield memory, host


@both_drivers
async def test_config_map_can_hold_a_script_although_shared_memory_is_noexec(
    noexec_directories: tuple[str, str], rig: Rig
) -> None:
    memory, host = noexec_directories
    mounts = Mount(memory, "/v", read_only=True), Mount(memory, "/file", read_only=True, sub_path="script")
    assert await run(rig, "/v/script; /file", *mounts) == "ran\nran\n"
    assert "Permission denied" in await run(rig, "/v/script", Mount(host, "/v"), epoch=2)
