"""What is particular to pods. `test_drivers` has the limits, output, adoption and fencing of their containers."""

from __future__ import annotations

import asyncio
import contextlib
import os
from pathlib import Path

import pytest

from agents.sandboxer.messages import Health
from agents.sandboxer.stop_reasons import FINISHED
from agents.sandboxer_client import SandboxerRefused
from scheduler.model.types import Exit
from testbed.polling import eventually
from testbed.sandboxer.drivers import PROGRAMS, output
from testbed.sandboxer.rig import Rig, alive, children, command_name
from tests.support.sandboxer.pods import POD_DRIVERS, STUBBORN, exit_of, start_in, start_pod

pytestmark = [
    pytest.mark.root,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.parametrize("node", POD_DRIVERS, indirect=True),
]

SUPERVISION_BYTES_MAX = 2_000_000


def namespace(pid: int | str, kind: str) -> str:
    return os.readlink(f"/proc/{pid}/ns/{kind}")


async def test_containers_share_the_network_ipc_and_shared_memory_only_within_their_pod(node: Rig) -> None:
    pod, foreign = await start_pod(node, "keep/sharing.0"), await start_pod(node, "keep/sharing.1")
    writer = await start_in(node, pod, "writer", ": >/dev/shm/file; : >/dev/mqueue/queue; " + PROGRAMS["wait"])
    listing = "echo /dev/shm/* /dev/mqueue/*; " + PROGRAMS["wait"]
    reader, stranger = await start_in(node, pod, "reader", listing), await start_in(node, foreign, "reader", listing)
    assert output(reader) == "/dev/shm/file /dev/mqueue/queue\nready\n"
    assert output(stranger) == "/dev/shm/* /dev/mqueue/*\nready\n"
    for kind in ("net", "ipc"):
        assert namespace(writer.pid, kind) == namespace(reader.pid, kind) == namespace(pod.pid, kind)
        assert namespace(pod.pid, kind) not in (namespace("self", kind), namespace(stranger.pid, kind))
    assert namespace(writer.pid, "pid") != namespace(reader.pid, "pid")


async def test_containers_have_their_own_limits_and_the_pod_reports_its_outcome(node: Rig) -> None:
    pod = await start_pod(node, "keep/pair.0")
    large = await start_in(node, pod, "large", 'x=$(printf "%20000000s" x); ' + PROGRAMS["wait"], memory=256 << 20)
    small = await start_in(node, pod, "small", 'x=$(printf "%20000000s" x)', memory=16 << 20)
    assert (await exit_of(node, small.allocation)).reason == "oom"
    assert alive(large.pid)

    outcome = Exit(3, None, "exited", True, "container failing")
    await node.client.set_health(pod.allocation, 1, Health(True, False, outcome=outcome))
    await node.client.stop(pod.allocation, 1, reason=FINISHED)
    assert await exit_of(node, pod.allocation) == outcome
    assert not any(alive(record.pid) for record in (pod, large))


async def test_containers_share_the_limits_of_their_pod_also_after_adoption(node: Rig) -> None:
    limit = 64 << 20
    hold = "mkfifo fifo; dd if=/dev/zero of=fifo bs=40M count=1 & exec <fifo; head -c 1 >/dev/null; " + PROGRAMS["wait"]
    pod = await start_pod(node, "keep/shared.0", shared=[500, limit, 200])
    idle = await start_in(node, pod, "idle", PROGRAMS["wait"], memory=limit)
    first = await start_in(node, pod, "first", hold, memory=limit)
    await node.kill_sandboxer()
    await node.connect()
    second = await start_in(node, pod, "second", hold.replace("echo ready", ":"), memory=limit)
    await eventually(lambda: not (alive(first.pid) and alive(second.pid)), "one container was killed")
    assert (await exit_of(node, (second if alive(first.pid) else first).allocation)).reason == "oom"
    assert alive(pod.pid)
    assert alive(idle.pid)
    parent = Path(pod.cgroup).parent
    assert Path(second.cgroup).parent == parent
    await node.client.stop(pod.allocation, 1)
    await eventually(lambda: not parent.exists(), "the pod's cgroups were removed")


async def test_container_is_adopted_and_restarted_with_fresh_files_until_its_pod_stops(node: Rig) -> None:
    script = "[ -e left-over ] && echo dirty; echo >left-over; " + PROGRAMS["wait"]
    pod = await start_pod(node, "keep/kept.0")
    stubborn, first = await start_in(node, pod, "stubborn", STUBBORN), await start_in(node, pod, "again", script)
    await node.kill_sandboxer()
    await node.connect()
    await node.client.stop(first.allocation, 1)
    await exit_of(node, first.allocation)
    async with asyncio.timeout(30):
        while Path(first.cgroup).exists():  # noqa: ASYNC110, ASYNC240 - it is removed once the exit is durable
            await asyncio.sleep(0.01)
    assert (await start_in(node, pod, "again", script)).state == "exited", "a repeated request is no restart"
    second = await start_in(node, pod, "again", script, restarts=1)
    await eventually(lambda: output(second) == "ready\nready\n", "both runs are in one log")
    assert namespace(second.pid, "net") == namespace(stubborn.pid, "net")

    await node.kill_sandboxer()
    await node.connect()
    adopted = await node.record(second.allocation)
    assert adopted is not None
    assert (adopted.state, adopted.pid, adopted.restarts) == ("running", second.pid, 1)
    await node.client.stop(pod.allocation, 1)
    with pytest.raises(SandboxerRefused, match="is not running"):
        await start_in(node, pod, "late", script)
    assert (await exit_of(node, pod.allocation)).reason == "stopped"
    assert not alive(stubborn.pid), "the pod's exit frees the capacity"
    assert (await exit_of(node, stubborn.allocation)).signal == 9


def supervision_bytes(sandboxer: int) -> int:
    """Return the proportional set size of the sandboxer and of all its descendants except the containers' commands.

    Python's files are left out, because their share changes with every other Python process on the machine.
    """
    total, pids = 0, [sandboxer]
    for pid in pids:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # runc or its launcher has just exited
            pids += children(pid)
            if command_name(pid) != "sleep":
                lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
                field = "Pss_Anon:" if "python" in os.readlink(f"/proc/{pid}/exe") else "Pss:"
                total += sum(int(line.split()[1]) << 10 for line in lines if line.startswith(field))
    return total


@pytest.mark.soak
async def test_supervision_costs_at_most_two_megabytes_per_container(node: Rig) -> None:
    before, pods = supervision_bytes(node.client.hello.pid), 10
    for index in range(pods):
        pod = await start_pod(node, f"keep/measured.{index}")
        for name in "ab":
            await start_in(node, pod, name, PROGRAMS["wait"])
    bytes_per_container = (supervision_bytes(node.client.hello.pid) - before) / (2 * pods)
    print(f"{node.driver}: {bytes_per_container / 1e6:.2f} MB per container")
    assert 0 < bytes_per_container <= SUPERVISION_BYTES_MAX
