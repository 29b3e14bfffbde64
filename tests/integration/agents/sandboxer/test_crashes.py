"""Recovery and adoption after the agent or the sandboxer is killed."""

from __future__ import annotations

import asyncio
import contextlib
import json
import mmap
import os
import signal
import stat
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from agents.sandboxer import journal, protocol
from agents.sandboxer.cgroups import base
from agents.sandboxer.linux import syscalls
from agents.sandboxer_client import PYTHON_PATH, SandboxerGone, SandboxerRefused
from cluster.runtime import linux_fds
from cluster.runtime.exits import Eviction, EvictionLimit
from testbed.cgroups import HOST_KINDS
from testbed.polling import eventually
from testbed.sandboxer.rig import CLUSTER, Rig, alive, assignment, children, trees
from tests.support.sandboxer.marks import both_drivers

pytestmark = pytest.mark.root

ROOT = next(path for path in Path(__file__).resolve().parents if (path / "pyproject.toml").exists())

WAIT_FOR_FILE = "while [ ! -e {} ]; do sleep 0.02; done; exit {}"


def waits_for(file: Path, code: int) -> tuple[str, ...]:
    return ("/bin/sh", "-c", WAIT_FOR_FILE.format(file, code))


async def test_limit_of_an_eviction_survives_a_sandboxer_crash(rig: Rig) -> None:
    await rig.client.start(assignment("default/w.0", "sleep", "100"))
    await rig.client.stop("default/w.0", 1, 0, Eviction(EvictionLimit.VOLUME_SIZE, "it wrote too much"))
    ended = (await rig.exited("default/w.0")).exit
    assert (ended.reason, ended.limit, ended.detail) == ("evicted", EvictionLimit.VOLUME_SIZE, "it wrote too much")
    await rig.kill_sandboxer()
    await rig.connect()
    assert (await rig.record("default/w.0")).exit == ended


async def test_limit_of_an_eviction_survives_sandboxer_crashes_during_the_stop(rig: Rig, shared: Path) -> None:
    script = f"trap '' TERM; touch {shared / 'ready'}; {WAIT_FOR_FILE.format(shared / 'go', 0)}"
    await rig.client.start(assignment("default/w.0", "/bin/sh", "-c", script, grace_s=60))
    await eventually((shared / "ready").exists, "the workload ignores SIGTERM")
    await rig.client.stop("default/w.0", 1, 60_000, Eviction(EvictionLimit.VOLUME_SIZE, "it wrote too much"))
    for _ in range(2):  # the second recovery reads the journal that the first one wrote
        await rig.kill_sandboxer()
        await rig.connect()
    (shared / "go").touch()
    ended = (await rig.exited("default/w.0")).exit
    assert (ended.reason, ended.limit) == ("evicted", EvictionLimit.VOLUME_SIZE)


async def test_workloads_survive_an_agent_crash(rig: Rig, shared: Path) -> None:
    incarnation = rig.client.incarnation
    record = await rig.client.start(assignment("default/w.0", *waits_for(shared / "go", 7)))
    script = (
        "import asyncio, os, signal, sys\nfrom pathlib import Path\n"
        "from agents.sandboxer_client import SandboxClient\n"
        "async def run():\n"
        "    client = await SandboxClient.connect(Path(sys.argv[1]), start_if_absent=False)\n"
        "    print(len(await client.list()), flush=True)\n"
        "    os.kill(os.getpid(), signal.SIGKILL)\n"
        "asyncio.run(run())"
    )
    command = [sys.executable, "-c", script, str(rig.directory)]
    agent = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=30)
    assert (agent.returncode, agent.stdout) == (-9, "1\n")
    await rig.client.close()
    with pytest.raises(SandboxerGone):
        await rig.client.list()
    await rig.connect()
    assert rig.client.incarnation == incarnation
    assert alive(record.pid)
    (shared / "go").touch()
    ended = (await rig.exited("default/w.0")).exit
    assert ended is not None
    assert (ended.code, ended.status_known) == (7, True)


