"""The playback of a report, and following one thing, in a real browser with real clicks and keys."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import Page

from chaos.report.pages.page import render
from chaos.report.pages.playback import cluster_playback, picture_at
from chaos.report.pages.timeline import timeline_of
from chaos.scenario.schema import parse_scenario
from chaos.simulation.scenarios import run_scenario
from chaos.trace.reader import read_trace
from testbed.browser import chromium, load, press, reused, settle, shows, tab, type_key, wait_for_script
from testbed.traces.system_runs import busy_traffic, lossy_run

pytestmark = [pytest.mark.browser, pytest.mark.asyncio(loop_scope="module")]

SCENARIO = Path(__file__).parents[3] / "examples/playback/partition.toml"


@pytest.fixture(scope="module")
def browser() -> Iterator[str]:
    with chromium() as address:
        yield address


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    out = tmp_path_factory.mktemp("partition")
    result = run_scenario(parse_scenario(SCENARIO.read_text().replace("6/s", "60/s"), SCENARIO.name), out=out)
    assert result.verdict == "pass"
    (out / "page.html").write_text(render(read_trace(out), result, title="run"))
    return out


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared_tab(browser: str) -> AsyncIterator[Page]:
    async with tab(browser, width=1366, height=700) as opened:
        yield opened


@pytest_asyncio.fixture(loop_scope="module")
async def page(shared_tab: Page) -> AsyncIterator[Page]:
    async with reused(shared_tab) as log:
        yield shared_tab
        assert log.errors == []


async def visit(page: Page, run: Path, fragment: str = "") -> None:
    await load(page, (run / "page.html").as_uri() + fragment)
    await settle(page)


async def seconds(page: Page) -> float:
    return float((await page.inner_text("#position-time")).split()[0])


async def test_keys_step_through_the_story_and_the_picture_follows(page, run):
    await visit(page, run)
    await type_key(page, "g")
    assert await page.locator("#picture .side").count() == 0
    old = await page.get_attribute("[data-role=leader]", "data-id")
    for _ in range(await page.locator("#steps li").count()):
        await type_key(page, "ArrowRight")
        if "became leader" in await page.inner_text("#caption") and await seconds(page) > 2:
            break
    new = (await page.inner_text("#caption span")).split()[0]
    assert new != old
    assert await page.get_attribute(f"[data-id={new}]", "data-role") == "leader"
    assert await page.locator("#picture .nodes .side").count() == 2
    await wait_for_script(page, "location.hash.startsWith('#play=2.')")
    elected_s = await seconds(page)
    await type_key(page, "ArrowLeft")
    assert await seconds(page) <= elected_s
    assert "became leader" not in await page.inner_text("#caption")


async def test_play_moves_time_and_messages_until_it_is_paused(page, run):
    await visit(page, run)
    await press(page, "Play it back")
    await press(page, "Pause")
    await page.evaluate("location.hash = '#play=5'")
    await wait_for_script(page, "parseFloat(document.getElementById('position-time').value) === 5")
    await type_key(page, " ")
    await wait_for_script(page, "parseFloat(document.getElementById('position-time').value) > 5.3")
    await page.wait_for_selector("#flights .lost", state="attached")
    await press(page, "Pause")
    paused_s = await seconds(page)
    await settle(page)
    assert await seconds(page) == paused_s


async def test_reduced_motion_goes_from_step_to_step(page, run):
    await page.emulate_media(reduced_motion="reduce")
    await visit(page, run, "#play=5")
    await page.select_option("#speed", "4")
    await page.click("#play")
    await wait_for_script(page, "parseFloat(document.getElementById('position-time').value) > 5")
    assert await page.evaluate("skerry.playback.times.includes(skerry.playback.us)")


async def test_link_and_slider_show_the_state_that_python_derives(page, run):
    await visit(page, run, "#play=20.5")
    timeline = timeline_of(read_trace(run))
    expected = picture_at(cluster_playback(timeline), await page.evaluate("skerry.playback.us"))
    twice = [copy for copy in expected.copies or () if copy.state == "twice"]
    assert await page.locator("#picture .node .copy.twice").count() == len(twice) > 0
    assert f"{len(twice)} running twice" in await page.inner_text(".tally")
    box = await page.locator("#picture .legend").bounding_box()
    assert box["y"] + box["height"] <= 700, "the picture fits a laptop"
    await page.locator("#position").click(position={"x": 12, "y": 8})
    assert await seconds(page) < 2
    assert await page.locator("#picture .node .copy.twice").count() == 0


async def test_click_follows_an_allocation_and_a_node(page, run):
    await visit(page, run, "#play=20.5")
    await page.locator("#picture .node .copy.twice").first.click()
    assert "moved from a1 to" in await page.inner_text("#steps-note")
    assert "was declared lost after" in await page.inner_text("#steps")
    assert await page.locator("#picture .node .copy:not(.dim)").count() == 2
    await wait_for_script(page, "location.hash.includes('follow=')")
    await press(page, "Node a1")
    assert await page.inner_text("#steps-title") == "Following a1"
    await type_key(page, "Escape")
    assert await page.inner_text("#steps-title") == "Story"
    assert await page.locator("#picture .dim").count() == 0


async def test_write_in_doubt_is_followed_into_the_playback_and_the_timeline(page, run):
    await visit(page, run)
    await page.locator(".followed tr", has_text="overwritten").first.get_by_role("button").click()
    await shows(page, "Following the write")
    assert "replaced it with the log of term" in await page.inner_text("#steps")
    await page.click("#playback-timeline")
    highlighted = await page.evaluate("skerry.state.cone.past.member.reduce((sum, one) => sum + one)")
    assert 10 < highlighted < 60
    await page.locator("#pane-story button", has_text="made it entry").first.click()
    assert await page.evaluate("skerry.run.name(skerry.state.picked)") == "proposal"
    assert "Following the write" in await page.inner_text("#pane-event")


async def test_click_on_the_name_of_a_lane_follows_its_node(page, run):
    await visit(page, run, "#t=0&w=25")
    top = await page.evaluate("skerry.layout.lanes[0].line - skerry.view.scroll")
    await page.locator("#chart").click(position={"x": 20, "y": top})
    assert "Following n1" in await page.inner_text("#pane-story")


async def test_own_system_plays_its_members_roles_packets_and_clients(page, tmp_path):
    trace, result = lossy_run(busy_traffic(400))
    (tmp_path / "page.html").write_text(render(trace, result, title="run"))
    await visit(page, tmp_path, "#play=3.5")
    assert await page.locator("#picture .replica").count() == 3
    assert "isolated" in await page.text_content("[data-id='db.0']")
    assert await page.locator("#picture .clients").count() > 0
    assert await page.locator("#flights path").count() > 0
    await press(page, "Member db.0")
    assert "Its links changed" in await page.inner_text("#steps")
