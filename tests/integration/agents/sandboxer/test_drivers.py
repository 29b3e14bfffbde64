"""The conformance suite of drivers, with the real runtimes. Each driver has one sandboxer for all its tests.

To add a driver, add it to `DRIVERS` in `testbed.sandboxer.drivers`. If it cannot run a shell, give it a function that
prepares each of `PROGRAMS`.
A driver in `POD_DRIVERS` must meet the same contract for a container that runs beside another one: see `subjects`.
Emulated guests boot slowly, so only `make soak` runs it for microVMs. CI has `test_microvm.py`.
"""

from __future__ import annotations

import asyncio
import os

import pytest
from msgspec.structs import replace

from agents.prestart.hooks import Launch
from agents.sandboxer.messages import WorkloadRecord
from agents.sandboxer.protocol import split_name
from agents.sandboxer_client import SandboxerRefused
from cluster.errors import SkerryError
from scheduler.model.containers import drivers
from scheduler.model.containers.task import Realtime
from testbed.polling import eventually
from testbed.sandboxer.drivers import DRIVERS, MEMORY_BYTES, output, processes, request_start
from testbed.sandboxer.rig import DEADLINE_S, Rig, alive, assignment, command_name
from tests.support.sandboxer.pods import POD_DRIVERS, STUBBORN, exit_of, start_in, start_pod

LEASE_S = 1.0


pytestmark = [pytest.mark.root, pytest.mark.asyncio(loop_scope="module")]


async def subjects(node: Rig, job: str, on_disconnect: str = "keep") -> tuple[list[str], list[WorkloadRecord]]:
    """Return the names under which to test a workload: alone and, if the driver can, as a pod's second container.

    The second result has the records of that pod and of its first container, which both run.
    """
    if node.driver not in POD_DRIVERS:
        return [f"d/{job}.0"], []
    pod = await start_pod(node, f"d/{job}.1", on_disconnect)
    first = await start_in(node, pod, "first", STUBBORN, on_disconnect=on_disconnect)
    return [f"d/{job}.0", f"{pod.allocation}/second"], [pod, first]


async def start(node: Rig, name: str, program: str, on_disconnect: str = "keep") -> WorkloadRecord:
    record = await request_start(node, name, program, on_disconnect)
    if program == "wait":
        assert record.state == "running", record
        await eventually(lambda: output(record) == "ready\n", "the workload wrote its line", timeout_s=200)
    return record


async def start_fenced(node: Rig, job: str) -> tuple[list[str], list[int]]:
    """Start `subjects` with ``on_disconnect: stop``, and return their allocations and processes."""
    names, records = await subjects(node, job, "stop")
    if node.driver == "microvm":  # it need not finish booting
        records.append(record := await request_start(node, names[0], "wait", "stop"))
        await eventually(lambda: any(command_name(pid).startswith("qemu") for pid in processes(record)), "QEMU runs")
    else:
        records += [await start(node, name, "wait", "stop") for name in names]
    return [split_name(name)[0] for name in names], [pid for record in records for pid in processes(record)]


async def test_output_and_exit_status_are_reported(node: Rig) -> None:
    names, others = await subjects(node, "exit")
    for name in names:
        record = await start(node, name, "exit")
        ended = await exit_of(node, name)
        assert (ended.reason, ended.code) == ("exited", 3), ended
        assert (output(record), output(record, "stderr")) == ("out\n", "err\n")
    assert all(alive(record.pid) and "out" not in output(record) for record in others)


