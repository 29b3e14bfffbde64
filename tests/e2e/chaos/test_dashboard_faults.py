"""How the dashboard draws faults and old data, in a real browser. The fake cluster never notices a fault."""

from __future__ import annotations

import contextlib
import json
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from playwright.async_api import Page

from chaos.backends.link_matrix import both_ways
from chaos.backends.protocols import MachineFault
from chaos.faults.base import Fault
from chaos.faults.registry import FAULTS
from cluster.faults.effects import LinkEffect, NodeEffect
from skerry.dashboard import monitor
from testbed.browser import PageLog, chromium, load, press, settle, shows, tab, wait_for_script
from tests.support.dashboard import TOKEN, FakeCluster, dashboard

pytestmark = pytest.mark.browser

LAPTOP = {"width": 1366, "height": 700}
PHONE = {"width": 390, "height": 844}

# What the example of each fault must add to the drawing, apart from colour.
MARKS = {
    "partition": "✕ minority",
    "one-way-partition": "✕ can’t send",
    "bridge": ".cross",
    "ring": ".cross",
    "flap": "✕ minority",
    "cut": "✕ can’t send",
    "isolate": "✕ isolated",
    "drop-inbound": "✕ can’t hear",
    "drop-outbound": "✕ can’t send",
    "isolate-agents": "✕ isolated",
    "delay": "100 ms",
    "jitter": "± 50 ms",
    "bandwidth": "16 kB/s",
    "reset": "reset",
    "refuse": "reset",
    "kill": "✕ killed",
    "pause": "‖ paused",
    "restart": "✕ killed",
    "kill-agent": "killed",
    "clock-offset": "✕ bad clock",
    "clock-drift": "✕ bad clock",
    "slow-disk": "≈ slow disk",
    "hung-disk": "✕ hung disk",
    "full-disk": "✕ full disk",
    "failing-disk": "✕ bad disk",
}

# The smallest distance on the screen between a link and the edge of any replica.
CLEARANCE = """() => {
  const circles = [...document.querySelectorAll('.replica .body')].map((shape) => shape.getBoundingClientRect());
  const distances = [...document.querySelectorAll('.link .wire')].flatMap((wire) => Array.from({ length: 51 }, (_, n) => {
    const { x, y } = wire.getPointAtLength((n / 50) * wire.getTotalLength()).matrixTransform(wire.getScreenCTM());
    return Math.min(...circles.map((box) => Math.hypot(x - box.x - box.width / 2, y - box.y - box.height / 2) - box.width / 2));
  }));
  return distances.length ? Math.min(...distances) : -1;
}"""  # noqa: E501


@pytest.fixture(scope="module")
def browser() -> Iterator[str]:
    with chromium() as address:
        yield address


def cluster_of(size: int, trace: Path) -> FakeCluster:
    class Sized(FakeCluster):
        replicas = tuple(f"n{number + 1}" for number in range(size))

    return Sized(trace)


@contextlib.asynccontextmanager
async def opened(browser: str, cluster: FakeCluster, **size: int) -> AsyncIterator[Page]:
    """Open the cluster's page, and require that it logs no error."""
    async with dashboard(cluster, cluster.trace) as client, tab(browser, **size) as page:
        log = PageLog(page)
        await load(page, str(client.make_url(f"/?token={TOKEN}")))
        await shows(page, "Topology")
        yield page
        assert log.errors == []


def drawn(mark: str) -> str:
    """Return a script that finds a selector or a text in the drawing."""
    if mark.startswith("."):
        return f"document.querySelector('.topology {mark}')"
    shapes = "[...document.querySelectorAll('.topology, .nodes')]"
    return f"{shapes}.some((shape) => shape.textContent.includes({json.dumps(mark)}))"


