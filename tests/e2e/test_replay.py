"""``skerry replay --example`` as a user runs it, and its report in a browser."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import pytest

from testbed.browser import PageLog, chromium, shows, tab, wait_for_script

pytestmark = pytest.mark.browser


async def test_example_compares_policies_and_writes_a_report_that_needs_no_network(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "skerry", "replay", "--example", "-o", "json"]
    done = await asyncio.to_thread(subprocess.run, command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    policies = {policy["name"]: policy for policy in result["policies"]}
    assert result["baseline"] == "spread"
    assert all(policy["figures"]["jobs_started"] == 104 for policy in policies.values())
    assert all(policies["power-off"]["change_percent"][name] < -10 for name in ("cost", "energy_kwh", "carbon_kg"))
    assert policies["consolidate"]["figures"]["moves"] > 0
    assert policies["consolidate"]["change_percent"]["energy_kwh"] < -10

    address = (tmp_path / "replay.html").as_uri()
    with chromium() as browser:
        async with tab(browser) as page:
            log = PageLog(page)
            await page.goto(address)
            await shows(page, "The baseline is spread")
            await wait_for_script(page, "document.readyState === 'complete'")
            for title in (
                "CPU used",
                "Waiting time",
                "Imbalance",
                "Moves",
                "Cost",
                "Energy",
                "Carbon",
                "Client latency",
            ):
                lines = f"document.querySelectorAll('svg[aria-label^=\"{title}.\"] path.line').length"
                assert await page.evaluate(lines) == len(policies), title
            assert log.errors == []
            assert [request for request in log.requests if not request.startswith("data:")] == [address]
