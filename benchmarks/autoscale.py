"""Measure how quickly the service of ``examples/autoscaling`` follows a load step, on a development cluster.

Each round starts at zero replicas. One request wakes the service, a low rate then fills the averaging window, and the
rate steps up to what needs four replicas. All requests go through a gateway process.
"""

from __future__ import annotations

import asyncio
import os
import socket
import statistics
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import aiohttp

from cluster.net.connector import tcp_connector
from scheduler.features.autoscaling.measurements import WINDOW_S
from scheduler.model.responses.jobs import JobDetail
from skerry.client.client import Client

EXAMPLE = Path(__file__).resolve().parents[1] / "examples" / "autoscaling"
JOB, HOST, REPLICAS_MAX = "elastic", "elastic.localhost", 4
LOW_PER_S, HIGH_PER_S = 4, 20
POLL_S, STEP_TIMEOUT_S = 0.05, 60.0
FIGURES = {
    "wake_s": "First response of a service with zero replicas",
    "scale_out_s": f"Step from {LOW_PER_S} to {HIGH_PER_S} requests/s, until the first scale-out is committed",
    "ready_s": f"The same step, until {REPLICAS_MAX} replicas are ready",
}


def _skerry(directory: Path, *arguments: str) -> list[str]:
    return [sys.executable, "-m", "skerry", *arguments, "--dir", str(directory)]


def _run(directory: Path, *arguments: str) -> None:
    subprocess.run(_skerry(directory, *arguments), check=True, stdout=subprocess.DEVNULL, timeout=120)  # noqa: S603


@contextmanager
def deployed(directory: Path) -> Iterator[str]:
    """Submit the example to the cluster in `directory`, and run a gateway. Yield the gateway's URL."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    _run(directory, "route", "apply", str(EXAMPLE / "route.yaml"))
    command = _skerry(directory, "gateway", "--listen", address, "--id", "edge")
    with subprocess.Popen(command) as gateway:  # noqa: S603
        try:
            _run(directory, "run", str(EXAMPLE / "web.yaml"))
            yield f"http://{address}/"
        finally:
            gateway.terminate()


async def measure_round(directory: Path, url: str, low_s: float = WINDOW_S) -> tuple[dict[str, float], Counter[str]]:
    """Take the service from zero to its maximum and back. Return the `FIGURES`, and the count of each response.

    A response is the allocation that served it, or starts with ``error``.
    """
    responses: Counter[str] = Counter()

    async def get() -> None:
        try:
            async with http.get(url, headers={"Host": HOST}) as response:
                responses[await response.text() if response.status == 200 else f"error {response.status}"] += 1
        except (aiohttp.ClientError, TimeoutError) as error:
            responses[f"error {error!r}"] += 1

    async def until(holds: Callable[[JobDetail], bool]) -> None:
        while not holds(await client.jobs.get(JOB)):  # noqa: ASYNC110  polls a server
            await asyncio.sleep(POLL_S)

    async def under_load(per_s: float, waiting: Awaitable[None]) -> float:
        began, done = time.monotonic(), asyncio.ensure_future(waiting)
        async with asyncio.timeout(STEP_TIMEOUT_S):
            while not done.done():
                if per_s:
                    requests.create_task(get())
                await asyncio.wait([done], timeout=1 / per_s if per_s else None)
        done.result()
        return time.monotonic() - began

    def is_idle(job: JobDetail) -> bool:
        return not job.replicas and not job.allocations

    async with (
        Client(directory=directory) as client,
        aiohttp.ClientSession(connector=tcp_connector()) as http,
        asyncio.TaskGroup() as requests,
    ):
        await under_load(0, until(is_idle))
        figures = {"wake_s": await under_load(0, get())}
        await under_load(LOW_PER_S, asyncio.sleep(low_s))
        figures["scale_out_s"] = await under_load(HIGH_PER_S, until(lambda job: job.replicas > 1))
        rest_s = await under_load(HIGH_PER_S, until(lambda job: job.counts.ready == REPLICAS_MAX))
        figures["ready_s"] = figures["scale_out_s"] + rest_s
        await under_load(LOW_PER_S, until(lambda job: job.replicas == 1))
        await under_load(0, until(is_idle))
    return figures, responses


def run_bench(runs: int) -> dict[str, Any]:
    """Run `runs` rounds on a new cluster. Return each figure's median and maximum in seconds, and request counts."""
    with TemporaryDirectory(prefix="skerry-autoscale-") as place:
        directory = Path(place, "cluster")
        _run(directory, "dev", "--detach", "--agents", "2", "--no-ui")
        try:
            with deployed(directory) as url:
                rounds = [asyncio.run(measure_round(directory, url)) for _ in range(runs)]
        finally:
            _run(directory, "dev", "stop")
    responses = sum((counts for _, counts in rounds), Counter[str]())
    times = {name: [figures[name] for figures, _ in rounds] for name in FIGURES}
    return {
        "runs": runs,
        "load_average": os.getloadavg()[0],
        "requests": responses.total(),
        "failed": sum(count for text, count in responses.items() if text.startswith("error")),
        **{name: {"median": statistics.median(samples), "max": max(samples)} for name, samples in times.items()},
    }


def markdown_table(result: dict[str, Any]) -> str:
    """Format the result of `run_bench`."""
    rows = [
        f"| {text} | {result[name]['median']:.1f} s | {result[name]['max']:.1f} s |" for name, text in FIGURES.items()
    ]
    note = f"{result['runs']} rounds at a load average of {result['load_average']:.1f}."
    failed = f"{result['failed']} of {result['requests']} requests failed."
    return "\n".join(["| Time | Median | Maximum |", "| --- | --- | --- |", *rows, "", f"{note} {failed}"])
