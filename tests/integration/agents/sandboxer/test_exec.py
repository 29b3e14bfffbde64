"""Commands inside running workloads, under both drivers."""

from __future__ import annotations

import asyncio
import os
import resource
import subprocess
import tempfile
from pathlib import Path

import pytest
from msgspec.structs import replace

from agents.prestart.hooks import Launch
from agents.sandboxer.execs import EXECS_PER_ATTEMPT_MAX
from agents.sandboxer.messages import WorkloadRecord
from agents.sandboxer_client import SandboxerRefused
from scheduler.model.containers.task import Ulimit
from testbed.polling import eventually
from testbed.sandboxer.rig import Rig, assignment
from tests.support.sandboxer.marks import both_drivers

pytestmark = [pytest.mark.root, both_drivers]

NAME = "default/web.0"
SECRET = "hunter2-in-a-variable"
DESCRIBE = """id; pwd; umask; ulimit -n; env | sort; cat /proc/self/cgroup /proc/self/oom_score_adj; ls /proc/self/fd
for n in user pid mnt net uts ipc; do readlink /proc/self/ns/$n; done
grep -E '^(Cap|NoNewPrivs|Seccomp:|SigIgn|SigBlk)' /proc/self/status; echo end"""


async def run(rig: Rig, *argv: str) -> tuple[int, str]:
    with tempfile.TemporaryFile("w+") as file:
        status = await rig.client.exec(NAME, 1, argv, [file.fileno()] * 3)
        file.seek(0)
        return status, file.read()


def processes(record: WorkloadRecord) -> int:
    return len(Path(record.cgroup, "cgroup.procs").read_text().split())


@pytest.mark.parametrize("uid", [0, 1234])
async def test_command_is_set_up_like_the_workload_also_after_adoption(rig: Rig, uid: int) -> None:
    script = f"{DESCRIBE}; cd /; exec env -i sleep 60"
    job = assignment(NAME, "sh", "-c", script, env={"PASSWORD": SECRET}, working_dir="/usr/share")
    launch = Launch.of(job)
    launch.spec = {"user": {"uid": uid, "gid": 5, "groups": [7]}, "capabilities": ["CHOWN", "KILL"]}
    stdout = Path((await rig.client.start(job, launch=launch)).output, "stdout")
    await eventually(lambda: stdout.read_text().endswith("end\n"), "the workload has described itself")
    expected = await asyncio.to_thread(stdout.read_text)
    assert await run(rig, "sh", "-c", DESCRIBE) == (0, expected)
    await rig.kill_sandboxer()
    await rig.connect()
    assert await run(rig, "sh", "-c", DESCRIBE) == (0, expected)
    found = await asyncio.to_thread(subprocess.run, ["grep", "-rl", SECRET, rig.directory], capture_output=True)
    assert found.stdout.decode().split() == [str(stdout)], "only the workload itself wrote the secret to disk"


async def test_status_terminal_and_errors(rig: Rig) -> None:
    await rig.client.start(assignment(NAME, "sleep", "60"))
    assert await run(rig, "sh", "-c", "exit 3") == (3, "")
    assert await run(rig, "sh", "-c", "kill -TERM $$") == (143, "")
    master, slave = os.openpty()
    os.write(master, b"7\n")
    assert await rig.client.exec(NAME, 1, ["sh", "-c", "read x </dev/tty; exit $x"], [slave] * 3, tty=True) == 7
    os.close(master)
    os.close(slave)
    with pytest.raises(SandboxerRefused, match="executing 'missing': No such file") as refused:
        await run(rig, "missing")
    assert refused.value.exec_error == "No such file or directory"
    await rig.client.stop(NAME, 1, 0)
    await rig.exited(NAME)
    with pytest.raises(SandboxerRefused, match="is not running"):
        await run(rig, "true")


@pytest.mark.parametrize("ending", ["cancel", "disconnect", "crash", "stop"])
async def test_command_and_its_children_are_killed(rig: Rig, ending: str) -> None:
    record = await rig.client.start(assignment(NAME, "sleep", "60"))
    task = asyncio.create_task(run(rig, "sh", "-c", "sleep 60 & wait"))
    await eventually(lambda: processes(record) == 3, "the command and its child run")
    if ending == "stop":
        await rig.client.stop(NAME, 1)
        assert await task == (137, "")
        return
    if ending == "cancel":
        task.cancel()
    else:
        await (rig.client.close() if ending == "disconnect" else rig.kill_sandboxer())
    await asyncio.gather(task, return_exceptions=True)
    await eventually(lambda: processes(record) == 1, "only the workload is left")


async def test_number_of_commands_is_limited(rig: Rig) -> None:
    await rig.client.start(assignment(NAME, "sleep", "60"))
    tasks = [asyncio.create_task(run(rig, "sleep", "60")) for _ in range(EXECS_PER_ATTEMPT_MAX)]
    await asyncio.sleep(0)
    with pytest.raises(SandboxerRefused) as refused:
        await run(rig, "true")
    assert refused.value.reason == "too-many-execs"
    await rig.client.stop(NAME, 1, 0)
    await asyncio.gather(*tasks, return_exceptions=True)


async def test_ulimits_apply_to_all_commands_and_never_exceed_the_nodes(rig: Rig) -> None:
    script = "ulimit -Sn; ulimit -Hn; ulimit -Hl"
    job = assignment(NAME, "sh", "-c", f"{script}; exec sleep 60")
    task = replace(job.workload.task, ulimits=(Ulimit("nofile", 100, -1), Ulimit("memlock", 0, 4096)))
    output = Path((await rig.client.start(replace(job, workload=replace(job.workload, task=task)))).output)
    ceiling = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    expected = f"100\n{ceiling}\n4\n"
    await eventually(lambda: (output / "stdout").read_text() == expected, "the workload has its limits")
    assert await run(rig, "sh", "-c", script) == (0, expected)
    (line,) = (output / "stderr").read_text().splitlines()
    assert line.startswith(f"skerry: ulimit nofile is {ceiling}, not unlimited")