@pytest.mark.slow
async def test_every_live_fault_is_marked_before_the_cluster_notices(browser, tmp_path):
    # The dashboard does not offer the faults that destroy a replica's data.
    offered = [name for name, spec in FAULTS.items() if "proxy" in spec.backends and not spec.effect().powered_off]
    assert list(MARKS) == offered
    async with opened(browser, cluster_of(5, tmp_path)) as page:
        for name, mark in MARKS.items():
            await wait_for_script(page, f"!{drawn(mark)} && !document.querySelector('.top .tag')")
            await page.click("[data-key=f]")
            await page.select_option("[name=fault]", name)
            await page.click("dialog [type=submit]")
            await wait_for_script(page, f"{drawn(mark)} && document.querySelector('.top .tag')")
            await page.wait_for_selector(f".comparison dd:has-text('{name}')")
            assert await page.locator(".comparison dd").last.inner_text() == "healthy"
            assert "killed" not in await page.locator(".comparison dd").first.inner_text(), "it is listed twice"
            await page.click(".faults button")


class WornDisk(Fault, frozen=True):
    """The example of CONTRIBUTING.md, which the pages do not know."""

    name = "worn-disk"
    group = "disk"
    acts_on = "replica"
    values = {"latency": ("200ms", "20ms")}  # noqa: RUF012
    latency_ms: int

    def effect(self) -> NodeEffect:
        return NodeEffect(disk_full=True, sync_latency_ms=self.latency_ms)


async def test_new_fault_is_offered_and_drawn_from_its_effects(browser, tmp_path, monkeypatch):
    worn = WornDisk(latency_ms=200)
    monkeypatch.setitem(FAULTS, worn.name, worn)
    cluster = FakeCluster(tmp_path)
    async with opened(browser, cluster) as page:
        await page.click("[data-key=f]")
        await page.select_option("[name=fault]", worn.name)
        await page.click("dialog [type=submit]")
        await page.wait_for_selector("[data-id=n1] .effect:has-text('full disk')")
        await press(page, "Link from n2 to n3")
        await press(page, "Cut")
        await cluster.begin("n2", MachineFault("other-f1", worn.name, worn.effect()))
        await page.wait_for_selector("[data-id=n2] .effect:has-text('full disk')")
        await shows(page, "n2 | n3; n2 full disk")  # the dashboard's own faults explain the disk of n1, but not this
        assert await page.locator("[data-id=n3] .effect").count() == 0


async def test_faults_of_other_clients_are_drawn_and_named(browser, tmp_path):
    cluster = FakeCluster(tmp_path)
    for view in cluster.views.values():  # a1 is beyond the nodes that are drawn
        view["nodes"][:0] = [view["nodes"][0] | {"id": f"a0{number}"} for number in range(10)]
    async with opened(browser, cluster) as page:
        await cluster.impair("other", both_ways(["a1"], cluster.replicas), LinkEffect(cut=True))
        cluster.processes["n3"] = "stopped"
        await shows(page, "n3 killed; a1 isolated")
        await press(page, "Node a1: isolated, still seen as ready")
        await shows(page, "Session with")
        assert await page.locator(".topology .link.down").count() == 4
        await press(page, "Link from a1 to n2: cut")
        await shows(page, "Link a1 → n2")
        await press(page, "Runs")
        await shows(page, "✕ n3 killed +1")
        await press(page, "Cluster")
        await press(page, "Link from n2 to n3")
        await press(page, "Cut")
        await shows(page, "; n3 killed")  # although the partition names n3 as well


@pytest.mark.parametrize("size", [3, 5, 7])
@pytest.mark.slow
async def test_no_link_passes_behind_a_replica(browser, tmp_path, size):
    async with opened(browser, cluster_of(size, tmp_path)) as page:
        assert await page.evaluate(CLEARANCE) > 2
        await page.set_viewport_size(PHONE)
        await settle(page)
        assert await page.evaluate(CLEARANCE) > 2