@pytest.mark.parametrize("kind", HOST_KINDS)
@both_drivers
async def test_sandboxer_kill_spares_keep_workloads_kills_stop_workloads_and_preserves_exit_status(
    make_rig: Callable[..., Rig], shared: Path, kind: str
) -> None:
    rig = make_rig(kind)
    await rig.connect()
    first = rig.client.incarnation
    keep = await rig.client.start(assignment("default/keep.0", *waits_for(shared / "go", 11), epoch=5))
    signalled = await rig.client.start(assignment("default/term.0", "sleep", "100", epoch=6))
    await rig.renew(60.0)
    strict = await rig.client.start(assignment("default/strict.0", "sleep", "100", on_disconnect="stop", epoch=7))
    await rig.kill_sandboxer()
    await eventually(lambda: not alive(strict.pid), "the stop workload died with it")
    assert alive(keep.pid)
    await rig.connect()
    assert rig.client.incarnation != first
    adopted = await rig.record("default/keep.0", 5)
    assert adopted is not None
    assert (adopted.state, adopted.adopted, adopted.pid, adopted.attempt) == ("running", True, keep.pid, 1)
    lost = (await rig.exited("default/strict.0", 7)).exit
    assert lost is not None
    assert lost.code is None
    assert (lost.reason, lost.signal) in (("lost", None), ("signaled", 9))
    assert "default/keep.0" in (await rig.client.usage()).workloads
    (shared / "go").touch()
    ended = (await rig.exited("default/keep.0", 5)).exit
    assert ended is not None
    assert (ended.code, ended.signal, ended.reason, ended.status_known) == (11, None, "exited", True)
    await rig.client.stop("default/term.0", 6, 5)
    stopped = (await rig.exited("default/term.0", 6)).exit
    assert stopped is not None
    assert (stopped.signal, stopped.reason) == (15, "stopped")
    assert not alive(signalled.pid)


@both_drivers
async def test_adopted_workload_keeps_its_memory_limit_and_is_oom_killed_as_a_whole(rig: Rig, shared: Path) -> None:
    script = f"while [ ! -e {shared / 'go'} ]; do sleep 0.02; done; "
    script += "python3 -c 'x=[]\nwhile 1: x.append(bytearray(1<<20))'; sleep 60"
    await rig.client.start(assignment("default/hog.0", "/bin/sh", "-c", script, memory=32 << 20))
    await rig.kill_sandboxer()
    await rig.connect()
    (shared / "go").touch()
    record = await rig.exited("default/hog.0")
    assert record.exit is not None
    assert record.exit.reason == "oom"


async def test_active_deadline_counts_from_the_original_start_after_adoption(rig: Rig) -> None:
    longer = await rig.client.start(assignment("default/longer.0", "sleep", "100", active_deadline_s=60))
    short = await rig.client.start(assignment("default/short.0", "sleep", "100", active_deadline_s=2))
    over_s = time.monotonic() + 2
    await rig.kill_sandboxer()
    await eventually(lambda: time.monotonic() > over_s, "its time is over")
    assert alive(short.pid)
    await rig.connect()
    adopted = await rig.record("default/short.0")
    assert adopted is not None
    assert adopted.state != "running", "the deadline does not count from the adoption"
    ended = (await rig.exited("default/short.0")).exit
    assert ended is not None
    assert (ended.reason, ended.signal, ended.status_known) == ("timeout", 15, True)
    assert ended.detail == "ran longer than its activeDeadlineSeconds of 2"
    assert alive(longer.pid)


async def test_exit_while_no_sandboxer_ran_has_unknown_status(rig: Rig, shared: Path) -> None:
    record = await rig.client.start(assignment("default/gone.0", *waits_for(shared / "go", 3)))
    await rig.kill_sandboxer()
    (shared / "go").touch()
    await eventually(lambda: syscalls.process_stat(record.pid) is None, "it ended and was reaped")
    await rig.connect()
    ended = (await rig.exited("default/gone.0")).exit
    assert ended is not None
    assert (ended.code, ended.signal, ended.reason, ended.status_known) == (None, None, "lost", False)


