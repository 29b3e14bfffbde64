"""A real sync gate and real processes with its filter. This needs no privileges."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import signal
import sys
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from agents.faults.syncs.calls import find_synchronous_file
from agents.faults.syncs.client import SyncGate, why_unavailable
from agents.faults.syncs.gate import HELD_MAX
from agents.faults.syncs.protocol import Response, Rule
from agents.sandboxer.linux.stopping import thread_states
from cluster.trace_codes import NoteCode
from testbed.polling import eventually

pytestmark = pytest.mark.skipif(bool(why_unavailable()), reason=why_unavailable())

MEMBER = "ns/db.0"
HUNG = Rule(ttl_ms=600_000, allocations=(MEMBER,), hangs=True)
FAILING = replace(HUNG, hangs=False, fails=True)
SLOW = replace(HUNG, hangs=False, latency_ms=100)
PROGRAM = """
import ctypes, mmap, os, signal, struct, sys, threading
from agents.sandboxer.linux.seccomp import allowed_syscalls
from agents.sandboxer.linux.sync_filter import Interception

Interception(*sys.argv[1:]).begin("main")
os.chdir(os.path.dirname(sys.argv[1]))
libc = ctypes.CDLL(None, use_errno=True)  # unlike os.fsync, it does not retry after EINTR
fd = os.open("data", os.O_RDWR | os.O_CREAT)
os.write(fd, b"x")
signal.signal(signal.SIGALRM, lambda *_: None)  # without SA_RESTART
threading.stack_size(256 << 10)
def submit(operation, flags):
    numbers, context = allowed_syscalls(os.uname().machine), ctypes.c_ulong()
    libc.syscall(numbers["io_setup"], 1, ctypes.byref(context))
    request = ctypes.create_string_buffer(struct.pack("=12xIH2xI40x", flags, operation, fd))
    return libc.syscall(numbers["io_submit"], context, ctypes.c_long(1), ctypes.byref(ctypes.pointer(request)))
for line in sys.stdin:
    try:
        print(ctypes.get_errno() if eval(line) == -1 else 0, flush=True)
    except OSError as error:
        print(error.errno, flush=True)
