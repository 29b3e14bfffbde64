"""Measure one system: ``python -m benchmarks.peers.worker SYSTEM DIRECTORY OPTIONS`` prints its `Figures` as JSON.

`benchmarks.peers.run` starts this in new namespaces. That is why the peers can use fixed ports, and are never stopped.
"""

from __future__ import annotations

import sys
from pathlib import Path

import msgspec
import uvloop

from benchmarks.peers import kubernetes, nomad, skerry
from benchmarks.peers.loads import Figures, Options, measure_placements, measure_tasks
from cluster.runtime.compat import patch_asyncio_timeout


async def measure(system: str, directory: Path, options: Options) -> Figures:
    """Start one of `benchmarks.peers.run.SYSTEMS` and run its load."""
    match system.split("/"):
        case ["placements", name]:
            start = kubernetes.control_plane if name == "kubernetes" else skerry.control_plane
            async with start(directory, options) as control_plane:
                return await measure_placements(control_plane, options)
        case ["tasks", "skerry"]:
            async with skerry.task_runner(directory, options) as ours:
                return await measure_tasks(ours, options)
        case ["tasks", name]:
            async with nomad.task_runner(directory, options, name.removeprefix("nomad-")) as theirs:
                return await measure_tasks(theirs, options)
    raise ValueError(f"unknown system {system}")


if __name__ == "__main__":
    patch_asyncio_timeout()
    figures = uvloop.run(measure(sys.argv[1], Path(sys.argv[2]), msgspec.json.decode(sys.argv[3], type=Options)))
    print(msgspec.json.encode(figures).decode())
