"""A supervisor's clock and disk faults, as the processes that map its fault file meet them."""

from __future__ import annotations

import asyncio
import errno
import time
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from agents.sandboxer.clock_faults import NodeClock
from agents.sandboxer.events import RecoveredAttempt, RecoveredState
from agents.sandboxer.protocol import SOCKET_NAME
from chaos.backends.protocols import MachineFault
from chaos.faults.node_proof import why_unproven
from cluster.faults import fault_file
from cluster.faults.effects import ClockReading, NodeAction, NodeEffect, NodeEvidence
from cluster.faults.fault_file import FaultyClock, path_beside
from cluster.faults.injection import ImpairedDisk, new_event_loop
from cluster.runtime import host
from skerry.dev.machine import Machine
from skerry.errors import DevError
from testbed.polling import eventually

S = 10**9


class Bed:
    """A machine whose true time advances only when the test says so."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.path, self.true_ns = directory, path_beside(directory), 1000 * S
        self.machine = Machine(self.path)

    def clock(self) -> FaultyClock:
        return FaultyClock.attach(self.path, "agent")

    async def begin(self, id: str = "f", fail_write: bool = False, **effect: int) -> MachineFault:
        fault = MachineFault(id, "test", NodeEffect(**effect), NodeAction(fail_write=fail_write))
        await self.machine.begin(fault)
        return fault


@pytest.fixture
def bed(tmp_path, monkeypatch):
    bed = Bed(tmp_path / "node")

    def read(*_):
        return bed.true_ns

    monkeypatch.setattr(fault_file, "time", SimpleNamespace(CLOCK_BOOTTIME=0, clock_gettime_ns=read, time_ns=read))
    bed.machine.prepare_start()
    return bed


async def test_heal_corrects_the_wall_clock_and_leaves_the_monotonic_clock(bed):
    agent = bed.clock()
    await bed.begin("drift", clock_drift_ppm=500_000)
    await bed.begin("offset", clock_offset_ms=-60_000)
    for gained_s in (1, 2):
        bed.true_ns += 2 * S
        assert (agent.now_ns(), agent.wall_ns()) == (bed.true_ns + gained_s * S, bed.true_ns + (gained_s - 60) * S)
        bed.machine.refresh()
    assert (await bed.machine.end("drift")).clocks == (ClockReading("agent", -58_000, 500_000),)
    assert agent.wall_error_ns() == -60 * S
    await bed.machine.end("offset")
    bed.true_ns += S
    assert (agent.now_ns(), agent.wall_ns()) == (bed.true_ns + 2 * S, bed.true_ns)


async def test_restarted_sandboxer_and_supervisor_keep_the_agents_clock(bed):
    agent = bed.clock()
    await bed.begin(clock_drift_ppm=-500_000)
    bed.true_ns += 4 * S
    sandboxer = NodeClock(str(bed.directory))
    assert sandboxer.kernel.wall_ms() == 1_002_000
    Machine(bed.path).prepare_start()
    bed.true_ns += S
    assert agent.now_ns() == sandboxer.loop.now_ns() == bed.clock().now_ns() == 1003 * S
    adopted = RecoveredAttempt(None, 1, 0, None, 0, started_ns=bed.true_ns)
    assert sandboxer.convert(RecoveredState({}, (adopted,))).attempts[0].started_ns == 1003 * S


async def test_faults_end_and_expire_without_their_supervisor(bed):
    clock = bed.clock()
    await bed.begin(clock_drift_ppm=100_000, disk_hung=True)
    bed.true_ns += 100 * S
    assert (clock.skew_ns(), clock.wall_error_ns(), clock.rate, clock.file.active().disk_hung) == (S, 0, 1, False)
    assert (await bed.machine.end("f")).lapsed


def test_half_written_record_is_ignored(bed):
    asyncio.run(bed.begin(clock_offset_ms=1000))
    clock = bed.clock()
    with open(bed.path, "r+b") as file:
        file.write(b"\x7f" * 32)
    assert clock.wall_error_ns() == S


def test_timers_follow_the_clock(bed):
    asyncio.run(bed.begin(clock_drift_ppm=-500_000))
    with closing(new_event_loop(bed.clock())) as loop:
        for timer in (loop.call_later(1000, print), loop.call_at(loop.time() + 1000, print)):
            assert timer.when() - time.monotonic() == pytest.approx(2000, abs=100)
        before_s = loop.time()
        bed.true_ns += 8 * S
        assert loop.time() >= before_s


@pytest.mark.parametrize(("kernel_us", "bound_us"), [(700, 40_700), (None, None)])
async def test_error_bound_includes_the_fault(bed, monkeypatch, kernel_us, bound_us):
    monkeypatch.setattr(host, "kernel_error_us", lambda: kernel_us)
    await bed.begin(clock_offset_ms=-40)
    assert host.SystemHost(faults=bed.clock()).clock_error_us() == bound_us


async def test_disk_errors_are_counted(bed):
    with closing(ImpairedDisk(bed.directory, bed.clock().file)) as disk, closing(disk.open("log", create=True)) as file:
        await bed.begin("unused", fail_write=True)
        await bed.machine.end("unused")
        file.write_at(0, b"ab")
        await bed.begin(fail_write=True, disk_full=True)
        for code in (errno.EIO, errno.ENOSPC):
            with pytest.raises(OSError, match=f"Errno {code}"):
                file.write_at(2, b"c")
        file.write_at(0, b"xy")
        assert await bed.machine.end("f") == NodeEvidence(io_errors=1, refused_writes=1)
        file.write_at(2, b"z")


async def test_sync_waits_for_the_last_heal(bed):
    faults = bed.clock().file
    with closing(ImpairedDisk(bed.directory, faults)) as disk:
        await bed.begin("hung", disk_hung=True)
        syncing = asyncio.create_task(asyncio.to_thread(disk.sync_directory))
        await eventually(lambda: faults.disk.read().delayed)
        await bed.begin("slow", sync_latency_ms=5000)
        hung = await bed.machine.end("hung")
        bed.true_ns += S
        await eventually(lambda: faults.disk.read().waiting_at_ns == bed.true_ns)
        assert await bed.machine.end("slow") == hung == NodeEvidence(delayed_syncs=1)
        await syncing


@pytest.mark.parametrize(
    "effect", ["clock_offset_ms", "clock_drift_ppm", "sync_latency_ms", "disk_hung", "disk_full", "fail_write"]
)
async def test_fault_that_affected_no_process_is_unproven(bed, effect):
    await bed.begin("earlier", clock_offset_ms=5)
    bed.clock().now_ns()
    fault = await bed.begin(**{effect: 1})
    bed.true_ns += S
    assert why_unproven(fault.effect, fault.action, await bed.machine.end("f"))


async def test_impossible_faults_are_refused(bed, tmp_path):
    with pytest.raises(DevError, match="out of range"):
        await bed.begin(clock_drift_ppm=-2_000_000)
    bed.machine = Machine(str(tmp_path / "missing" / "node.faults"))
    assert bed.machine.prepare_start() == {}
    with pytest.raises(DevError, match="cannot create"):
        await bed.begin(disk_hung=True)


def test_process_ignores_a_missing_or_foreign_file(bed, monkeypatch):
    assert FaultyClock.attach("", "replica") is None
    monkeypatch.setattr("os.geteuid", lambda: 54_321)
    assert bed.clock() is None


async def test_drift_is_refused_unless_the_sandboxer_shares_the_agents_clock(bed):
    bed.directory.mkdir()
    (bed.directory / SOCKET_NAME).touch()
    with pytest.raises(DevError, match="does not share"):
        await bed.begin(clock_drift_ppm=-500_000)
    NodeClock(str(bed.directory))
    await bed.begin(clock_drift_ppm=-500_000)
    bed.true_ns += S
    assert (await bed.machine.end("f")).clocks == (), "mapping the file proves no fault"
    bed.directory.with_suffix(".faults").unlink()
    with pytest.raises(DevError, match="does not share"):
        await bed.begin(clock_drift_ppm=-500_000)


@pytest.mark.parametrize("processes", [["agent"], ["agent", "sandboxer"], ["sandboxer"], ["replica"]])
def test_drift_of_an_agent_alone_is_unproven(processes):
    evidence = NodeEvidence(clocks=tuple(ClockReading(process, 0, 1000) for process in processes))
    why = why_unproven(NodeEffect(clock_drift_ppm=1000), NodeAction(), evidence)
    assert bool(why) == (processes == ["agent"])