async def test_laptop_shows_a_partition_and_the_writes_together(browser, tmp_path):
    async with opened(browser, FakeCluster(tmp_path), **LAPTOP) as page:
        await press(page, "Start load")
        await press(page, "Isolate the leader")
        await wait_for_script(page, drawn("✕ isolated"))
        chart = page.get_by_role("img", name="Writes/s")
        await chart.locator(".band").wait_for(state="attached")
        assert await page.evaluate("scrollY") == 0, "a click had to scroll"
        buttons = [page.get_by_role("button", name=name) for name in ("Stop load", "Heal all")]
        for part in (chart, page.locator(".topology"), page.locator(".nodes"), *buttons):
            box = await part.bounding_box()
            assert box["y"] + box["height"] <= LAPTOP["height"], part
        await press(page, "Stop load")


async def test_last_known_state_is_shown_with_its_age(browser, tmp_path, monkeypatch):
    cluster = FakeCluster(tmp_path)
    async with opened(browser, cluster) as page:
        cluster.responsive.clear()
        with monkeypatch.context() as patch:
            patch.setattr(monitor, "CURRENT_S", 1.0)
            for text in ("This is the last known state, from", "s ago: healthy", "was leader", "was ready"):
                await shows(page, text)
            assert await page.inner_text(".top .badge") == "no response"
        cluster.responsive.set()
        await wait_for_script(page, "!document.body.innerText.includes(' ago')")


@pytest.mark.slow
async def test_scenarios_are_filtered_by_text_and_by_backend(browser, tmp_path):
    cluster = FakeCluster(tmp_path)
    for view in cluster.views.values():
        view["node_counts"] = {"total": 4}
    async with opened(browser, cluster) as page:
        await press(page, "Scenarios")
        await page.fill("[type=search]", "PACKET-loss")
        await shows(page, "This cluster does not support loss")
        assert "minority-leader" not in await page.inner_text("table")
        await page.select_option("header [name=backend]", "proxy")
        await shows(page, "No scenario matches")
        await page.fill("[type=search]", "minority-leader")
        await shows(page, "1 of")
        assert await page.locator(".places .badge").all_inner_texts() == ["✓ this cluster", "✓ the simulator"]


@pytest.mark.slow
async def test_pages_fit_a_phone_and_a_tap_brings_the_controls_into_view(browser, tmp_path):
    fits = "[...document.querySelectorAll('html, .scroll, dialog')].every((box) => box.scrollWidth <= box.clientWidth)"
    cluster = FakeCluster(tmp_path)
    cluster.documents = {"/v1/jobs": {"jobs": []}, "/v1/routes": {"routes": []}}
    async with opened(browser, cluster, **PHONE) as page:
        await press(page, "More faults")
        await shows(page, "Inject a fault")
        assert await page.evaluate(fits), "the form for faults"
        await press(page, "Cancel")
        await press(page, "Replica n2")
        assert (await page.get_by_role("button", name="Pause").bounding_box())["y"] < PHONE["height"]
        await press(page, "Pause")
        await wait_for_script(page, drawn("‖ paused"))
        for name in await page.locator("nav a").all_inner_texts():
            await page.click(f"nav >> text={name}")
            await page.wait_for_selector(f"h1:has-text('{name}')")
            assert await page.evaluate(fits), name


async def test_process_that_nobody_killed_is_observed_and_not_listed_as_injected(browser, tmp_path):
    cluster = FakeCluster(tmp_path)
    async with opened(browser, cluster) as page:
        cluster.processes |= {"n3": "unresponsive", "a1": "exited"}
        await wait_for_script(page, f"{drawn('? no response')} && {drawn('? exited')}")
        assert await page.locator(".comparison dt").all_inner_texts() == [
            "Injected",
            "Observed, not injected",
            "The cluster reports",
        ]
        assert (await page.locator(".comparison dd").all_inner_texts())[:2] == [
            "nothing",
            "n3: no response; a1: exited",
        ]
        assert "killed" not in await page.locator("main").inner_text()