def run_events(rig: Rig) -> list[dict[str, Any]]:
    lines = [line for file in (rig.directory / "trace").iterdir() for line in file.read_text().splitlines()]
    return [event for event in map(json.loads, lines) if event["k"] == "run"]


@pytest.fixture
def idle_init() -> Iterator[None]:
    """Inherit orphans and leave them unreaped, like ``sleep infinity`` as the first process of a container."""
    own = set(syscalls.LINUX.children())
    syscalls.prctl(syscalls.PR_SET_CHILD_SUBREAPER, 1)
    yield
    syscalls.prctl(syscalls.PR_SET_CHILD_SUBREAPER, 0)
    for pid in set(syscalls.LINUX.children()) - own:
        syscalls.LINUX.reap(pid)


@pytest.mark.parametrize("has_live_thread", [False, True])
async def test_zombie_is_traced_as_found_dead_unless_a_thread_lives(
    idle_init: None, rig: Rig, shared: Path, has_live_thread: bool
) -> None:
    program = "import ctypes, os, sys, threading, time\nwhile not os.path.exists(sys.argv[1]): time.sleep(0.02)\n"
    if has_live_thread:
        program += "threading.Thread(target=time.sleep, args=[100]).start(); ctypes.CDLL(None).pthread_exit(0)"
    record = await rig.client.start(assignment("default/w.0", "/usr/bin/python3", "-c", program, str(shared / "go")))
    await rig.kill_sandboxer()
    (shared / "go").touch()
    await eventually(lambda: syscalls.process_stat(record.pid).zombie, "its main thread ended")
    await rig.connect()
    await rig.client.shutdown(stop_workloads=True)

    runs = {event["do"]: event for event in run_events(rig)}
    assert ("adopt" in runs, "found_dead" in runs["exit"]) == (has_live_thread, not has_live_thread)


async def test_exit_while_the_sandboxer_was_frozen_is_traced_as_a_bound(rig: Rig, shared: Path) -> None:
    ending = await rig.client.start(assignment("default/ending.0", *waits_for(shared / "go", 0)))
    await rig.client.start(assignment("default/lasting.0", "sleep", "100"))
    await asyncio.sleep(0.2)  # until it is idle
    os.kill(rig.client.hello.pid, signal.SIGSTOP)
    try:
        (shared / "go").touch()
        await eventually(lambda: not alive(ending.pid), "it ended")
        await asyncio.sleep(1)
    finally:
        os.kill(rig.client.hello.pid, signal.SIGCONT)
    await rig.exited("default/ending.0")
    await rig.client.shutdown(stop_workloads=True)

    exits = {event["allocation"]: event for event in run_events(rig) if event["do"] == "exit"}
    assert exits["default/ending.0"]["found_dead"]
    assert exits["default/ending.0"]["unwatched_ms"] >= 1000
    assert "found_dead" not in exits["default/lasting.0"]


async def test_end_of_an_adopted_process_is_traced_before_its_exit_status(rig: Rig, shared: Path) -> None:
    await rig.client.start(assignment("default/w.0", *waits_for(shared / "go", 3)))
    await rig.kill_sandboxer()
    await rig.connect()
    (shared / "go").touch()
    await rig.exited("default/w.0")
    await rig.client.shutdown(stop_workloads=True)
    actions = [event["do"] for event in run_events(rig)]
    assert actions[actions.index("adopt") :][:3] == ["adopt", "exiting", "exit"]


async def test_adopted_exit_status_is_unknown_if_the_kernel_cannot_report_it(rig: Rig, shared: Path) -> None:
    await rig.client.start(assignment("default/w.0", *waits_for(shared / "go", 3)))
    await rig.kill_sandboxer()
    await launch_dying(rig, "kernel-cannot-tell")
    (shared / "go").touch()
    ended = (await rig.exited("default/w.0")).exit
    assert ended is not None
    assert (ended.code, ended.signal, ended.reason, ended.status_known) == (None, None, "lost", False)
    assert "no longer available" in ended.detail


