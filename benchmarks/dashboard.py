"""Measure the CPU time that an open dashboard adds to a cluster. Run ``python -m benchmarks.dashboard``.

A client sends the requests of an open page, once per second, to the dashboard of an otherwise idle
`skerry dev` cluster. Periods with and without it alternate. A replica is one event loop, so the share of a core that
it spends on the dashboard is the share of its peak throughput that is lost.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import aiohttp

from skerry.cli.output import print_table, progress
from skerry.client.client import Client
from skerry.lab.dev.detached import start_detached, stop_detached

PAGES = {"closed": (), "Cluster": ("state",), "Jobs": ("state", "jobs")}


def cpu_s(pid: int) -> float:
    """Return the CPU time of all threads of a process."""
    return sum(int(file.read_text().split()[0]) for file in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e9


def dashboard_pid(supervisor: int, others: set[int]) -> int:
    """Return the supervisor's child that is not one of `others`."""
    children = Path(f"/proc/{supervisor}/task/{supervisor}/children").read_text().split()
    return next(int(pid) for pid in children if int(pid) not in others)


async def measure(info: dict[str, Any], token: str, jobs: int, rounds: int, seconds: int) -> None:
    async with Client(list(info["apis"].values()), token=token, ca_file=info["ca_file"]) as client:
        job = {"kind": "service", "replicas": 0, "command": ["/bin/true"]}
        await asyncio.gather(*(client.jobs.submit(job | {"name": f"job-{number}"}) for number in range(jobs)))
    base, _, login = info["ui_url"].partition("/?token=")
    async with aiohttp.ClientSession(base, headers={"Authorization": f"Bearer {login}"}) as session:

        async def get(path: str) -> Any:
            async with session.get(f"/api/{path}", raise_for_status=True) as response:
                return json.loads(await response.read())

        await get("state")
        pids = {name: info["pids"][name] for name in (*info["apis"], "proxy")}
        pids["dashboard"] = dashboard_pid(info["supervisor"], set(info["pids"].values()))
        percent: dict[str, list[dict[str, float]]] = {page: [] for page in PAGES}
        for page in [*PAGES] * rounds:
            before, start_s = {name: cpu_s(pid) for name, pid in pids.items()}, time.monotonic()
            for _ in range(seconds):
                await asyncio.gather(asyncio.sleep(1), *map(get, PAGES[page]))
            elapsed_s = time.monotonic() - start_s
            percent[page].append({name: 100 * (cpu_s(pid) - before[name]) / elapsed_s for name, pid in pids.items()})
        print(f"leader: {(await get('state'))['status']['leader']}; median % of one core")
    rows = [
        (page, *(f"{statistics.median(each[name] for each in percent[page]):.2f}" for name in pids)) for page in PAGES
    ]
    print_table(("page", *pids), rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=200)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=5)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="skerry-bench-") as scratch:
        home = Path(scratch) / "cluster"
        info = start_detached(home, [], progress)
        try:
            token = Path(info["token_file"]).read_text().strip()
            asyncio.run(measure(info, token, options.jobs, options.rounds, options.seconds))
        finally:
            stop_detached(home)


if __name__ == "__main__":
    main()
