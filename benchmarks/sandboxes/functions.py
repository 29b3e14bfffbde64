"""Measure WebAssembly starts against ``oci``, and warm against cold instances.

An allocation's start runs from the request to a sandboxer until its response, as in `benchmarks.isolated_start`. An
instance's start is what a function reports in ``Server-Timing``: the time from a parsed request until ``_start``.
"""

from __future__ import annotations

import contextlib
import http.client
import os
import re
import shutil
import statistics
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from agents.sandboxer.drivers.probing import tree_memory_kib
from agents.sandboxer.messages import Function
from agents.sandboxer.spec import TESTING
from agents.sandboxer_client import SandboxerOptions, launch
from agents.wasm.engine import Engine
from agents.wasm.function import FunctionServer
from testbed import wasm
from testbed.sandboxer.blocking_client import BlockingClient

INITIALISERS = {
    "minimal module": "",
    "module that fills 4 MiB in its start function": """(start $fill) (func $fill (drop (memory.grow (i32.const 64)))
      (memory.fill (i32.const 0x20000) (i32.const 1) (i32.const 0x400000)))""",
}
PAUSE_S = 0.05
"""Between two starts, so that one does not overlap with the clean-up of the other."""


@contextlib.contextmanager
def _sandboxer() -> Iterator[tuple[BlockingClient, Path]]:
    with tempfile.TemporaryDirectory(prefix="skerry-bench-") as name:
        directory = Path(name)
        options = SandboxerOptions(node=f"wasm{os.getpid()}", cluster="bench", drivers=("oci", "wasm"))
        if failed := launch(directory, options):
            raise SystemExit(failed)
        while (client := BlockingClient(directory)).hello["drivers"]["wasm"] == TESTING:
            client.sock.close()
            time.sleep(0.2)
        try:
            yield client, directory
        finally:
            client.ask("shutdown", stop_workloads=True)
            client.sock.close()
            while Path(f"/proc/{client.hello['pid']}/exe").exists():
                time.sleep(0.01)


def allocation_starts(count: int) -> dict[str, dict[str, float]]:
    """Start `count` sleeping workloads of each kind in turns. Return the median time and proportional set size."""
    with _sandboxer() as (client, directory):
        (directory / "image").mkdir()
        shutil.copy("/bin/busybox", directory / "image/sleep")
        samples: dict[str, list[tuple[float, int]]] = {}
        for number in range(count + 1):
            kinds: dict[str, tuple[Sequence[str], dict[str, Any]]] = {
                "oci": (("/sleep", "600"), {"driver": "oci", "rootfs": str(directory / "image")}),
                "process": (("sleep", "600"), {}),
                "wasm, compiled first": ((wasm.module(wasm.sleep(601 + number)),), {"driver": "wasm"}),
                "wasm, cached": ((wasm.module(wasm.sleep(600)),), {"driver": "wasm"}),
            }
            for position, (kind, (command, more)) in enumerate(kinds.items()):
                began = time.perf_counter()
                record = client.start(f"b/kind{position}.{number}", *command, network="none", **more)
                took_ms = (time.perf_counter() - began) * 1000
                if record["state"] != "running":
                    raise SystemExit(f"{kind}: {record}")
                time.sleep(PAUSE_S)
                if number:  # the first round loads code and fills the cache
                    samples.setdefault(kind, []).append((took_ms, tree_memory_kib(record["pid"])))
    return {
        kind: {"ms": statistics.median(ms for ms, _ in found), "kib": statistics.median(kib for _, kib in found)}
        for kind, found in samples.items()
    }


def instance_starts(initialiser: str, count: int) -> dict[str, float]:
    """Send requests to a function, and return the median warm and cold start in milliseconds.

    The pool is emptied before every second request, as a burst would do.
    """
    program = Engine().compile(wasm.module(wasm.write("Status: 200\n\n"), more=initialiser).encode())
    samples: dict[str, list[float]] = {"warm": [], "cold": []}
    with FunctionServer(program, Function(0, 10_000, 8 << 20, 1 << 20, 4), ("f",), {}, ()) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", server.server_address[1])) as client:
            for number in range(2 * count):
                time.sleep(0.01)
                if number % 2:
                    server.instances.pool.ready.clear()
                client.request("GET", "/")
                (response := client.getresponse()).read()
                start_ms = float(re.findall(r"start;dur=([0-9.]+)", response.headers["Server-Timing"])[0])
                samples[response.headers["Skerry-Start"]].append(start_ms)
        server.shutdown()
    return {kind: statistics.median(found) for kind, found in samples.items()}


def run_bench(count: int) -> dict[str, Any]:
    instances = {name: instance_starts(initialiser, 10 * count) for name, initialiser in INITIALISERS.items()}
    return {"v": 1, "allocations": allocation_starts(count), "instances": instances}


def markdown_table(result: dict[str, Any]) -> str:
    oci_ms = result["allocations"]["oci"]["ms"]
    lines = ["| Allocation | Start, ms | Times faster than `oci` | Main process, MiB |", "| --- | ---: | ---: | ---: |"]
    for kind, row in result["allocations"].items():
        lines.append(f"| {kind} | {row['ms']:.1f} | {oci_ms / row['ms']:.1f} | {row['kib'] / 1024:.1f} |")
    lines += ["", "| Instance of a function | Cold, ms | Warm, ms | Warm / cold | Cold: times faster than `oci` |"]
    lines.append("| --- | ---: | ---: | ---: | ---: |")
    for name, row in result["instances"].items():
        cold, warm = row["cold"], row["warm"]
        lines.append(f"| {name} | {cold:.2f} | {warm:.2f} | {warm / cold:.2f} | {oci_ms / cold:.0f} |")
    return "\n".join(lines)