async def test_realtime_reservation_applies_to_the_main_thread_or_is_refused(node: Rig) -> None:
    async def reserve(name: str, period_us: int) -> None:
        assigned = assignment(name, "-", memory=MEMORY_BYTES, pids=128)
        task = replace(assigned.workload.task, realtime=Realtime(runtime_us=period_us // 10, period_us=period_us))
        assigned = replace(assigned, workload=replace(assigned.workload, task=task))
        launch = Launch.of(assigned)
        launch.driver = node.driver
        DRIVERS[node.driver](launch, "exit", node.directory)
        policy = 'read -r line </proc/self/stat; set -- $line; echo "${41}"'
        launch.argv = ("/bin/sh", "-c", f"({policy}); {policy}")
        await node.client.start(assigned, launch=launch)

    if node.driver not in ("process", "oci"):
        with pytest.raises(SkerryError, match="cannot reserve real-time CPU"):
            await reserve("d/realtime.0", 20_000)
        return
    await reserve("d/realtime.0", 20_000)
    assert output(await node.exited("d/realtime.0")) == "0\n6\n", "a child has SCHED_OTHER, its parent SCHED_DEADLINE"
    await reserve("d/realtime.1", 1 << 31)
    ended = (await node.exited("d/realtime.1")).exit
    assert ended is not None
    assert ended.reason == "start-failed"
    assert "the kernel refused SCHED_DEADLINE: the period" in ended.detail


async def test_workload_over_its_memory_limit_is_killed(node: Rig) -> None:
    names, others = await subjects(node, "grow")
    for name in names:
        await start(node, name, "grow")
        ended = await exit_of(node, name)
        assert ended.reason == "oom", ended
    assert all(alive(record.pid) for record in others)


async def test_workload_is_adopted_and_then_stops_within_its_grace_period(node: Rig) -> None:
    names, records = await subjects(node, "kept")
    records += [await start(node, name, "wait") for name in names]
    kept = [pid for record in records for pid in processes(record)]
    await node.kill_sandboxer()
    await node.connect()
    for before in records:
        after = await node.record(before.allocation)
        assert after is not None
        assert (after.state, after.pid) == ("running", before.pid)
    for allocation, _ in map(split_name, names):
        await node.client.stop(allocation, 1)
        assert (await exit_of(node, allocation)).reason == "stopped"
    assert not any(map(alive, kept))


async def test_stop_workload_is_fenced_when_the_lease_expires(node: Rig) -> None:
    async def renew() -> None:
        while True:
            await node.renew(LEASE_S)
            await asyncio.sleep(LEASE_S / 20)

    await node.renew(LEASE_S)
    renewing = asyncio.create_task(renew())
    try:
        allocations, fenced = await start_fenced(node, "fenced")
    finally:
        renewing.cancel()
    for allocation in allocations:
        assert (await exit_of(node, allocation)).reason == "lease"
    assert not any(map(alive, fenced))


async def test_stop_workload_dies_with_the_sandboxer(node: Rig) -> None:
    await node.renew(120)
    allocations, fenced = await start_fenced(node, "orphan")
    await node.kill_sandboxer()
    await eventually(lambda: not any(map(alive, fenced)), "the workload died")
    await node.connect()
    for pod in allocations[1:]:
        assert (await exit_of(node, pod)).reason in ("lost", "signaled")


async def test_smoke_run_measured_the_driver(node: Rig) -> None:
    assert node.driver == "process" or min(node.client.hello.driver_costs[node.driver]) > 0


async def test_exec_reports_status_and_errors_and_is_killed_when_cancelled(node: Rig) -> None:
    if "exec" in drivers.DRIVERS[node.driver].refuses:
        return
    record = await start(node, "d/exec.0", "wait")

    async def run(*command: str) -> int:
        with open(os.devnull, "rb") as null, (node.directory / "exec").open("ab") as file:  # noqa: ASYNC230
            return await node.client.exec("d/exec.0", 1, command, (null.fileno(), file.fileno(), file.fileno()))

    with pytest.raises(SandboxerRefused, match="missing"):
        await run("/missing")
    running = asyncio.create_task(run("/bin/sh", "-c", "echo pid=$$; exec sleep 600"))
    await eventually(lambda: "pid=" in (node.directory / "exec").read_text(), "the command runs")
    running.cancel()
    pid = (node.directory / "exec").read_text().rpartition("=")[2].strip()
    async with asyncio.timeout(DEADLINE_S):
        assert await run("/bin/sh", "-c", f"while kill -0 {pid}; do sleep 0.05; done; exit 5") == 5
    await node.client.stop(record.allocation, 1, 0)