async def test_fences_and_exits_outlive_the_sandboxer(rig: Rig) -> None:
    await rig.client.start(assignment("default/a.0", "/bin/sh", "-c", "exit 9", epoch=20))
    await rig.exited("default/a.0", 20)
    await rig.client.stop("default/b.0", 30, 0)
    await rig.client.start(assignment("default/c.0", "true", epoch=40))
    record = await rig.exited("default/c.0", 40)
    await eventually(lambda: not os.path.exists(record.cgroup), "its exit is durable")
    await rig.client.forget("default/c.0", 40)
    await rig.client.start(assignment("default/d.0", "true", epoch=50))  # all earlier journal records are durable
    await rig.kill_sandboxer()
    await rig.connect()
    ended = (await rig.exited("default/a.0", 20)).exit
    assert ended is not None
    assert ended.code == 9
    assert await rig.record("default/c.0", 40) is None
    for allocation, epoch in (("default/a.0", 19), ("default/b.0", 30), ("default/c.0", 40)):
        with pytest.raises(SandboxerRefused) as refused:
            await rig.client.start(assignment(allocation, "true", epoch=epoch))
        assert refused.value.reason == "stale-epoch"


@pytest.mark.parametrize(
    ("step", "ran", "reasons"),
    [
        ("intent-durable", False, {"lost"}),
        ("group-made", False, {"node-fault"}),
        ("forked", False, {"node-fault"}),
        ("recorded", False, {"lost"}),
        ("executed", True, {"exited"}),
        ("exit-seen", True, {"lost"}),
        ("exit-durable", True, {"exited"}),
    ],
)
@both_drivers
@pytest.mark.slow
async def test_kill_at_every_step_of_a_start_and_an_exit(
    make_rig: Callable[..., Rig], shared: Path, step: str, ran: bool, reasons: set[str]
) -> None:
    rig = make_rig()
    await launch_dying(rig, step)
    marker, go = shared / "ran", shared / "go"
    script = f"echo x >> {marker}; " + WAIT_FOR_FILE.format(go, 42)
    dying = rig.client.hello.pid
    if step != "executed":
        go.touch()
    request = asyncio.ensure_future(rig.client.start(assignment("default/w.0", "/bin/sh", "-c", script, epoch=3)))
    await asyncio.wait([request], timeout=30)
    await eventually(lambda: not alive(dying), f"it died at {step}")
    await asyncio.gather(request, return_exceptions=True)
    await rig.client.close()
    await rig.connect()
    go.touch()
    record = await rig.exited("default/w.0", 3)
    assert record.exit is not None
    assert record.exit.reason in reasons
    if record.exit.reason == "exited":
        assert (record.exit.code, record.exit.status_known) == (42, True)
    else:
        assert (record.exit.code, record.exit.signal, record.exit.status_known) == (None, None, False)
    assert marker.exists() == ran
    again = await rig.client.start(assignment("default/w.0", "/bin/sh", "-c", script, epoch=3))
    assert again.state == "exited"
    assert not ran or marker.read_text() == "x\n"
    await eventually(lambda: not os.path.exists(record.cgroup), "its cgroup is removed")
    assert (await rig.client.start(assignment("default/w.0", "sleep", "9", epoch=4))).state == "running"


async def test_interrupted_stop_is_finished_by_the_next_sandboxer(make_rig: Callable[..., Rig]) -> None:
    rig = make_rig()
    await launch_dying(rig, "stop-ordered")
    dying = rig.client.hello.pid
    record = await rig.client.start(assignment("default/w.0", "sleep", "100", epoch=3))
    with pytest.raises(SandboxerGone):
        await rig.client.stop("default/w.0", 3, 5)
    await eventually(lambda: not alive(dying), "it died")
    await rig.client.close()
    await rig.connect()
    ended = (await rig.exited("default/w.0", 3)).exit
    assert ended is not None
    assert (ended.reason, ended.signal) == ("stopped", 15)
    assert not alive(record.pid)