"""


class Node:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.notes: list[str] = []
        self.gate = SyncGate(directory, lambda _, code, **__: self.notes.append(code))
        self.programs: list[asyncio.subprocess.Process] = []

    async def start(self, name: str = MEMBER) -> asyncio.subprocess.Process:
        command, pipe = (sys.executable, "-c", PROGRAM, await self.gate.prepare(name), name), asyncio.subprocess.PIPE
        self.programs.append(await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe))
        return self.programs[-1]

    async def renew_until(self, fault_id: str, rule: Rule, condition: Callable[[Response], object]) -> Response:
        async def holds() -> object:
            return condition(await self.gate.put(fault_id, rule))

        await eventually(holds)
        return await self.gate.put(fault_id, rule)

    async def hang(self, program: asyncio.subprocess.Process) -> asyncio.Task[int]:
        await self.gate.put("hung", HUNG)
        result = asyncio.create_task(call(program))
        await self.renew_until("hung", HUNG, lambda response: response.calls)
        return result

    def gate_pid(self) -> int:
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                is_gate = (process / "comm").read_text() == "skerry-syncs\n"
                if is_gate and (process / "cwd").samefile(self.directory):
                    return int(process.name)
        return 0


async def call(program: asyncio.subprocess.Process, expression: str = "libc.fsync(fd)") -> int:
    """Return the error number of an expression in the program, or -1 if the program dies first."""
    assert program.stdin is not None
    assert program.stdout is not None
    program.stdin.write(f"{expression}\n".encode())
    return int(await asyncio.wait_for(program.stdout.readline(), 30) or -1)


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    node = Node(tmp_path)
    yield node
    node.gate.close()
    for program in node.programs:
        with contextlib.suppress(ProcessLookupError):
            program.kill()
        await program.communicate(b"")
    if pid := node.gate_pid():
        os.kill(pid, signal.SIGKILL)


async def test_every_kind_of_sync_fails_and_other_calls_do_not(node: Node) -> None:
    await node.gate.put("failing", FAILING)
    member, other = await node.start(), await node.start("ns/other.0")
    file_range = "libc.sync_file_range(fd, ctypes.c_int64(0), ctypes.c_int64(0), {})"
    syncs = [
        "os.fsync(fd)",
        "os.fdatasync(fd)",
        "os.fsync(os.open('.', os.O_RDONLY))",
        "libc.syncfs(fd)",
        "mmap.mmap(fd, 1).flush()",
        file_range.format(7),
        "os.pwritev(fd, [b'y'], 0, os.RWF_DSYNC)",
    ]
    unaffected = {
        "os.fsync(1)": errno.EINVAL,
        "os.fsync(999)": errno.EBADF,
        "os.fsync(os.memfd_create('m'))": 0,
        "mmap.mmap(-1, 1).flush()": 0,
        file_range.format(2): 0,
        "os.open('data', os.O_RDONLY | os.O_SYNC)": 0,
    }
    expected = dict.fromkeys(syncs, errno.EIO) | unaffected
    assert {expression: await call(member, expression) for expression in expected} == expected
    assert await call(other) == 0
    response = await node.gate.remove("failing")
    assert (response.calls, response.bypasses) == ({MEMBER: len(syncs)}, {})
    assert set(node.notes) == {NoteCode.SYNCS_INTERCEPTED, NoteCode.SYNC_FAILED}
    assert await call(member) == 0


async def test_faults_combine_and_signals_do_not_interrupt_a_held_sync(node: Node) -> None:
    member = await node.start()
    result = await node.hang(member)
    await node.gate.put("failing", FAILING)
    member.send_signal(signal.SIGALRM)
    await eventually(lambda: result.done() or thread_states(member.pid) == {"D"})
    assert not result.done()
    assert (await node.gate.remove("hung")).calls == {MEMBER: 1}
    assert await result == errno.EIO

    await node.gate.put("slow", SLOW)
    await node.gate.put("slower", SLOW)
    began_s = time.monotonic()
    assert await call(member) == errno.EIO
    assert time.monotonic() - began_s >= 0.2


async def test_killed_program_never_completes_its_sync_and_its_successor_hangs_too(node: Node) -> None:
    member = await node.start()
    result = await node.hang(member)
    member.kill()
    assert await result == -1
    result = asyncio.create_task(call(await node.start()))
    await node.renew_until("hung", HUNG, lambda response: response.calls == {MEMBER: 2})
    await node.gate.remove("hung")
    assert await result == 0


async def test_without_an_agent_the_lease_ends_a_hang_and_the_gate_exits_after_its_workload(node: Node) -> None:
    member = await node.start()
    result = await node.hang(member)
    await node.gate.put("hung", replace(HUNG, ttl_ms=50))
    node.gate.close()
    assert await result == 0
    member.kill()
    await eventually(lambda: not node.gate_pid())
    assert not (await node.gate.remove("hung")).was_in_place
    assert node.notes == [NoteCode.SYNCS_INTERCEPTED]


@pytest.mark.parametrize("then", ["exits", "idles", "syncs"])
async def test_sync_that_is_interrupted_before_the_gate_runs_is_traced(node: Node, then: str) -> None:
    member = await node.start()
    assert await call(member) == 0
    gate = node.gate_pid()
    os.kill(gate, signal.SIGSTOP)
    await eventually(lambda: thread_states(gate) == {"T"})
    await call(member, "signal.setitimer(signal.ITIMER_REAL, 0.01, 0.01)")
    assert await call(member) == errno.EINTR
    await call(member, "signal.alarm(0)")
    if then == "exits":
        await member.communicate(b"os._exit(1)\n")
    elif then == "syncs":
        await call(member, "threading.Thread(target=os.fsync, args=[fd]).start()")
        await eventually(lambda: thread_states(member.pid) == {"S"})
    os.kill(gate, signal.SIGCONT)
    await eventually(lambda: NoteCode.SYNC_INTERRUPTED in node.notes)


async def test_only_aio_that_syncs_is_a_bypass(node: Node) -> None:
    member = await node.start()
    write, fsync, fdatasync = 1, 2, 3
    requests = {(write, 0): False, (write, os.RWF_DSYNC): True, (fsync, 0): True, (fdatasync, 0): True}
    for request, is_bypass in requests.items():
        await node.gate.put("hung", HUNG)
        assert await call(member, f"submit{request}") == 0
        response = await node.gate.remove("hung")
        assert (response.calls, response.bypasses) == ({}, {MEMBER: "synced through Linux AIO"} if is_bypass else {})


async def test_death_of_the_gate_is_traced(node: Node) -> None:
    result = await node.hang(await node.start())
    os.kill(node.gate_pid(), signal.SIGKILL)
    assert await result == errno.ENOSYS
    await eventually(lambda: NoteCode.SYNC_GATE_DIED in node.notes)
    assert await node.gate.put("hung", HUNG) == Response()
    assert node.notes == [NoteCode.SYNCS_INTERCEPTED, NoteCode.SYNC_GATE_DIED]


async def test_synchronous_files_and_too_many_calls_are_reported_as_bypasses(node: Node) -> None:
    member = await node.start()
    await node.gate.put("hung", HUNG)
    await call(member, "os.close(os.open('data', os.O_WRONLY | os.O_SYNC))")
    assert "O_DSYNC" in (await node.gate.remove("hung")).bypasses[MEMBER]
    assert not find_synchronous_file([member.pid])
    await call(member, "os.open('data', os.O_WRONLY | os.O_DSYNC)")
    assert "/data' open with O_DSYNC" in find_synchronous_file([member.pid])

    await node.gate.put("hung", HUNG)
    await call(member, f"[threading.Thread(target=os.fsync, args=[fd]).start() for _ in range({HELD_MAX + 1})]")
    response = await node.renew_until("hung", HUNG, lambda response: response.bypasses)
    assert response.calls == {MEMBER: HELD_MAX}


async def test_nth_sync_of_any_thread_or_process_is_held_with_all_later_ones(node: Node) -> None:
    main, sibling, other = await node.start(), await node.start(), await node.start("ns/db.1")
    rule = Rule(ttl_ms=600_000, allocations=(MEMBER, "ns/db.1"), holds_from=3)
    assert await call(main) == 0  # before the count begins
    await node.gate.put("slow", SLOW)
    await node.gate.put("third", rule)
    assert await call(main, "(t := threading.Thread(target=os.fsync, args=[fd])).start() or t.join()") == 0
    assert await call(main, "os.wait() if os.fork() else os._exit(libc.fsync(fd))") == 0
    assert await call(main, "os.fsync(1)") == errno.EINVAL
    assert await node.gate.held_sync("third") is None

    third = asyncio.create_task(call(main, "libc.fdatasync(fd)"))
    await node.renew_until("third", rule, lambda response: response.calls[MEMBER] == 3)
    fourth = asyncio.create_task(call(sibling))
    await node.renew_until("third", rule, lambda response: response.calls[MEMBER] == 4)
    await node.gate.remove("slow")
    assert [await call(other) for _ in range(4)] == [0] * 4
    held = await node.gate.held_sync("third")
    assert held is not None
    assert (held.allocation, held.call, held.is_waiting) == (MEMBER, f"fdatasync of {node.directory}/data", True)

    main.kill()
    assert await third == -1
    assert await node.gate.held_sync("third") == replace(held, is_waiting=False)
    assert not fourth.done()
    await node.gate.put("third", replace(rule, ttl_ms=1))  # as if the agent or the harness had died
    assert await fourth == 0
