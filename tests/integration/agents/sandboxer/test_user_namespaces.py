"""Each workload is root in its user namespace and has an unprivileged UID of its node's range on the host."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import stat
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from agents.sandboxer.cgroups import base
from agents.sandboxer.linux import uids
from agents.sandboxer.messages import WorkloadRecord
from agents.sandboxer_client import PYTHON_PATH
from testbed.polling import eventually
from testbed.sandboxer.rig import Rig, assignment, trees
from tests.support.sandboxer.output import output_of, read_output

pytestmark = pytest.mark.root

ROOT = next(path for path in Path(__file__).resolve().parents if (path / "pyproject.toml").exists())


def status_of(pid: int) -> dict[str, str]:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return dict(line.split(":\t", 1) for line in lines if ":\t" in line)


def owner_of(record: WorkloadRecord, name: str = "") -> tuple[int, int]:
    """Return (UID, mode) of a file in the workload's working directory, or by default of the directory itself."""
    found = Path(record.output, "work", name).stat()
    return found.st_uid, stat.S_IMODE(found.st_mode)


def user_of(record: WorkloadRecord) -> int:
    """Return the process's UID on the host, which must equal its GID."""
    fields = status_of(record.pid)
    numbers = {*fields["Uid"].split(), *fields["Gid"].split()}
    assert fields["Groups"].strip() == ""
    assert len(numbers) == 1, fields
    return int(numbers.pop())


async def sleeps(rig: Rig, allocation: str) -> WorkloadRecord:
    return await rig.client.start(assignment(allocation, "sleep", "100"))


