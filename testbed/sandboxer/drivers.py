"""Start the same small programs with each driver."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

from agents.prestart.hooks import Launch
from agents.sandboxer.drivers.microvm import disk
from agents.sandboxer.messages import WorkloadRecord
from agents.sandboxer.protocol import split_name
from testbed import wasm
from testbed.sandboxer.rig import Rig, assignment

PROGRAMS = {
    "exit": "echo out; echo err >&2; exit 3",
    "wait": "echo ready; exec sleep 600",
    "grow": "x=0123456789abcdef; while :; do x=$x$x; done",
}
"""exit: write to both streams and exit with 3. wait: write a line and run for ever. grow: allocate without end."""
MEMORY_BYTES = 192 << 20


def in_shell(launch: Launch, program: str, directory: Path) -> None:
    """Run a program with BusyBox, from an image unless the driver is ``process``."""
    launch.argv = ("/bin/sh", "-c", PROGRAMS[program])
    if launch.driver == "process":
        return
    image = directory / "busybox"
    if not image.exists():
        (image / "bin").mkdir(parents=True)
        shutil.copy(str(shutil.which("busybox")), image / "bin")
        for name in ("sh", "sleep"):
            (image / "bin" / name).symlink_to("busybox")
        if launch.driver == "microvm":
            disk.build(str(image), 0)
    launch.spec["rootfs"] = str(image)


def as_module(launch: Launch, program: str, directory: Path) -> None:
    """Run a program as a WebAssembly module."""
    steps = {
        "exit": (wasm.write("out\n"), wasm.write("err\n", 2), wasm.exit_with(3)),
        "wait": (wasm.write("ready\n"), wasm.sleep(600)),
        "grow": (wasm.GROW,),
    }
    launch.argv = (wasm.module(*steps[program]),)


DRIVERS: dict[str, Callable[[Launch, str, Path], None]] = {
    "process": in_shell,
    "oci": in_shell,
    "gvisor": in_shell,
    "wasm": as_module,
    "microvm": in_shell,
}


async def request_start(
    node: Rig,
    name: str,
    program: str,
    on_disconnect: str = "keep",
    *,
    script: str = "",
    memory: int = MEMORY_BYTES,
    **fields: object,
) -> WorkloadRecord:
    """Start a workload, or the container of a pod. `script` replaces the program, and `fields` go into the spec."""
    allocation, container = split_name(name)
    grace_s, network = (1, "none") if container else (300, "")
    assigned = assignment(
        allocation, "-", memory=memory, pids=128, grace_s=grace_s, on_disconnect=on_disconnect, network=network
    )
    launch = Launch.of(assigned)
    launch.driver = node.driver
    DRIVERS[node.driver](launch, program, node.directory)
    launch.argv = ("/bin/sh", "-c", script) if script else launch.argv
    launch.spec |= {"allocation": name, "pod": allocation if container else "", **fields}
    return await node.client.start(assigned, launch=launch)


def output(record: WorkloadRecord, stream: str = "stdout") -> str:
    return Path(record.output, stream).read_text()


def processes(record: WorkloadRecord) -> list[int]:
    """Every process of a running workload, including those of its runtime."""
    found = [int(pid) for pid in Path(record.cgroup, "cgroup.procs").read_text().split()]
    assert found
    return found
