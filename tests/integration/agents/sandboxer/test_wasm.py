"""What is particular to the wasm driver. `test_drivers` has what all drivers share."""

# ruff: noqa: ASYNC240

from __future__ import annotations

import asyncio
import itertools
import os
import signal
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
import wasmtime

from agents.prestart.hooks import Launch
from agents.sandboxer.messages import Mount, WorkloadRecord
from testbed import wasm
from testbed.polling import eventually
from testbed.sandboxer.rig import Rig, alive, assignment, children, command_name

pytestmark = [pytest.mark.root, pytest.mark.asyncio(loop_scope="module")]
NUMBERS = itertools.count()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Rig]:
    rig = Rig(tmp_path_factory.mktemp("wasm"), f"w{os.getpid()}", driver="wasm")
    try:
        await rig.connect()
        assert rig.client.hello.drivers["wasm"] == ""
        yield rig
    finally:
        await rig.end()


async def start(
    node: Rig, *command: str, mounts: tuple[Mount, ...] = (), rootfs: Path | None = None, **options: Any
) -> WorkloadRecord:
    assigned = assignment(f"w/module.{next(NUMBERS)}", *command, **options)
    launch = Launch.of(assigned)
    launch.driver, launch.mounts = "wasm", list(mounts)
    launch.spec |= {"rootfs": str(rootfs)} if rootfs else {}
    return await node.client.start(assigned, launch=launch)


async def run(node: Rig, *command: str, **options: Any) -> tuple[Any, str]:
    record = await node.exited((await start(node, *command, **options)).allocation)
    return record.exit, Path(record.output, "stdout").read_text()


def fork_server(node: Rig) -> int:
    sandboxer = node.client.hello.pid
    named = [child for child in children(sandboxer) if command_name(child) == "skerry-wasm-srv"]
    # A workload's init has the same name until it execs, which may be after its module has started.
    [pid] = [child for child in named if pid_namespace(child) == pid_namespace(sandboxer)]
    return pid


def pid_namespace(pid: int) -> Path:
    return Path(f"/proc/{pid}/ns/pid").readlink()


async def test_module_gets_its_arguments_and_variables(node: Rig) -> None:
    program = wasm.module(wasm.PRINT_ARGUMENTS, wasm.PRINT_ENVIRONMENT)
    end, output = await run(node, program, "one", "twö", env={"COLOUR": "red"})
    assert end.code == 0
    assert output.split("\0")[:3] == ["module", "one", "twö"]
    assert "COLOUR=red" in output.split("\0")


async def test_module_reads_its_image_and_volumes_but_nothing_else(node: Rig, tmp_path: Path) -> None:
    image, volume = tmp_path / "image", tmp_path / "volume"
    for directory in (image, volume):
        directory.mkdir()
        (directory / "name").write_text(f"{directory.name} ")
    (volume / "link").symlink_to("/etc/passwd")
    steps = wasm.print_file(3, "name"), wasm.print_file(6, "name")
    (image / "app.wasm").write_bytes(wasmtime.wat2wasm(wasm.module(*steps)))
    (volume / "escape.wat").write_text(wasm.module(wasm.print_file(6, "link")))
    options = {"rootfs": image, "mounts": (Mount(str(volume), "/data", read_only=True),)}
    end, output = await run(node, "app.wasm", **options)
    assert (end.code, output) == (0, "image volume "), end
    end, output = await run(node, "/data/escape.wat", **options)
    assert (end.code, output) == (9, ""), end


@pytest.mark.parametrize(
    ("command", "detail"),
    [
        ("(module (func (oops)))", "invalid module: unknown operator"),
        ('(module (func (export "_start") (i32.const 1)))', "type mismatch"),
        ("(module)", "does not export the function _start"),
        ('(module (import "env" "f" (func)) (func (export "_start")))', "unknown import: `env::f`"),
        ("/bin/sh", "neither a WebAssembly binary nor in the text format"),
        ("/dev/zero", "is not a file"),
        ("/missing.wasm", "cannot read the module /missing.wasm: No such file"),
    ],
)
async def test_invalid_module_fails_to_start_with_the_reason(node: Rig, command: str, detail: str) -> None:
    end, _ = await run(node, command)
    assert end.reason == "start-failed"
    assert detail in end.detail


@pytest.mark.parametrize(
    ("step", "detail"),
    [("unreachable", "`unreachable` instruction"), ("(drop (i32.load (i32.const -8)))", "out of bounds memory access")],
)
async def test_trap_is_named_in_the_exit(node: Rig, step: str, detail: str) -> None:
    end, _ = await run(node, wasm.module(step))
    assert (end.reason, end.code) == ("exited", 134)
    assert end.detail.startswith("the module trapped: ")
    assert detail in end.detail


async def test_endless_loop_is_throttled(node: Rig) -> None:
    async def used_ns() -> int:
        return (await node.client.usage()).workloads[record.allocation][0]

    record = await start(node, wasm.module(wasm.LOOP), cpu=100)
    began_ns, before_ns = time.monotonic_ns(), await used_ns()
    await asyncio.sleep(1)
    assert 0 < await used_ns() - before_ns < 0.2 * (time.monotonic_ns() - began_ns)
    await node.client.stop(record.allocation, 1, 0)


async def test_endless_loop_ends_at_its_deadline(node: Rig) -> None:
    end, _ = await run(node, wasm.module(wasm.LOOP), active_deadline_s=1)
    assert (end.reason, end.signal) == ("timeout", signal.SIGTERM)


async def test_failed_mount_is_reported(node: Rig) -> None:
    end, _ = await run(node, wasm.module(), mounts=(Mount("/missing", "/data"),))
    assert end.reason == "start-failed"
    assert "mounting /data" in end.detail


async def test_second_start_maps_the_cached_code_and_cannot_reach_the_cache(node: Rig) -> None:
    program = wasm.module(wasm.write("cached"), wasm.sleep(600))
    first, second = await start(node, program), await start(node, program)
    assert "memfd:skerry-module" not in Path(f"/proc/{first.pid}/maps").read_text()
    assert "memfd:skerry-module" in Path(f"/proc/{second.pid}/maps").read_text()
    await eventually(lambda: Path(second.output, "stdout").read_text(), "the module ran")
    status = Path(f"/proc/{second.pid}/status").read_text()
    assert "Seccomp:\t2" in status
    assert "Uid:\t0\t" not in status
    for fd in Path(f"/proc/{fork_server(node)}/fd").iterdir():
        if "skerry-module" in str(fd.resolve()):
            with pytest.raises(PermissionError), fd.open("r+b", buffering=0) as file:
                file.write(b"poison")


async def test_fork_server_is_replaced_and_its_workloads_survive(node: Rig) -> None:
    record = await start(node, wasm.module(wasm.sleep(600)))
    await eventually(lambda: children(fork_server(node)), "the next launcher was forked")
    processes = [fork_server(node), *children(fork_server(node))]
    os.kill(processes[0], signal.SIGKILL)
    await eventually(lambda: not any(map(alive, processes)), "the fork server and its launcher died")
    assert (await run(node, wasm.module(wasm.exit_with(7))))[0].code == 7
    assert alive(record.pid)
