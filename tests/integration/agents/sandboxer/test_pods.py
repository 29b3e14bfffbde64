"""The contract of the drivers that run several containers in one attempt. Each has one sandboxer for all its tests."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
import pytest_asyncio

from agents.hooks import POD, Launch
from agents.sandboxer.events import FINISHED, Health
from agents.sandboxer_client import SandboxerRefused, WorkloadRecord
from scheduler.model.agent_protocol import Assignment
from scheduler.model.types import Exit
from tests.integration.agents.sandboxer.test_drivers import LEASE_S, PROGRAMS, in_shell, output, processes
from tests.integration.sandbox_rig import Rig, alive, assignment, children, command_name
from tests.support.polling import eventually

pytestmark = [pytest.mark.root, pytest.mark.asyncio(loop_scope="module")]

STUBBORN = "trap '' TERM; echo ready; while :; do sleep 1; done"
SUPERVISION_BYTES_MAX = 2_000_000


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=["process", "oci"])
async def node(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Rig]:
    rig = Rig(tmp_path_factory.mktemp("pods"), f"p{os.getpid()}", driver=request.param)
    try:
        await rig.connect()
        yield rig
    finally:
        await rig.end()


def assign(pod: str, memory: int = 0) -> Assignment:
    """Return a pod's assignment. Its namespace doubles as its ``on_disconnect`` policy."""
    return assignment(pod, "-", memory=memory, grace_s=1, on_disconnect=pod.partition("/")[0], network="none")


async def start_pod(node: Rig, pod: str, **fields: object) -> WorkloadRecord:
    assigned = assign(pod)
    launch = Launch.of(assigned, POD)
    launch.spec |= {"driver": "process", "rootfs": "", **fields}
    return await node.client.start(assigned, launch=launch)


async def start_in(
    node: Rig, pod: WorkloadRecord, name: str, script: str, *, memory: int = 64 << 20, restarts: int = 0
) -> WorkloadRecord:
    assigned = assign(pod.allocation, memory)
    launch = Launch.of(assigned)
    launch.driver = node.driver
    in_shell(launch, "wait", node.directory)
    launch.argv = ("/bin/sh", "-c", script)
    launch.spec |= {"allocation": f"{pod.allocation}/{name}", "pod": pod.allocation, "restarts": restarts}
    record = await node.client.start(assigned, launch=launch)
    if "echo ready" in script:
        await eventually(lambda: output(record).endswith("ready\n"), "the container wrote its line")
    return record


async def exit_of(node: Rig, record: WorkloadRecord) -> Exit:
    ended = (await node.exited(record.allocation)).exit
    assert ended is not None
    return ended


def namespace(pid: int | str, kind: str) -> str:
    return os.readlink(f"/proc/{pid}/ns/{kind}")


async def test_containers_share_the_network_and_have_their_own_limits_output_and_status(node: Rig) -> None:
    pod = await start_pod(node, "keep/pair.0")
    large = await start_in(node, pod, "large", 'x=$(printf "%20000000s" x); ' + PROGRAMS["wait"], memory=256 << 20)
    other = await start_in(node, pod, "other", PROGRAMS["wait"])
    assert namespace(large.pid, "net") == namespace(other.pid, "net") == namespace(pod.pid, "net")
    assert namespace(pod.pid, "net") != namespace("self", "net")
    assert namespace(large.pid, "pid") != namespace(other.pid, "pid")
    small = await start_in(node, pod, "small", 'x=$(printf "%20000000s" x)', memory=16 << 20)
    assert (await exit_of(node, small)).reason == "oom"
    failing = await start_in(node, pod, "failing", PROGRAMS["exit"])
    assert (await exit_of(node, failing)).code == 3
    assert (output(failing), output(failing, "stderr"), output(large)) == ("out\n", "err\n", "ready\n")
    assert all(alive(each.pid) for each in (pod, large, other))

    outcome = Exit(3, None, "exited", True, "container failing")
    await node.client.set_health(pod.allocation, 1, Health(True, False, outcome=msgspec.to_builtins(outcome)))
    await node.client.stop(pod.allocation, 1, reason=FINISHED)
    assert await exit_of(node, pod) == outcome
    assert not any(alive(each.pid) for each in (pod, large, other))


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
    assert (await exit_of(node, second if alive(first.pid) else first)).reason == "oom"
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
    await exit_of(node, first)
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
    assert (await exit_of(node, pod)).reason == "stopped"
    assert not alive(stubborn.pid), "the pod's exit frees the capacity"
    assert (await exit_of(node, stubborn)).signal == 9


async def test_every_container_is_fenced_when_the_lease_expires(node: Rig) -> None:
    async def renew() -> None:
        while True:
            await node.renew(LEASE_S)
            await asyncio.sleep(LEASE_S / 20)

    await node.renew(LEASE_S)
    renewing = asyncio.create_task(renew())
    try:
        pod = await start_pod(node, "stop/fenced.0")
        containers = [await start_in(node, pod, "a", PROGRAMS["wait"]), await start_in(node, pod, "b", STUBBORN)]
        fenced = [pid for each in containers for pid in processes(each)]
    finally:
        renewing.cancel()
    assert (await exit_of(node, pod)).reason == "lease"
    assert not any(map(alive, fenced))


async def test_every_container_of_a_stop_workload_dies_with_the_sandboxer(node: Rig) -> None:
    await node.renew(120)
    pod = await start_pod(node, "stop/orphan.0")
    fenced = [pod.pid, *[(await start_in(node, pod, name, STUBBORN)).pid for name in "ab"]]
    await node.kill_sandboxer()
    await eventually(lambda: not any(map(alive, fenced)), "the containers died")
    await node.connect()
    assert (await exit_of(node, pod)).reason in ("lost", "signaled")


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
    each = (supervision_bytes(node.client.hello.pid) - before) / (2 * pods)
    print(f"{node.driver}: {each / 1e6:.2f} MB per container")
    assert 0 < each <= SUPERVISION_BYTES_MAX
