"""The dashboard's pages in a real browser, mostly in front of a fake cluster."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterator
from unittest.mock import AsyncMock

import pytest
from aiohttp.test_utils import TestServer
from playwright.async_api import Page

from chaos.backends.live import open_backend
from chaos.backends.protocols import Allocation, ApiResponse, WorkloadFault
from chaos.scenario.results import RunResult, write_result
from cluster.faults.effects import LinkEffect
from scheduler.model.features.autoscaling import AutoscalingStatus, Decision, ForecastStatus, MetricStatus, Point
from scheduler.model.networking.routes import Backend, Match, RouteSpec
from scheduler.model.responses.status import StatusResponse
from skerry.dashboard.server import Dashboard
from skerry.dev.control import DevCluster
from skerry.tokens import login_token
from testbed.browser import PageLog, chromium, load, press, shows, tab, type_key, wait_for_script
from testbed.clusters.isolated_cluster import isolated_cluster
from tests.support.clusters.large_cluster import get, large_replica
from tests.support.dashboard import TOKEN, FakeCluster, dashboard
from tests.support.fakes.responses import document_of

pytestmark = pytest.mark.browser

HOSTILE = "<img src=x onerror=alert(1)><b id=injected>"
FORM_FAULTS = (
    ("silence", {"target": "job:db"}, "Link from peer.0 to db.0: silenced"),
    ("isolate", {"target": "job:db", "port": "8000"}, "Link from peer.0 to db.0: port 8000, cut"),
    ("failing-dns", {"target": "job:peer/0"}, "bad DNS"),
)


@pytest.fixture(scope="module")
def browser() -> Iterator[str]:
    with chromium() as address:
        yield address


async def enter(page: Page) -> None:
    await type_key(page, "Enter")


async def test_login_keyboard_and_forms(browser, tmp_path):
    cluster = FakeCluster(tmp_path)
    async with dashboard(cluster, tmp_path) as client, tab(browser) as page:
        log = PageLog(page)
        await load(page, str(client.make_url("/")))
        await shows(page, "Log in to Skerry")
        assert await page.get_by_role("alert").count() == 0
        await page.get_by_label("Login URL or token").fill("wrong")
        await page.get_by_role("button", name="Log in").click()
        await shows(page, "The token is wrong")
        assert cluster.requests == []
        log.errors.clear()  # the 401 responses
        await load(page, str(client.make_url(f"/?token={TOKEN}")))
        await shows(page, "Topology")
        assert TOKEN not in await page.evaluate("location.href")

        await page.evaluate("""document.querySelector('[aria-label^="Link from n1 to n2"]').focus()""")
        await enter(page)
        assert await page.evaluate("document.activeElement.textContent") == "Cut"
        await enter(page)
        await wait_for_script(page, "document.querySelectorAll('.link.bad').length === 2")
        assert sorted(await cluster.active()) == [("n1", "n2"), ("n2", "n1")]
        assert await page.evaluate("document.activeElement.textContent") == "Cut", "a refresh keeps the focus"

        await type_key(page, "f")
        await shows(page, "Inject a fault")
        await page.select_option("[name=fault]", "delay")
        await page.fill("[name=latency]", "soon")
        await press(page, "Inject")
        await shows(page, "is not a duration")
        log.errors.clear()  # the 400 response
        await page.fill("[name=latency]", "70ms")
        await press(page, "Inject")
        await wait_for_script(page, """document.querySelector('[aria-label="Link from n1 to n3: 70 ms"]')""")

        await wait_for_script(page, "!document.querySelector('dialog[open]')")
        await type_key(page, "s")
        await press(page, "Split")
        await wait_for_script(page, "document.querySelectorAll('.faults li').length === 3")
        for key, text in (("2", "Shard owner"), ("5", "minority-leader"), ("6", "No runs yet")):
            await wait_for_script(page, "!document.querySelector('dialog[open]')")
            await type_key(page, key)
            await shows(page, text)
        assert log.errors == []
        assert {url.split("/")[2] for url in log.requests} == {f"127.0.0.1:{client.port}"}


@pytest.mark.root
@pytest.mark.netns
@pytest.mark.slow
async def test_clicks_cut_delay_and_kill_real_allocations(tmp_path):
    service = {"command": ["python3", "-m", "http.server"], "terminationGracePeriodSeconds": 0, "minReadySeconds": 0}
    service |= {"ports": [{"containerPort": 8000}], "readinessProbe": {"tcpSocket": {"port": 8000}, "periodSeconds": 1}}
    jobs = [
        service | {"name": "peer", "replicas": 2},
        service | {"name": "db"},
        {"name": "setup", "kind": "batch", "command": ["true"]},
    ]
    (tmp_path / "shop.yaml").write_text("\n---\n".join(map(json.dumps, jobs)))

    async def reaches_db(source: str) -> bool:
        program = "import socket; socket.create_connection(('db', 8000), 1)"
        return (await asyncio.to_thread(running.run, "exec", source, "--", "python3", "-c", program)).returncode == 0

    def drawn(label: str) -> str:
        return f"""document.querySelector('[aria-label^="{label}"]')"""

    async def click(label: str, action: str) -> None:
        await press(page, label)
        await press(page, action)

    with isolated_cluster(tmp_path, agents=2, node_namespaces=False) as running, chromium() as browser:
        running.json("run", str(tmp_path / "shop.yaml"), "--app=shop", "--wait")
        cluster = DevCluster(running.info)
        async with (
            open_backend(cluster) as backend,
            TestServer(Dashboard(cluster, backend, tmp_path, {}).application()) as server,
            tab(browser, height=1300) as page,
        ):
            log = PageLog(page)
            await load(page, f"{server.make_url('/')}?token={login_token(cluster.token)}#/jobs")
            await press(page, "shop")
            await click("Link from peer.0 to db.0", "Cut")
            await wait_for_script(page, drawn("Link from db.0 to peer.0: cut"))
            assert await page.locator(".topology .name").all_text_contents() == ["db", "peer.0", "peer.1"]
            assert await asyncio.gather(reaches_db("peer.0"), reaches_db("peer.1")) == [False, True]
            await press(page, "Heal the selection")
            await wait_for_script(page, drawn("Link from db.0 to peer.0: healthy"))
            assert await reaches_db("peer.0")

            application = page.url
            for fault, fields, mark in FORM_FAULTS:
                await page.goto(application.partition("#")[0] + "#/")
                await page.click("[data-key=f]")
                await page.select_option("[name=fault]", fault)
                for name, value in fields.items():
                    await page.fill(f"dialog [name={name}]", value)
                await page.click("dialog [type=submit]")
                await page.wait_for_selector(".faults button")
                await page.goto(application)
                is_marked = f"document.querySelector('.topology').outerHTML.includes('{mark}')"
                await wait_for_script(page, is_marked)
                assert await reaches_db("peer.0") == (fault == "silence")
                await press(page, "Heal all")
                await wait_for_script(page, f"!{is_marked}")

            await press(page, "peer")  # a job's page draws its whole application
            await shows(page, "Placement")
            await click("Allocation db.0", "Delay its links by")
            await wait_for_script(page, drawn("Link from peer.0 to db.0: 100 ms"))
            await click("Allocation peer.1", "Kill")
            await wait_for_script(page, drawn("Allocation peer.1: killed"))
            await press(page, "Heal all")
            await wait_for_script(page, drawn("Allocation peer.1: running"))
            await wait_for_script(page, "!document.querySelector('.link.bad, .link.warn')")
            assert log.errors == []


@pytest.mark.slow
async def test_large_experiment_is_a_grid_that_shows_the_faults_of_other_clients(browser, tmp_path):
    cluster, agents, run = FakeCluster(tmp_path), AsyncMock(), "c0a1b2c3f"
    jobs = [{"job": f"{run}/{name}", "state": "running", "counts": {}} for name in ("api", "db")]
    cluster.documents["/v1/jobs"] = {"jobs": jobs}
    ids = [*(f"{run}/api.{index}" for index in range(40)), f"{run}/db.0", "default/other.0"]
    agents.allocations.return_value = [Allocation(id, "a1", 0, "10.0.0.2", "running") for id in ids]
    agents.active.return_value = [
        WorkloadFault("cli-f1", "network", ((ids[0], ids[1]),), LinkEffect(cut=True)),
        WorkloadFault("cli-f2", "kill", allocations=(ids[39],)),
    ]
    async with dashboard(cluster, tmp_path, agents) as client, tab(browser) as page:
        log = PageLog(page)
        await load(page, f"{client.make_url('/')}?token={TOKEN}#/jobs")
        await press(page, f"experiment {run}")
        await shows(page, "32 of 41 allocations")
        assert (await page.locator(".member b").all_text_contents())[-3:] == ["api.29", "api.39", "db"]
        await page.locator(".member").first.focus()
        await type_key(page, "ArrowRight")
        assert await page.evaluate("document.activeElement.ariaLabel") == "Link from api.0 to api.1: cut"
        for key in ("Enter", "Tab", "Enter"):  # select it, pass Cut, and press Heal
            await type_key(page, key)
        await shows(page, "This fault comes from outside")
        jobs.clear()
        await shows(page, "no longer running")
        assert log.errors == []


async def test_relayed_routes_are_drawn_for_the_leader_or_the_selection(browser, tmp_path):
    cluster = FakeCluster(tmp_path)
    for name, other in (("n1", "n3"), ("n3", "n1")):
        row = next(row for row in cluster.views[name]["replicas"] if row["id"] == name)
        row |= {"topology": "mesh", "routes": [{"to": other, "via": ["n2"], "round_trip_ms": 2.5, "direct": False}]}
    drawn = "[...document.querySelectorAll('.route')].map((route) => route.dataset.path).join()"
    async with dashboard(cluster, tmp_path) as client, tab(browser) as page:
        log = PageLog(page)
        await load(page, str(client.make_url(f"/?token={TOKEN}")))
        await shows(page, "mesh topology, 2 relayed")
        assert await page.evaluate(drawn) == "n1 n2 n3"
        await page.evaluate("""document.querySelector('[aria-label^="Link from n3 to n1"]').focus()""")
        await enter(page)
        await shows(page, "via n2, 2.5 ms round trip")
        assert await page.evaluate(drawn) == "n3 n2 n1"
        assert log.errors == []


async def test_nodes_page_shows_sites_and_the_reason_for_each_move(browser, tmp_path):
    cluster = FakeCluster(tmp_path)
    move = {"allocation": "default/web.1", "source": "a1", "target": "a2", "reason": "to empty a1, which was at 4% CPU"}
    policy = {"strategies": ["defragment", "consolidate"], "max_moves": 5, "cooldown_seconds": 60}
    cluster.documents["/v1/pools"] = {"pools": [{"pool": "web", "rebalance": policy, "last_round": {"moves": [move]}}]}
    why = "100% of the nodes are in use, at 12% CPU, the busiest at 20%; values: scale 0.31, binpack 0.12, spread -0.40"
    decision = {
        "time_ms": 1e12,
        "mode": "active",
        "action": "scale",
        "outcome": "moving 1 allocation(s)",
        "reason": why,
    }
    learned = {"mode": "active", "pool": "web", "interval_seconds": 300, "decisions": [decision]}
    cluster.documents["/v1/scheduler"] = {"profile": "binpack", "learned": learned}
    north = {"site": "north", "nodes": ["a1"], "grams_per_kwh": 41.2, "latency_ms": {"america": 95, "europe": 15}}
    west = {"site": "west", "nodes": [], "grams_per_kwh": None, "measured_ms": 1, "latency_ms": {}}
    cluster.documents["/v1/sites"] = {"sites": [north, west]}
    async with dashboard(cluster, tmp_path) as client, tab(browser) as page:
        await load(page, str(client.make_url(f"/?token={TOKEN}")))
        await shows(page, "n1")
        await page.evaluate("location.hash = '#/nodes'")
        await shows(page, move["reason"])
        for text in (why, "41 g CO2/kWh", "europe 15 ms, america 95 ms", "stale"):
            await shows(page, text)


async def test_job_page_shows_drivers_and_migrations_and_reports_broken_responses(browser, tmp_path):
    allocation = {"id": "default/web.0", "state": "running", "ready": True, "node": "a2", "driver": "gvisor"}
    migration = {"allocation": "default/web.0", "source": "a1", "destination": "a2", "began_ms": 0, "live": True}
    migrations = [
        migration | {"phase": "succeeded", "method": "checkpoint", "downtime_ms": 412},
        migration | {"phase": "failed", "error": "the connection broke"},
    ]
    rival = {"node": "a3", "score_percent": 80.5, "cpu_free_percent": 70, "memory_free_percent": 60, "peers": 1}
    placement = {"allocation": "default/web.0", "node": "a2", "placed_ms": 0, "decided_by": "n1"}
    placement |= {"why": "ranked first of 2 nodes", "compared": [rival]}
    cluster = FakeCluster(tmp_path)
    cluster.documents = {
        "/v1/jobs/default/web": {"job": "default/web", "counts": {}, "allocations": [allocation]},
        "/v1/explain/default/web": {"reason": "placed", "counts": {"replicas": 11}, "placements": [placement]},
        "/v1/migrations/default/web": {"migrations": migrations},
    }
    async with dashboard(cluster, tmp_path) as client, tab(browser) as page:
        log = PageLog(page)
        await load(page, str(client.make_url(f"/?token={TOKEN}#/jobs/default/web")))
        for text in ("gvisor", "checkpoint", "paused for 412 ms", "the connection broke"):
            await shows(page, text)
        for text in ("Ranked first of 2 nodes.", "a3: score 80.5%, 70% of CPU", "only for the first 10 allocations"):
            await shows(page, text)
        assert log.errors == []

        await page.route("**/restart", lambda route: route.fulfill(body='{"job": "default/web", "provis'))
        await press(page, "Restart")
        await press(page, "Restart job")
        await shows(page, "Outcome unknown")
        del cluster.documents["/v1/explain/default/web"]["reason"]
        await shows(page, "This page cannot be shown")


async def test_untrusted_text_and_reports_cannot_run_in_the_page(browser, tmp_path):
    cluster = FakeCluster(tmp_path)
    job = {"job": "default/web", "kind": HOSTILE, "command": [HOSTILE], "counts": {"running": 0}}
    job["allocations"] = [{"id": "default/web.0", "node": "a1"}]
    line = {"t": 0, "allocation": "default/web.0", "stream": "stdout", "text": f"log {HOSTILE}"}
    cluster.documents = {
        "/v1/jobs/default/web": job,
        "/v1/explain/default/web": {"reason": HOSTILE},
        "/v1/logs/default/web": {"lines": [line], "cursor": "", "current": True},
    }
    run = tmp_path / "version=7.2+fix"  # the page must accept every name that the server does
    run.mkdir()
    write_result(run, RunResult(HOSTILE, "pass", (), (), {}, {}, ""))
    (run / "report.html").write_text("""<body><script>
      try { document.body.append(localStorage.getItem('skerry-token')); } catch { document.body.append('denied'); }
      document.documentElement.dataset.ready = 'yes';</script>""")
    async with dashboard(cluster, tmp_path) as client, tab(browser) as page:
        await load(page, str(client.make_url(f"/?token={TOKEN}#/jobs/default/web")))
        await shows(page, HOSTILE)
        await press(page, "Logs")
        await page.fill("[type=search]", "<img")
        await shows(page, f"log {HOSTILE}")
        assert await page.evaluate("document.querySelector('#injected')") is None
        parse = f"try {{ document.body.innerHTML = {json.dumps(HOSTILE)}; }} catch (error) {{ error.name }}"
        assert await page.evaluate(parse) == "TypeError"
        await page.evaluate(f"location.hash = '#/runs/{run.name}'")
        await shows(page, f"Runs / {HOSTILE}")
        await load(page, await page.evaluate("document.querySelector('iframe').src"))
        await shows(page, "denied")


@pytest.mark.slow
async def test_long_and_coloured_log_lines_are_searched_within_limits(browser, tmp_path):
    line = {"t": 0, "allocation": "default/web.0", "stream": "stdout"}
    texts = ["x" * 16_000] * 300 + ["\x1b[1;31mERROR\x1b[0m: " + "z" * 1000]
    logs = {"lines": [line | {"text": text} for text in texts], "cursor": "", "current": True}
    cluster = FakeCluster(tmp_path)
    cluster.documents = {
        "/v1/jobs/default/web": {"job": "default/web", "allocations": [{"id": "default/web.0", "node": "a1"}]},
        "/v1/logs/default/web": logs,
    }
    async with dashboard(cluster, tmp_path) as client, tab(browser) as page:
        await load(page, str(client.make_url(f"/?token={TOKEN}#/jobs/default/web/logs")))
        await page.wait_for_selector(".log")
        logs["lines"] = []
        assert await page.evaluate("document.querySelector('.log').textContent.length") < 250_000
        await shows(page, "older lines are not searched")
        await page.fill("[type=search]", "z")
        await shows(page, "ERROR: " + "z" * 1000)
        assert 0 < await page.locator("mark").count() < 100


async def test_routes_lead_to_a_job_with_its_charts_and_scaling_decisions(browser, tmp_path):
    now_ms = int(time.time()) * 1000
    points = tuple(
        Point(now_ms - 2000 * age, 2, 2, load, 18.0, load, 0.0, 1.0, 0)
        for age, load in ((4, 5.0), (3, 9.0), (2, None), (1, 12.0), (0, 17.0))
    )
    status = AutoscalingStatus(
        job="default/web", enabled=True, replicas=2, max_replicas=9, reason="steady", series=points,
        metrics=(MetricStatus("requests", "requests/s", 17.0, 10.0, ""),),
        forecast=ForecastStatus("poor", 0.42, 0.3, 5, ((now_ms - 5000, 12.0),), ((now_ms, 18.0),)),
        decisions=(Decision(now_ms, 2, 1, 2, HOSTILE),),
    )  # fmt: skip
    job = {"job": "default/web", "counts": {}, "allocations": [], "autoscaling": {"maxReplicas": 9}}
    spec = RouteSpec(name="shop", match=Match(hosts=("shop.example.com",)), backends=(Backend(service="web"),))
    route = {"route": spec.id, "spec": spec, "backends": [{"service": "web", "percent": 100, "ready": 2}]}
    cluster = FakeCluster(tmp_path)
    cluster.documents = {
        "/v1/routes": {"routes": [route | {"warnings": []}]},
        "/v1/jobs": {"jobs": [job]},
        "/v1/jobs/default/web": job,
        "/v1/jobs/default/web/autoscaling": status,
        "/v1/explain/default/web": {"reason": "placed"},
        "/v1/migrations/default/web": {"migrations": []},
    }
    async with dashboard(cluster, tmp_path) as client, tab(browser) as page:
        log = PageLog(page)
        await load(page, str(client.make_url(f"/?token={TOKEN}#/routes")))
        await shows(page, "shop.example.com/")
        await page.locator("td a").first.click()
        for text in ("P95 error 42%", "measured 17", "capacity 20", "errors/s 0", "History and forecast", HOSTILE):
            await shows(page, text)
        paths = await page.evaluate("[...document.querySelectorAll('.series')].map((path) => path.getAttribute('d'))")
        assert all(path and "NaN" not in path for path in paths)
        measured = await page.evaluate("document.querySelector('.series.series-0').getAttribute('d')")
        assert measured.count("M") == 2, "a missing measurement is a gap"
        assert await page.evaluate("document.querySelector('.mark').textContent") == f"1 → 2: {HOSTILE}"
        assert log.errors == []

        del cluster.documents["/v1/jobs/default/web/autoscaling"]
        await wait_for_script(page, "document.querySelector('[aria-label=Autoscaling] [role=alert]')")
        await shows(page, "Placement")


class LargeCluster(FakeCluster):
    """Serves the reads of a real replica that has more than a page of everything."""

    def __init__(self, trace, replica):
        super().__init__(trace)
        self.replica, self.largest_bytes = replica, 0

    async def request(self, replica, path, *, body=None, timeout_s):
        response = await get(self.replica, path)
        self.largest_bytes, document = max(self.largest_bytes, len(response.body)), json.loads(response.body)
        if path.startswith("/v1/status"):
            view = document_of(StatusResponse, **self.views[replica])
            document = view | {key: document[key] for key in ("nodes", "node_counts", "next_token")}
        return ApiResponse(response.status, document)


@pytest.fixture
def large_cluster(tmp_path):
    return LargeCluster(tmp_path, large_replica(tmp_path))


@pytest.mark.slow
async def test_large_cluster_is_shown_in_pages(browser, large_cluster, tmp_path):
    async def search(text: str) -> None:
        await page.fill("[type=search]", text)

    async def visit(name: str, text: str) -> None:
        await page.evaluate(f"location.hash = '#/{name}'")
        await shows(page, text)
        assert await page.evaluate("document.querySelectorAll('*').length") < 6000

    async with dashboard(large_cluster, tmp_path) as client, tab(browser) as page:
        log = PageLog(page)
        await load(page, str(client.make_url(f"/?token={TOKEN}")))
        await visit("cluster", "0 of 1,050 ready")
        await shows(page, "shard of")
        await shows(page, "more nodes")
        await visit("nodes", "200 nodes on page 1, of 1,050")
        await press(page, "Next")
        await shows(page, "x299")
        await search("x104")
        await shows(page, "11 nodes, of 1,050")
        await visit("jobs", "200 jobs on page 1")
        await search("x999/")
        await shows(page, "x999/api")
        await visit("jobs/default/web", "first 200 of 1,050")
        await shows(page, "of 1,050 nodes")
        await visit("routes", "200 routes on page 1")
        assert log.errors == []
    assert large_cluster.largest_bytes < 1 << 19


@pytest.mark.slow
async def test_search_is_started_from_a_scenario_and_shows_its_finding(browser, tmp_path):
    (tmp_path / "scenarios").mkdir()
    scenario = 'name = "calm"\nduration = "3s"\nload.jobs = 2\nexpect.budget.elections = 0'
    (tmp_path / "scenarios" / "calm.toml").write_text(scenario)
    async with dashboard(FakeCluster(tmp_path), tmp_path) as client, tab(browser) as page:
        log = PageLog(page)
        await load(page, str(client.make_url(f"/?token={TOKEN}#/scenarios")))
        await page.click('[aria-label="Search calm"]')
        await page.select_option("[name=backend]", "sim")
        await page.fill("[name=max_faults]", "1")
        await page.click("dialog [type=submit]")
        await page.click("text=Open the search")
        await page.wait_for_selector("iframe.report", timeout=120_000)
        await shows(page, "elections fails with 1 fault")
        await shows(page, "keep_majority = true")
        await type_key(page, "7")
        await shows(page, "1 search")
        assert log.errors == []
