"""The trace page in a real browser: rendering, input, and URL state."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from itertools import compress
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import Page

from chaos.report.pages.page import render
from chaos.scenario.results import RunResult
from chaos.scenario.schema import parse_scenario
from chaos.simulation.scenarios import run_scenario
from chaos.trace.events import Event, Trace
from chaos.trace.reader import read_trace
from testbed.browser import chromium, load, press, reused, settle, tab, type_key, wait_for_script
from testbed.traces.faults import on_links
from testbed.traces.system_runs import LOST_MS, busy_traffic, lossy_run, packet
from testbed.traces.view_runs import long_run, partitioned_run
from tests.support.traces.builder import good_run

pytestmark = [pytest.mark.browser, pytest.mark.asyncio(loop_scope="module")]

EVIL = "</script><script>window.hacked = 1</script><img src=x onerror='window.hacked = 1'>"
PAINTED = """(() => { const { painter } = skerry.picker; const painted = [], { words } = painter;
  painter.words = (text, ...more) => { painted.push(text); words.call(painter, text, ...more); };
  painter.draw();
  return painted; })()"""
"""Every text on the diagram."""


@pytest.fixture
def good(tmp_path: Path) -> Trace:
    return read_trace(good_run().write(tmp_path / "trace"))


@pytest.fixture(scope="module")
def browser() -> Iterator[str]:
    with chromium() as address:
        yield address


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared_tab(browser: str) -> AsyncIterator[Page]:
    async with tab(browser) as opened:
        yield opened


@pytest_asyncio.fixture(loop_scope="module")
async def page(shared_tab: Page) -> AsyncIterator[Page]:
    async with reused(shared_tab) as log:
        yield shared_tab
        assert log.errors == []
        # the page is loaded from a file, and makes no other request
        assert [url for url in log.requests if not url.startswith(("file://", "data:", "about:"))] == []


@pytest.fixture
def written(tmp_path: Path) -> Callable[..., str]:
    """Write the page of a trace, and return its URL."""

    def write(trace: Trace, result: RunResult | None = None) -> str:
        file = tmp_path / "page.html"
        file.write_text(render(trace, result, title="run"))
        return f"file://{file}"

    return write


async def _place(page: Page, kind: str, test: str = "true") -> tuple[int, float, float]:
    """Return (event, screen x, screen y) for the first event `e` of a kind that satisfies the expression `test`."""
    found = await page.evaluate(f"""(() => {{
      const {{ run, view, layout }} = skerry;
      for (let e = 0; e < run.count; e++) {{
        if (run.name(e) !== '{kind}' || !({test})) continue;
        document.getElementById('timeline').scrollIntoView();
        const box = document.getElementById('chart').getBoundingClientRect();
        return [e, box.left + view.x(run.x[e]), box.top + layout.lanes[run.lane[e]].line - view.scroll];
      }}
    }})()""")
    assert found is not None, f"no {kind} event is in the run"
    return found[0], found[1], found[2]


async def test_the_page_draws_lanes_and_a_click_shows_an_event_with_its_causes(page, written, good):
    await load(page, written(good))
    assert await page.evaluate("skerry.run.count") == len(good.events)
    assert await page.evaluate("document.getElementById('facts').textContent") != ""
    colours = await page.evaluate("""(() => { const c = document.getElementById('chart');
      const d = c.getContext('2d').getImageData(0, 0, c.width, c.height).data, seen = new Set();
      for (let i = 0; i < d.length; i += 4) seen.add(d[i] << 16 | d[i + 1] << 8 | d[i + 2]);
      return seen.size; })()""")
    assert colours > 20, "lanes, roles, arrows and words are drawn"
    event, x, y = await _place(page, "role", "run.field(e, 'role') === 'leader' && run.field(e, 'term') === 2")
    await page.mouse.click(x, y)
    await settle(page)
    assert await page.evaluate("skerry.state.picked") == event
    shown = await page.evaluate("document.getElementById('pane-event').textContent")
    ref = good.events[event].ref
    assert ref in shown
    assert "becomes leader in term 2" in shown
    assert f"ev={ref.replace('/', '%2F')}" in await _hash(page)


async def _hash(page: Page) -> str:
    await wait_for_script(page, "location.hash.includes('ev=')")
    return await page.evaluate("location.hash")


async def test_causal_past_and_future_of_an_event_follow_only_messages(page, written):
    events = [
        Event((1 << 40) + (ms << 16), node, "1", number, 0.0, kind, fields)
        for ms, node, number, kind, fields in (
            (1, "n1", 1, "note", {"text": "before"}),
            (1, "n3", 1, "note", {"text": "unrelated"}),
            (2, "n1", 2, "send", {"m": "x", "to": "n2", "type": "append"}),
            (3, "n2", 1, "note", {"text": "too early"}),
            (4, "n2", 2, "recv", {"m": "x", "fr": "n1", "type": "append"}),
            (5, "n2", 3, "send", {"m": "y", "to": "n3", "type": "append-reply"}),
            (6, "n3", 2, "recv", {"m": "y", "fr": "n2", "type": "append-reply"}),
            (7, "n1", 3, "note", {"text": "afterwards, unheard"}),
        )
    ]
    trace = Trace(events)
    await load(page, written(trace) + "#ev=n2/1/2")

    async def cone(side: str) -> list[str]:
        members = await page.evaluate(f"[...skerry.state.cone.{side}.member]")
        return [event.ref for event, member in zip(trace.events, members, strict=True) if member]

    assert await cone("past") == ["n1/1/1", "n1/1/2", "n2/1/1", "n2/1/2"]
    assert await cone("future") == ["n2/1/2", "n2/1/3", "n3/1/2"]


async def test_url_records_the_view_and_keys_move_it(page, written, good):
    leader = next(event for event in good.kind("role") if event.get("role") == "leader")
    await load(page, written(good) + f"#t=0.5&w=0.25&ev={leader.ref}")
    first, width = await page.evaluate("[skerry.view.first / 1e6, skerry.view.span * skerry.view.scale / 1e6]")
    assert (round(first, 3), round(width, 3)) == (0.5, 0.25)
    assert await page.evaluate("skerry.run.ref(skerry.state.picked)") == leader.ref
    # In the dashboard's frame, the page has neither the clipboard nor an address bar.
    await page.evaluate("() => { navigator.clipboard.writeText = () => Promise.reject(new Error('denied')); }")
    await press(page, "Copy link")
    await wait_for_script(page, "document.activeElement.value === location.href", 5)
    await page.evaluate("document.getElementById('chart').focus()")
    await type_key(page, "+")
    assert await page.evaluate("skerry.view.span * skerry.view.scale / 1e6") < 0.2
    before = await page.evaluate("skerry.view.first")
    await type_key(page, "ArrowRight")
    assert await page.evaluate("skerry.view.first") > before
    await type_key(page, ".")
    assert await page.evaluate("skerry.run.ref(skerry.state.picked)") != leader.ref
    await type_key(page, "Escape")
    assert await page.evaluate("skerry.state.picked") == -1
    await type_key(page, "f")
    assert await page.evaluate("skerry.view.first <= 0 && skerry.view.last >= skerry.run.end")


async def test_the_wheel_zooms_where_the_pointer_is_and_a_drag_moves(page, written, good):
    await load(page, written(good))
    _, x, y = await _place(page, "fault")
    under = f"skerry.view.us({x} - document.getElementById('chart').getBoundingClientRect().left)"
    before = await page.evaluate(under)
    scale = await page.evaluate("skerry.view.scale")
    await page.mouse.move(x, y)
    await page.mouse.wheel(0, -240)
    await wait_for_script(page, f"skerry.view.scale < {scale} / 1.5")
    assert abs(await page.evaluate(under) - before) < scale, "what was under the pointer stays there, to a pixel"
    first = await page.evaluate("skerry.view.first")
    await page.mouse.move(600, 500)
    await page.mouse.down()
    await page.mouse.move(500, 500)
    await page.mouse.up()
    await wait_for_script(page, f"skerry.view.first > {first}")
    assert await page.evaluate("skerry.state.picked") == -1, "a drag picks nothing"


async def test_search_finds_text_and_refs(page, written, good):
    await load(page, written(good))
    await page.evaluate("document.getElementById('chart').focus()")
    await type_key(page, "/")
    await page.keyboard.insert_text("outcome-unknown")
    await wait_for_script(page, "skerry.state.hits && skerry.state.hits.length === 1")
    assert "1 event" in await page.evaluate("document.getElementById('pane-found').textContent")
    ref = good.events[5].ref
    await page.evaluate(f"(() => {{ const f = document.getElementById('find'); f.value = '{ref}'; f.oninput(); }})()")
    await wait_for_script(page, "skerry.state.picked === 5")


@pytest.fixture(scope="module")
def split(tmp_path_factory: pytest.TempPathFactory) -> Trace:
    """Five replicas and six nodes, of which the leader and half of the nodes are cut off."""
    text = """
    name = "split"
    duration = "9s"
    cluster = { replicas = 5, agents = 6 }
    load = { rate = "5/s", jobs = 6, replicas = 2, kind = "service", command = ["/bin/sleep", "3600"], grace = 1 }
    at = [{ t = "1s", for = "6s", fault = "partition", groups = ["minority+agent:a1+agent:a2+agent:a3", "rest"] }]
    """
    out = tmp_path_factory.mktemp("split")
    run_scenario(parse_scenario(text, "split.toml"), out=out)
    return read_trace(out)


async def _open_timeline(page: Page, url: str, height: int = 700) -> None:
    await page.set_viewport_size({"width": 1366, "height": height})
    await load(page, url)
    await page.keyboard.press("t")
    await settle(page)


async def test_five_replicas_and_six_nodes_fit_and_their_lost_messages_are_bands(page, written, split):
    await _open_timeline(page, written(split))
    last = "skerry.layout.lanes[skerry.run.lanes.findIndex(({ name }) => name === 'a6')]"
    assert await page.evaluate(f"{last}.top + {last}.height <= skerry.view.height")
    bands = [text for text in await page.evaluate(PAINTED) if text.startswith("× ")]
    assert 2 <= len(bands) <= 8
    left, top, width, _ = await page.evaluate("skerry.picker.painter.targets[0].area")
    await page.hover("#chart", position={"x": left + width / 2, "y": top + 4})
    assert "lost to n" in await page.inner_text("#tip")


async def test_election_is_spread_out_in_logical_order_and_its_lane_is_in_view(page, written, split):
    await _open_timeline(page, written(split), height=420)
    await page.focus("#chart")
    for _ in range(12):
        await page.keyboard.press("ArrowDown")
    await page.locator("#pane-story button", has_text="became leader of term").last.click()
    await settle(page)
    winner = "skerry.state.hits.findLast((e) => skerry.run.name(e) === 'role')"
    top = await page.evaluate(f"skerry.layout.lanes[skerry.run.lane[{winner}]].top - skerry.view.scroll")
    assert 0 < top < await page.evaluate("skerry.view.height")

    pixels = "skerry.state.hits.map((e) => skerry.view.x(skerry.run.x[e]))"
    before = await page.evaluate(pixels)
    await page.click("#logical")
    await wait_for_script(page, "location.hash.includes('order=logical')")
    votes = await page.evaluate("skerry.state.hits.map((e) => skerry.run.name(e) === 'vote')")
    after = await page.evaluate(pixels)
    widths = [max(xs) - min(xs) for xs in (list(compress(before, votes)), list(compress(after, votes)))]
    assert widths[1] > max(10, 3 * widths[0])
    assert "not to scale" in await page.inner_text("#status")


async def test_search_takes_fields(page, written, split):
    await _open_timeline(page, written(split))
    await page.keyboard.press("/")
    await page.keyboard.type("kind=place do=bind node=a6")
    await page.keyboard.press("Enter")
    await settle(page)
    wanted = [event for event in split.kind("place") if (event.get("do"), event.get("node")) == ("bind", "a6")]
    assert await page.evaluate("skerry.state.hits.length") == len(wanted) > 0
    assert "on a6" in await page.inner_text("#pane-event")


async def test_hostile_trace_is_rendered_as_text(page, written):
    kinds = (
        *("note", "send", "drop", "role", "vote", "commit", "op", "place"),
        *("run", "fault", "heal", "lease", "conn", EVIL),
    )
    names = (
        *("text", "type", "to", "m", "role", "candidate", "why"),
        *("id", "key", "allocation", "node", "target", "kind", EVIL),
    )
    events = [
        Event((1 << 40) + (i << 16), f"n{i % 3}{EVIL}", EVIL, i, 0.0, kind, dict.fromkeys(names, EVIL) | {"do": "bind"})
        for i, kind in enumerate(kinds)
    ]
    await load(page, written(Trace(events)))
    for event in range(len(events)):
        await page.evaluate(f"skerry.actions.pick({event}, true)")
        assert await page.evaluate("document.getElementById('pane-event').textContent.includes('</script>')")
    await page.evaluate("(() => { const f = document.getElementById('find'); f.value = 'onerror'; f.oninput(); })()")
    await wait_for_script(page, "skerry.state.hits && skerry.state.hits.length > 0")
    await settle(page)
    assert await page.evaluate("window.hacked === undefined && document.querySelectorAll('img').length === 0")


async def test_policy_blocks_scripts_that_are_injected_into_the_markup(browser, good, tmp_path):
    injected = (
        "<script>window.hacked = 1</script>"
        '<script src="data:text/javascript,window.hacked = 1"></script>'
        '<script type="module" src="data:text/javascript,window.hacked = 1"></script>'
    )
    file = tmp_path / "page.html"
    file.write_text(render(good, title="run").replace("</body>", f"{injected}</body>"))
    async with tab(browser) as page:  # the fixture would fail on the browser's complaints
        await load(page, file.as_uri())
        assert await page.evaluate("window.hacked") is None


async def test_concurrent_faults_are_selectable_and_cut_links_do_not_affect_other_lines(page, written):
    cut = {"kind": "cut", "target": "n1", **on_links("n1~n2")}
    told = [
        (0, "n1", "role", {"term": 1}),
        (0, "n2", "role", {"term": 1}),
        (1, "client", "fault", {"id": "1", "kind": "slow-disk", "target": "n1"}),
        (1, "client", "fault", {"id": "2", **cut}),
        (800, "client", "fault", {"id": "3", **cut}),  # so short that not even one tie fits
        (801, "client", "heal", {"id": "3"}),
        (900, "client", "note", {"text": "the end"}),
    ]
    events = [
        Event((1 << 40) + (ms << 16), node, "1", number, 0.0, kind, fields)
        for number, (ms, node, kind, fields) in enumerate(told, 1)
    ]
    await load(page, written(Trace(events)))
    assert await page.evaluate("[3, 7].map((y) => skerry.run.field(skerry.picker.at(600, y), 'kind'))") == [
        "cut",
        "slow-disk",
    ]
    left = await page.evaluate("""(() => { const { painter } = skerry.picker; let left;
      painter.gridlines = () => { left = painter.g.getLineDash(); };  // drawn after the links
      painter.draw();
      return left; })()""")
    assert left == []


async def test_long_node_names_are_distinguishable_and_events_show_utc_time(page, written):
    names = [f"replica-in-the-north-{number}" for number in (1, 2)]
    names.append(f"{'x' * 300}.example.org")
    events = [Event(1_800_000_000_250 << 16, name, "1", 1, 1_800_000_000.25, "role", {"term": 1}) for name in names]
    await load(page, written(Trace(events)))
    painted = await page.evaluate(PAINTED)
    assert set(names[:2]) <= set(painted)
    await page.evaluate("skerry.actions.hover(20, skerry.layout.lanes[2].line)")
    assert await page.evaluate("document.getElementById('tip').textContent") == names[2]
    await page.evaluate("skerry.actions.pick(0)")
    assert "2027-01-15 08:00:00.250" in await page.evaluate("document.getElementById('pane-event').textContent")


async def test_messages_are_labelled_when_few_are_in_view(page, written):
    told = [
        (0, "n1", "send", {"m": "1", "to": "n2", "type": "vote-request"}),
        (1, "n1", "send", {"m": "2", "to": "n2", "type": "append"}),
        (400, "n2", "recv", {"m": "1", "fr": "n1", "type": "vote-request"}),
        (900, "n1", "note", {"text": "the end"}),
    ]
    events = [
        Event((1 << 40) + (ms << 16), node, "1", number, 0.0, kind, fields)
        for number, (ms, node, kind, fields) in enumerate(told, 1)
    ]
    await load(page, written(Trace(events)))
    assert {"vote-request", "append"} <= set(await page.evaluate(PAINTED))


async def test_violations_are_listed_first_and_link_to_their_events(page, written, tmp_path):
    made = good_run()
    made.ms += 60_000
    made.emit("client", "note", text="long after")
    made.lines("heal")[0]["traffic"][0]["crossed"] = 21
    await load(page, written(made.trace(tmp_path / "trace")))
    first = "document.querySelector('.story button')"
    assert (await page.evaluate(f"{first}.textContent")).startswith("VIOLATED link-cut-silent")
    await page.locator(".story button").first.click()
    shown_s = await page.evaluate("skerry.view.span * skerry.view.scale / 1e6")
    assert shown_s < 10, "not the whole minute up to the end"


async def test_an_empty_trace_says_so_instead_of_failing(page, written):
    await load(page, written(Trace([])))
    assert await page.evaluate("document.getElementById('status').textContent") == "nothing was recorded"
    for key in ("+", "ArrowRight", "Enter", "]", "n"):
        await type_key(page, key)


@pytest.mark.parametrize(("width", "height"), [(360, 640), (800, 420), (1920, 1080)])
@pytest.mark.slow_except("360-640")
async def test_nothing_overflows_a_window_of_any_size(page, written, good, width, height):
    await page.set_viewport_size({"width": width, "height": height})
    await load(page, written(good))
    wide, tall = await page.evaluate("[document.documentElement.scrollWidth, timeline.scrollHeight]")
    assert (wide <= width, tall <= height) == (True, True)
    assert await page.evaluate("document.getElementById('chart').clientHeight") > 100


async def test_a_long_run_is_drawn_as_density_until_it_is_zoomed_in(page, written):
    await load(page, written(long_run(12_000)))
    assert await page.evaluate("skerry.figures.mode") == "density"
    await page.evaluate("skerry.view.show(skerry.run.end / 2, 100e3), skerry.draw()")
    assert await page.evaluate("skerry.figures.mode") == "arrows"


async def _rows(page: Page, table: str) -> list[str]:
    """The rows of a table at the cursor. A committed entry is marked with a star."""
    return await page.evaluate(f"""[...document.querySelectorAll('#{table} tbody tr')].map((row) =>
      [...row.cells].map((cell) => (cell.textContent || '-') + (cell.matches('.committed') ? '*' : '')).join(' '))""")


async def test_matrix_and_logs_follow_the_cursor(page, written):
    await load(page, written(partitioned_run().trace()))
    await page.evaluate("document.querySelector('.phase button').focus()")
    await type_key(page, "Enter")
    assert await page.evaluate("[document.activeElement.id, skerry.state.cursor]") == ["chart", 2e6]
    assert await _rows(page, "matrix") == ["n1 - ✕ ✕", "n2 ✕ - ✓", "n3 ✕ ✓ -"]
    assert await _rows(page, "logs") == [
        "n1 follower 1 1* 1* 1 -",
        "n2 leader 2 1* 1* 2* 2*",
        "n3 follower 2 1* 1* 2* 2*",
    ]
    await type_key(page, ">")
    assert await page.evaluate("skerry.state.cursor") > 2e6
    await page.evaluate("location.hash = '#at=3.5'")
    await wait_for_script(page, "document.getElementById('cursor-time').textContent === '3.500 s'")
    assert (await _rows(page, "matrix"))[0] == "n1 - ✓ ✓"
    assert (await _rows(page, "logs"))[0] == "n1 follower 2 1* 1* 2* 2*"
    assert {"client-n1", "client-n2"} <= set(await page.evaluate(PAINTED))

    # A clipped index reads as another number. The dashboard's frame on a laptop is 1316 by 544 pixels.
    for width, height, index in ((1316, 544, 999), (844, 390, 111), (1366, 700, 123_456)):
        await page.set_viewport_size({"width": width, "height": height})
        await page.evaluate(f"for (const log of skerry.run.logs) log.last.fill({index})")
        await type_key(page, ">")
        cells = await page.evaluate("""[...document.querySelectorAll('#logs thead th')]
          .filter((cell) => cell.scrollWidth <= cell.clientWidth).map((cell) => cell.textContent)""")
        assert str(index) in cells


async def test_a_key_jumps_to_the_first_violation_if_there_is_one(page, written):
    made = partitioned_run()
    second = made.at(2500, "n3", "role", role="leader", term=2)
    made.at(3500, "n1", "role", role="leader", term=2)
    await load(page, written(made.trace()))
    violation = await page.evaluate("skerry.run.violation.event")
    await type_key(page, "v")
    assert await page.evaluate("[skerry.state.picked, document.activeElement.id]") == [violation, "chart"]
    assert "First violation" in await page.evaluate("document.getElementById('pane-event').textContent")
    assert await page.evaluate(f"!!document.querySelector('#report [data-ref=\"{second.ref}\"]')")
    await type_key(page, "r")
    assert await page.evaluate("scrollY") == 0


async def test_run_with_a_deliberate_bug_writes_a_report_that_leads_to_it(page, tmp_path):
    arguments = ["chaos", "run", "minority-leader", "--backend", "sim", "--break", "no-check-quorum"]
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", "skerry", *arguments, "--out", str(tmp_path))
    assert await process.wait() == 1
    await load(page, (tmp_path / "report.html").as_uri())
    text = await page.evaluate("report.innerText")
    assert text.startswith("FAIL")
    for expected in ("cut-off-leader-steps-down", "--break no-check-quorum", "LESSON", "Latency", "Throughput"):
        assert expected in text
    await page.set_viewport_size({"width": 1366, "height": 700})
    picture = await page.locator(".picture svg").bounding_box()
    assert picture["y"] + picture["height"] <= 700, "the answer fits a laptop's first screen"
    assert "the run reached this" not in text
    await page.get_by_text("other claims held").click()
    assert "the run reached this" in await page.evaluate("report.innerText")
    await page.click(".reasons button.bad")
    await settle(page)
    leaders = [row for row in await _rows(page, "logs") if " leader " in row]
    assert leaders[0].startswith("n1 leader 2"), "the old leader has not stepped down"
    assert (await _rows(page, "matrix"))[0].startswith("n1 - ✕ ✕")


async def test_theme_follows_the_system_and_the_button(page, written, good):
    await page.emulate_media(color_scheme="dark")
    await load(page, written(good))
    looks = "[getComputedStyle(document.body).backgroundColor, getComputedStyle(chart).filter !== 'none']"
    assert await page.evaluate(looks) == ["rgb(14, 19, 24)", True]
    await page.click("#theme")
    assert await page.evaluate(looks) == ["rgb(244, 246, 249)", False]
    assert await page.evaluate("violation.hidden"), "this run violates nothing"


async def _click_target(page: Page, text: str) -> None:
    """Click the packet or the link whose tooltip has this text."""
    x, y = await page.evaluate(
        """(text) => {
      const { line, area } = skerry.picker.painter.targets.find((target) => target.describe(0).includes(text));
      const between = (from, to) => from + 0.6 * (to - from);
      const [x, y] = line ? [between(line[0], line[2]), between(line[1], line[3])] : [400, area[1] + 5];
      return [x, y - skerry.view.scroll]; }""",
        text,
    )
    await page.click("#chart", position={"x": x, "y": y})
    await settle(page)


async def _after_pressing(page: Page, label: str, selector: str) -> str:
    await press(page, label)
    await settle(page)
    return await page.inner_text(selector)


async def test_claim_leads_to_every_affected_operation_and_its_member_is_the_first_of_many_lanes(page, written):
    await load(page, written(*lossy_run([], members=30, victim=29)))
    assert await _after_pressing(page, "Show in the timeline", "#cursor-time") == "2.100 s"
    assert await page.evaluate("skerry.run.lanes[1].name") == "db.29"
    assert await page.evaluate("skerry.layout.lanes[1].floor - skerry.view.scroll < skerry.view.height")
    assert {"violation: no-lost-elements", "#1", "kill db.2", "primary"} <= set(await page.evaluate(PAINTED))
    for label, ms in (("Next", 2100), ("Next", 2300), ("Previous", 2100), ("Previous", 4900), ("Previous", 4700)):
        shown = await _after_pressing(page, f"{label} affected", "#pane-event h2")
        assert shown == f"db.29 add {ms}: ok, affected by the violation"

    assert "n1 became leader" not in await page.text_content("#pane-story")
    await page.get_by_label("Skerry's lanes").check()
    assert "n1 became leader" in await page.text_content("#pane-story")
    assert "n1" in await page.evaluate(PAINTED)
    assert await page.inner_text("#cursor-time") == "4.700 s"
    assert await page.is_hidden("#log")
    assert await _after_pressing(page, "#1", "#affected-count") == f"{len(LOST_MS)} of {len(LOST_MS)} affected"
    assert "n1" not in await page.evaluate(PAINTED)


async def test_merged_log_follows_the_cursor_and_moves_it(page, written):
    await load(page, written(*lossy_run([], text=EVIL)))
    current = await _after_pressing(page, "Show in the timeline", "#log [aria-current=true]")
    assert current.split("\n") == ["2.100", "db.0", f"line 2100 from 10.0.0.1:80‹db.1›{EVIL}"]
    await page.get_by_label("Search the log").press_sequentially("db.2 restart")
    await page.locator("#log-rows button").click()
    await settle(page)
    assert await page.inner_text("#cursor-time") == "7.100 s"
    await page.get_by_role("tab", name="Story").click()
    assert await page.locator(".story button", has_text="db.2 restarted").locator("time").inner_text() == "7.100"
    assert await page.evaluate("window.hacked") is None


async def test_click_on_an_arrow_shows_the_packets_outcome(page, written):
    packets = {
        "open connection, delivered": packet(500, kind="open"),
        "14 bytes, delayed": packet(1000, flight_us=4_500_000, fate="delayed", retransmissions=2),
        "a service: 14 bytes, dropped": packet(2600, target="", flight_us=None, fate="dropped"),
        "connection refused": packet(6500, kind="refuse"),
        "connection reset by the network": packet(7500, source="", kind="reset", is_forged=True),
        "fate unknown": packet(8200, flight_us=None, fate="unknown"),
        "14 bytes, delivered": packet(9000, text=EVIL),
    }
    await load(page, written(*lossy_run(list(packets.values()))) + "#t=0&w=10")
    for text in packets:
        await _click_target(page, text)
        assert text in await page.inner_text("#pane-event h2")
    details = await page.inner_text("#pane-event")
    assert "9.000200 s, after 200 µs ± 1.50 ms" in details
    assert EVIL in details
    await _click_target(page, "delayed")
    assert await _after_pressing(page, "↘ arrival", "#cursor-time") == "5.500 s"
    assert await page.evaluate("window.hacked") is None


async def test_search_finds_a_payload_and_zooms_in_to_its_arrow(page, written):
    packets = [*busy_traffic(5000), packet(7000, text=f"SADD..$2..25..{EVIL}"), packet(7001, text="SADD..$2..26")]
    await load(page, written(*lossy_run(sorted(packets, key=lambda packet: packet.sent_us))) + "#t=0&w=10")
    await page.fill("#find", "sadd 25")
    await page.locator("#pane-found button").click()
    await settle(page)
    assert EVIL in await page.inner_text("#pane-event")
    assert await page.evaluate("skerry.figures.arrows") > 0
    await page.fill("#find", "sadd 26")
    await page.keyboard.press("Enter")
    await settle(page)
    assert await page.inner_text("#cursor-time") == "7.001 s"
    assert await page.evaluate("window.hacked") is None


async def test_links_zoom_into_packets_and_the_page_says_where_it_has_only_counts(page, written, monkeypatch):
    monkeypatch.setattr("chaos.report.pages.packets.PACKETS_MAX", 3500)
    await load(page, written(*lossy_run(busy_traffic(5000))) + "#t=0&w=10.1")
    assert {"counts only", "→ db.1"} <= set(await page.evaluate(PAINTED))
    assert "5,000 packets in view" in await page.inner_text("#status")
    await _click_target(page, "db.1 → db.2")
    assert await page.evaluate("skerry.figures.arrows") > 0
    assert "counts only" not in await page.inner_text("#status")


async def test_first_step_back_in_a_search_goes_to_the_last_match(page, written):
    events = [Event((1 << 40) + (i << 16), "n1", "1", i, 0.0, "note", {"text": "needle"}) for i in range(3)]
    await load(page, written(Trace(events)))
    await page.fill("#find", "needle")
    await type_key(page, "Shift+Enter")
    assert await page.evaluate("skerry.state.picked") == 2


async def test_search_finds_an_operation_once_and_as_it_is_displayed(page, written):
    await load(page, written(*lossy_run([])))
    for query in ("add 2100", "value=2100"):
        await page.fill("#find", query)
        await page.keyboard.press("Enter")
        assert f"1 event with “{query}”" in await page.text_content("#pane-found")