async def test_a_reused_process_id_is_never_signalled(rig: Rig) -> None:
    record = await rig.client.start(assignment("default/w.0", "sleep", "100"))
    await rig.kill_sandboxer()
    with subprocess.Popen(["sleep", "100"]) as stranger:  # noqa: ASYNC220
        path = next(tree for tree in trees(rig.node) if "/pids/" in tree) + "/default_w.0@1"
        identity = json.loads(base.get_identity(path) or b"")
        init = identity["init"]
        assert identity["pid"] == record.pid
        base.set_identity(path, json.dumps({**identity, "pid": stranger.pid, "init": stranger.pid}).encode())
        await rig.connect()
        ended = (await rig.exited("default/w.0")).exit
        assert ended is not None
        assert (ended.reason, ended.status_known) == ("lost", False)
        assert stranger.poll() is None
        assert not alive(record.pid)
        stranger.kill()
    linux_kill(linux_fds.pidfd_open(init))
    await eventually(lambda: not alive(init), "the init ended, and with it its hold on the node's users")


async def test_orphan_cgroups_are_removed_at_startup(rig: Rig) -> None:
    await rig.kill_sandboxer()
    for tree in trees(rig.node):
        os.mkdir(f"{tree}/default_half.0@4")
    await rig.connect()
    await eventually(lambda: not any(os.path.exists(f"{tree}/default_half.0@4") for tree in trees(rig.node)), "removed")
    assert await rig.client.list() == []


async def test_torn_journal_is_truncated_and_corrupt_journal_is_backed_up(rig: Rig) -> None:
    for epoch in (1, 2, 3):
        await rig.client.start(assignment("default/w.0", "true", epoch=epoch))
        await rig.exited("default/w.0", epoch)
    await rig.kill_sandboxer()
    path = rig.directory / protocol.JOURNAL_NAME
    lines = path.read_bytes().splitlines(keepends=True)
    lines[1] = lines[1].replace(b'"', b"'", 1)
    path.write_bytes(b"".join(lines) + b'0badc0de {"k":"fe')
    await rig.connect()
    assert (rig.directory / f"{protocol.JOURNAL_NAME}.damaged").exists()
    assert "damaged" in (rig.directory / protocol.LOG_NAME).read_text()
    assert {record.epoch for record in await rig.client.list()} == {1, 2, 3}
    assert journal.parse(path.read_bytes()).corrupt == 0


async def test_starts_wait_for_a_broken_journal_and_stops_do_not(rig: Rig) -> None:
    running = await rig.client.start(assignment("default/w.0", "sleep", "100"))
    path = rig.directory / protocol.JOURNAL_NAME
    (path).rename(rig.directory / "aside")
    path.mkdir()  # the next journal process cannot open it
    [child] = [pid for pid in children(rig.client.hello.pid) if syscalls.process_stat(pid).name == "skerry-journal"]  # type: ignore[union-attr]
    linux_kill(linux_fds.pidfd_open(child))

    async def refusal() -> str:
        try:
            await rig.client.start(assignment("default/new.0", "true"))
        except SandboxerRefused as error:
            return error.reason
        return ""

    assert await refusal() == "journal-failed"
    await rig.client.stop("default/w.0", 1, 5)
    ended = (await rig.exited("default/w.0")).exit
    assert ended is not None
    assert ended.reason == "stopped"
    assert not alive(running.pid)
    path.rmdir()
    (rig.directory / "aside").rename(path)
    async with asyncio.timeout(20):
        while await refusal():  # noqa: ASYNC110 - the journal comes back by itself
            await asyncio.sleep(0.05)
    assert (await rig.exited("default/new.0")).exit is not None
    await rig.kill_sandboxer()
    await rig.connect()
    outlived = (await rig.exited("default/w.0")).exit
    assert outlived is not None
    assert outlived.reason == "stopped"


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """Sandboxers of the test have their directories on a disk of 4 MiB."""
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m,mode=755", "skerry-test", tmp_path], check=True)
    yield tmp_path
    subprocess.run(["umount", tmp_path], check=True)


def fill(disk: Path, log: Path) -> None:
    """Use up all free space, including the rest of the log's last page."""
    with log.open("ab") as file:
        file.write(b"\n" * (-log.stat().st_size % mmap.PAGESIZE))
    with (disk / "rubbish").open("wb", buffering=0) as file, contextlib.suppress(OSError):
        while file.write(bytes(mmap.PAGESIZE)):
            pass


