"""Measure the CPU time that an open dashboard adds to a cluster, and how soon it shows a fault.

Run ``python -m benchmarks.dashboard``. Chromium opens the dashboard of an otherwise idle `skerry dev` cluster. Periods
with and without it alternate. A replica is one event loop, so the share of a core that it spends on the dashboard is
the share of its peak throughput that is lost.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

from playwright.async_api import Page

from chaos.backends.link_matrix import both_ways
from chaos.backends.live import open_backend
from cluster.faults.effects import LinkEffect, NodeEffect
from cluster.runtime.compat import patch_asyncio_timeout
from skerry.cli.output import print_table, progress
from skerry.client.client import Client
from skerry.dev.control import DevCluster
from skerry.dev.detached import start_detached, stop_detached
from testbed.browser import chromium, load, press, shows, tab, wait_for_script

PAGES = ("closed", "Cluster", "Jobs")
INJECTIONS = 10

Action = Callable[[], Awaitable[object]]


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
        leader = (await client.cluster.status()).leader
    with chromium() as browser:
        async with tab(browser) as page:
            print(f"leader: {leader}; median % of one core")
            await measure_cost(info, page, rounds, seconds)
            print("from the start of an injection by another client until the page names the fault")
            await measure_fault_display(info, page)


async def measure_fault_display(info: dict[str, Any], page: Page) -> None:
    await load(page, info["ui_url"])
    rows = []
    async with open_backend(DevCluster(info)) as backend:
        links, set_n3 = backend.links, partial(backend.nodes.set_effect, "n3")
        pairs = (await links.matrix()).existing(both_ways(["a1"], list(info["apis"])))
        faults: dict[str, tuple[Action, Action]] = {
            "a1 isolated": (partial(links.impair, "cut", pairs, LinkEffect(cut=True)), partial(links.heal, "cut")),
            "n3 paused": (partial(set_n3, NodeEffect(paused=True)), partial(set_n3, NodeEffect())),
            "n3 killed": (partial(set_n3, NodeEffect(killed=True)), partial(set_n3, NodeEffect())),
        }
        for text, (inject, heal) in faults.items():
            times_ms = []
            for number in range(INJECTIONS):
                await wait_for_script(page, "!document.querySelector('.top .tag')")
                await asyncio.sleep(2 + number / INJECTIONS)  # so that injections are not in step with the polls
                start_s = time.monotonic()
                await inject()
                await shows(page, text)
                times_ms.append(1000 * (time.monotonic() - start_s))
                await heal()
            rows.append((text, f"{statistics.median(times_ms):.0f}", f"{max(times_ms):.0f}"))
    print_table(("fault", "median ms", "max ms"), rows)


async def measure_cost(info: dict[str, Any], page: Page, rounds: int, seconds: int) -> None:
    await load(page, info["ui_url"])
    pids = {name: info["pids"][name] for name in (*info["apis"], "proxy", "a1")}
    pids["dashboard"] = dashboard_pid(info["supervisor"], set(info["pids"].values()))
    percent: dict[str, list[dict[str, float]]] = {title: [] for title in PAGES}
    for title in PAGES * rounds:
        await page.goto("about:blank")
        if title != "closed":
            await load(page, info["ui_url"])
            await press(page, title)
        await asyncio.sleep(1)
        before, start_s = {name: cpu_s(pid) for name, pid in pids.items()}, time.monotonic()
        await asyncio.sleep(seconds)
        elapsed_s = time.monotonic() - start_s
        percent[title].append({name: 100 * (cpu_s(pid) - before[name]) / elapsed_s for name, pid in pids.items()})
    rows = [
        (title, *(f"{statistics.median(row[name] for row in percent[title]):.2f}" for name in pids)) for title in PAGES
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
    patch_asyncio_timeout()
    main()