async def test_each_workload_is_root_inside_with_a_host_uid_of_its_node(make_rig: Callable[..., Rig]) -> None:
    nodes = [make_rig(), make_rig()]
    seen = []
    for node in nodes:
        await node.connect()
        seen += [user_of(await sleeps(node, f"u/w.{number}")) for number in range(3)]
        said = await output_of(
            node, "u/id.0", "/bin/sh", "-c", "id -u; id -G; cat /proc/self/uid_map /proc/self/gid_map"
        )
        assert said.split()[:2] == ["0", "0"]
        assert [line.split()[::2] for line in said.splitlines()[2:]] == [["0", "65536"]] * 2
    assert set(seen) == {node.client.hello.uid_base for node in nodes}
    assert {user in uids.parse_range("") for user in seen} == {True}
    blocks = [user // uids.BLOCK_SIZE for user in seen]
    assert blocks[0] == blocks[1] == blocks[2] != blocks[3] == blocks[4] == blocks[5]


async def test_init_has_the_same_uid_and_no_privileges(rig: Rig) -> None:
    record = await sleeps(rig, "u/w.0")
    path = next(tree for tree in trees(rig.node) if "/pids/" in tree) + "/u_w.0@1"
    identity = json.loads(base.get_identity(path) or b"")
    init = identity["init"]
    await eventually(lambda: status_of(init)["CapPrm"].strip() == "0" * 16, "the init, which may be later, waits")
    assert status_of(init)["Uid"].split() == status_of(init)["Gid"].split() == [str(user_of(record))] * 4


async def test_workload_cannot_read_or_write_root_owned_files(rig: Rig, shared: Path) -> None:
    secret, guarded, public = (shared / name for name in ("secret", "guarded", "public"))
    for file, mode in ((secret, 0o600), (guarded, 0o644), (public, 0o644)):
        file.write_text("root's\n")
        file.chmod(mode)
    script = f"""cat {public}; cat {secret} && echo READ; cat /etc/shadow && echo READ
        echo x >> {guarded} && echo WROTE; chmod 777 {secret} && echo CHANGED; chown 0 /etc/hostname && echo CHANGED
        ls {rig.directory}; ls {rig.directory.parent} | wc -l; true"""
    said = await output_of(rig, "u/w.0", "/bin/sh", "-c", script)
    assert "root's" in said
    assert not {"READ", "WROTE", "CHANGED"} & set(said.split())
    assert guarded.read_text() == "root's\n"
    stdout = said[: said.index("cat:")] if "cat:" in said else said
    assert stdout.split()[1:] == ["0"], "the node's directory is not there"


async def test_working_directory_is_usable_below_a_private_directory(rig: Rig) -> None:
    rig.directory.chmod(0o700)
    script = """pwd; echo "$HOME $TMPDIR"; echo one > file; mkdir -p deep/er; cp file $TMPDIR/copy; cat "$PWD/tmp/copy"
        echo two > /dev/stderr; echo three >> /dev/stdout; ln -s /etc/passwd ../stdout 2>/dev/null || echo fixed"""
    record = await rig.client.start(assignment("u/w.0", "/bin/sh", "-c", script))
    await rig.exited("u/w.0")
    assert read_output(record).splitlines() == ["/scratch", "/scratch /tmp", "one", "three", "fixed", "two"]
    assert owner_of(record, "file")[0] == owner_of(record)[0] in uids.parse_range("")
    await rig.client.forget("u/w.0", 1)
    await eventually(lambda: not Path(record.output).exists(), "all of it is removed")


async def test_node_keeps_its_range_when_its_sandboxer_is_killed(rig: Rig) -> None:
    before = await sleeps(rig, "u/keep.0")
    await rig.kill_sandboxer()
    await rig.connect()
    assert user_of(await sleeps(rig, "u/new.0")) == user_of(before) == rig.client.hello.uid_base


@pytest.fixture
def closed(shared: Path) -> Path:
    """A program in a directory that only root may enter."""
    directory = shared / "closed"
    directory.mkdir(mode=0o700)
    (directory / "program").write_text("#!/bin/sh\necho ran\n")
    (directory / "program").chmod(0o755)
    return directory / "program"


async def test_root_only_or_invisible_executable_fails_with_a_hint(rig: Rig, closed: Path) -> None:
    inside = rig.directory / "program"
    await asyncio.to_thread(shutil.copy, closed, inside)
    for number, (program, hint) in enumerate(((closed, "accessible to all users"), (inside, "agent.system_paths"))):
        record = await rig.client.start(assignment(f"u/w.{number}", str(program)))
        assert record.exit is not None
        assert record.exit.detail.startswith(f"executing '{program}': ")
        assert hint in record.exit.detail


@pytest.mark.parametrize(
    ("numbers", "why"), [("off", "turned off by configuration"), ("8192:9", "8192:9 must contain")]
)
async def test_workloads_run_degraded_without_a_user_namespace(
    make_rig: Callable[..., Rig], closed: Path, numbers: str, why: str
) -> None:
    rig = make_rig("auto", numbers)
    await rig.connect()
    assert rig.client.hello.isolation == "degraded"
    assert rig.client.hello.isolation_why.startswith(f"no user namespace ({why}")
    assert rig.client.hello.isolation_why.endswith("): workloads access host files as UID 0")
    said = await output_of(
        rig,
        "u/w.0",
        "/bin/sh",
        "-c",
        f"{closed}; pwd; grep CapPrm /proc/self/status; : >> /proc/sys/kernel/core_pattern",
        code=2,
    )
    assert said.split()[:4] == ["ran", "/scratch", "CapPrm:", "0" * 16]
    assert "Read-only file system" in said
    assert user_of(await sleeps(rig, "u/sleeps.0")) == 0


def test_workloads_run_degraded_if_the_kernel_forbids_user_namespaces(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-S", "-s", str(ROOT / "tests/integration/forbidding_run.py"), str(tmp_path / "node")],
        env={"PATH": os.environ["PATH"], "PYTHONPATH": PYTHON_PATH},
        capture_output=True,
        text=True,
        timeout=90,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    told = json.loads(done.stdout)
    assert told["isolation"] == "degraded"
    assert "unshare: No space left on device): workloads access host files as UID 0" in told["why"]
    assert (told["exit"]["code"], told["inside"].split()) == (0, ["0", "works"])