async def test_on_a_full_disk_nothing_starts_and_everything_can_be_stopped(
    small_disk: Path, make_rig: Callable[..., Rig]
) -> None:
    rig = make_rig()
    await rig.connect()
    for name in ("first", "second"):
        await rig.client.start(assignment(f"default/{name}.0", "sleep", "100"))
    fill(small_disk, rig.directory / protocol.LOG_NAME)

    async def start_many() -> None:
        for epoch in range(1, 100):  # the journal's last page has space for a few records
            await rig.client.start(assignment("default/new.0", "true", epoch=epoch))
            await rig.exited("default/new.0", epoch)

    with pytest.raises(SandboxerRefused, match="No space left"):
        await start_many()
    await rig.client.stop("default/first.0", 1, 5)
    assert (await rig.exited("default/first.0")).exit is not None
    await rig.kill_sandboxer()
    await rig.connect()
    await rig.client.stop("default/second.0", 1, 5)
    ended = (await rig.exited("default/second.0")).exit
    assert ended is not None
    assert ended.reason == "stopped"


async def test_shutdown_without_stop_workloads_leaves_them_running(rig: Rig) -> None:
    record = await rig.client.start(assignment("default/w.0", "sleep", "100"))
    pid = rig.client.hello.pid
    await rig.client.shutdown(stop_workloads=False)
    await eventually(lambda: not alive(pid), "it left")
    assert alive(record.pid)
    await rig.client.close()
    await rig.connect()
    adopted = await rig.record("default/w.0")
    assert adopted is not None
    assert adopted.state == "running"


async def test_trace_records_events_in_order(rig: Rig) -> None:
    await rig.client.start(assignment("default/w.0", "sleep", "100", epoch=8))
    await rig.kill_sandboxer()
    await rig.connect()
    await rig.client.stop("default/w.0", 8, 5)
    await rig.exited("default/w.0", 8)
    await rig.client.shutdown(stop_workloads=True)
    lines = []
    for file in (rig.directory / "trace").iterdir():
        events = [json.loads(line) for line in file.read_text().splitlines()]
        assert file.name == f"{rig.node}-{events[0]['inc']}.jsonl"
        assert stat.S_IMODE(file.stat().st_mode) == 0o640, "as the agent's own"
        assert events[0]["k"] == "meta"
        assert [event["i"] for event in events] == list(range(1, len(events) + 1))
        assert [event["hlc"] for event in events] == sorted({event["hlc"] for event in events})
        lines += [event for event in events[1:] if event["k"] == "run"]
    lines.sort(key=lambda event: (event["hlc"], event["n"], event["inc"], event["i"]))
    assert [event["do"] for event in lines] == ["start", "adopt", "stop", "exiting", "exit"]
    assert {(event["n"], event["allocation"], event["epoch"]) for event in lines} == {(rig.node, "default/w.0", 8)}
    assert lines[-1]["exit"] == {"code": None, "signal": 15, "reason": "stopped", "status_known": True, "detail": ""}


def linux_kill(pidfd: int) -> None:
    try:
        linux_fds.pidfd_send_signal(pidfd, signal.SIGKILL)
    finally:
        os.close(pidfd)


async def launch_dying(rig: Rig, step: str) -> None:
    rig.directory.mkdir(exist_ok=True)
    command = [sys.executable, "-S", "-s", str(ROOT / "tests/integration/dying_sandboxer.py"), step, "--detach"]
    command += [
        "--dir",
        str(rig.directory),
        "--node",
        rig.node,
        "--drivers",
        ",".join(rig.options.drivers),
        "--cluster",
        CLUSTER,
    ]
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": PYTHON_PATH}
    with (rig.directory / "dying.log").open("ab") as log:
        done = await asyncio.to_thread(
            subprocess.run, command, env=environment, stdout=log, stderr=subprocess.STDOUT, timeout=30
        )
    assert done.returncode == 0, (rig.directory / "dying.log").read_text()
    await rig.connect()
