"""The actions of the job and node pages, with real clicks on one real cluster."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest
from aiohttp.test_utils import TestServer
from playwright.async_api import Page, Route

from chaos.backends.live import open_backend
from scheduler.jobspec.resolve import load_job, resolve_object
from skerry.client.client import Client
from skerry.dashboard.server import Dashboard
from skerry.dev.control import DevCluster
from skerry.tokens import login_token
from testbed.browser import PageLog, chromium, load, press, shows, tab, wait_for_script
from testbed.clusters.dev_cluster import CliCluster
from testbed.polling import eventually

pytestmark = [pytest.mark.browser, pytest.mark.root]

REFUSED = re.compile(r"Failed to load resource: (.* status of (403|409|50[34])|net::ERR_FAILED)")
"""Chromium itself logs every request that fails."""


@pytest.fixture(scope="module")
def browser() -> Iterator[str]:
    with chromium() as address:
        yield address


@pytest.fixture(scope="module")
def dev(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Any]]:
    running = CliCluster(tmp_path_factory.mktemp("dev") / "cluster")
    try:
        yield running.start("--replicas", "3", "--agents", "2", "--no-gateway")
    finally:
        running.json("dev", "stop")


@pytest.fixture
async def client(dev) -> AsyncIterator[Client]:
    async with Client(directory=dev["dir"]) as opened:
        yield opened


@contextlib.asynccontextmanager
async def visit(browser: str, dev: dict[str, Any], path: str, *, refusals: bool = False) -> AsyncIterator[Page]:
    """Open a page, and check that it logs no error. With `refusals`, requests may fail."""
    async with tab(browser) as page:
        log = PageLog(page)
        await load(page, f"{dev['ui_url']}#/{path}")
        yield page
        assert [error for error in log.errors if not (refusals and REFUSED.match(error))] == []


def service(name: str, **fields: Any) -> dict[str, Any]:
    script = 'echo "says $WORD (1+1)"; echo oops >&2; exec sleep 600'
    defaults = {"command": ["/bin/sh", "-c", script], "env": {"WORD": "one"}, "replicas": 1}
    return {"name": name, "minReadySeconds": 0, "terminationGracePeriodSeconds": 0, **defaults, **fields}


async def confirm(page: Page, action: str, verb: str, result: str) -> None:
    await press(page, action)
    await page.wait_for_selector("dialog[open]")
    await press(page, verb)
    await shows(page, result)


async def lose_response(route: Route) -> None:
    await route.fetch()
    await route.abort()


async def log_is(page: Page, *texts: str) -> None:
    lines = "[...document.querySelectorAll('.log > div > div')].map((line) => line.innerText.replace(/^.*?:\\S+ /, ''))"
    await wait_for_script(page, f"{lines}.sort().join() === {json.dumps(','.join(texts))}")


@pytest.mark.slow
async def test_job_is_scaled_promoted_rolled_back_restarted_and_stopped(browser, dev, client):
    job = service("web", strategy={"canary": 1}, resources={"requests": {"cpu": "100m"}})
    await client.jobs.submit(job)
    async with visit(browser, dev, "jobs/default/web") as page:
        await press(page, "Scale")
        await page.fill("[name=replicas]", "2")
        await press(page, "Scale job")
        await shows(page, "2 of 2")
        await shows(page, "requested 200")
        assert "NaN" not in await page.locator("[aria-label=Usage]").inner_html()

        await client.jobs.submit(job | {"replicas": 2, "env": {"WORD": "two"}})
        await press(page, "Versions")
        for text in ("env.WORD: one", "+ env.WORD: two", "Rollout of revision 3", "The canaries are ready"):
            await shows(page, text)
        assert [allocation.version for allocation in (await client.jobs.get("web")).allocations].count(3) == 1
        await confirm(page, "Promote", "Promote canaries", "Promoted version 3")
        await wait_for_script(page, "!document.body.innerText.includes('Rollout of')")

        await press(page, "Roll back to version 1")
        await page.wait_for_selector("dialog[open] ins")
        assert await page.locator("dialog ins").all_inner_texts() == ["+ env.WORD: one"]
        await press(page, "Roll back")
        await shows(page, "back to version 1, as version 4")
        assert (await client.jobs.history("web")).revisions[0].changes[0].after == "one"

        await press(page, "Restart")
        await press(page, "Cancel")
        await confirm(page, "Restart", "Restart job", "Restarting default/web as version 5")
        assert (await client.jobs.history("web")).revisions[0].restarted

        await press(page, "Specification")
        await shows(page, "replicas: 2")
        shown = load_job(await page.inner_text(".specification"), format="yaml")
        assert shown == resolve_object(job | {"replicas": 2})
        await press(page, "Events")
        await confirm(page, "Stop", "Stop job", "stop requested")
        assert await page.get_by_text("version 2 submitted: scaled").count() == 1


@pytest.mark.slow
async def test_logs_are_searched_by_container_allocation_and_stream(browser, dev, client):
    helper = {"name": "helper", "command": ["/bin/sh", "-c", "echo helps; exec sleep 600"]}
    await client.jobs.submit(service("pod", replicas=2, containers=[helper]))

    async def is_ready() -> bool:
        return (await client.jobs.get("pod")).counts.ready == 2

    await eventually(is_ready, "pod is ready", pause_s=0.05)
    async with visit(browser, dev, "jobs/default/pod") as page:
        await shows(page, "helper: running")
        await press(page, "Logs")
        await page.get_by_label("Search the logs").fill("ONE (1+")
        await log_is(page, "pod.0 says one (1+1)", "pod.1 says one (1+1)")
        assert await page.locator("mark").first.inner_text() == "one (1+"
        await page.get_by_label("Search the logs").fill("")
        await page.get_by_label("Stream").select_option("stderr")
        await page.get_by_label("Allocation").select_option("pod.1")
        await log_is(page, "pod.1 oops")
        await page.get_by_label("Stream").select_option("stdout")
        await page.get_by_label("Container").select_option("helper")
        await log_is(page, "pod.1 helps")

        await client.jobs.submit(service("pod", replicas=2, containers=[helper | {"command": ["/bin/sleep", "600"]}]))

        async def is_replaced() -> bool:
            return await is_ready() and (await client.jobs.get("pod")).allocations[1].attempt == 2

        await eventually(is_replaced, "pod.1 is replaced", pause_s=0.05)
        await page.get_by_label("Previous run").check()
        await log_is(page, "pod.1 helps")
        await page.get_by_label("Previous run").uncheck()
        await shows(page, "No output yet")
    await client.jobs.stop("pod")


async def test_read_only_token_sees_no_values_and_changes_nothing(browser, dev, client, tmp_path):
    helper = {"name": "helper", "command": ["/bin/true"], "env": {"KEY": "classified"}}
    for word in ("classified-1", "classified-2"):
        await client.jobs.submit(service("private", replicas=0, env={"WORD": word}, containers=[helper]))
    cluster = DevCluster(dev)
    cluster.token = (await client.tokens.create("viewer", scope="read")).token
    async with (
        open_backend(cluster) as backend,
        TestServer(Dashboard(cluster, backend, tmp_path, {}).application()) as server,
    ):
        own = {"ui_url": f"{server.make_url('/')}?token={login_token(cluster.token)}"}
        async with visit(browser, own, "jobs/default/private", refusals=True) as page:
            for name, text in (("Specification", "KEY: (hidden)"), ("Versions", "+ env.WORD: (hidden)")):
                await press(page, name)
                await shows(page, text)
                assert "classified" not in await page.content()
            await confirm(page, "Restart", "Restart job", "Nothing was changed")
            await press(page, "Cancel")
            await page.evaluate("location.hash = '#/nodes/a1'")
            await confirm(page, "Drain", "Drain node", "Nothing was changed")


async def test_node_is_cordoned_drained_and_uncordoned(browser, dev, client):
    async with visit(browser, dev, "nodes/a1") as page:
        await confirm(page, "Cordon", "Cordon node", "a1 is cordoned")
        assert (await client.nodes.get("a1")).state == "cordoned"
        await client.jobs.submit(service("mover"))
        await page.evaluate("location.hash = '#/nodes/a2'")
        await shows(page, "default/mover.0")
        await confirm(page, "Drain", "Drain node", "1 allocation not ready elsewhere yet")
        await confirm(page, "Uncordon", "Uncordon node", "a2 is uncordoned")
        await shows(page, "attempt 2 placed on a2")
        assert (await client.nodes.get("a2")).state == "ready"
    await client.nodes.cordon("a1", on=False)


@pytest.mark.slow
async def test_refusals_and_unknown_outcomes_are_told_apart_and_a_retry_applies_once(browser, dev, client):
    await client.jobs.submit(service("idle", replicas=0))
    async with visit(browser, dev, "jobs/default/idle/versions", refusals=True) as page:
        await page.route("**/restart", lose_response, times=1)
        await confirm(page, "Restart", "Restart job", "Outcome unknown")
        await press(page, "Restart job")
        await shows(page, "Restarting default/idle as version 2")

        await press(page, "Scale")
        await page.route("**/scale", lose_response, times=2)
        for replicas in ("1", "0", "1"):
            await page.fill("[name=replicas]", replicas)
            await press(page, "Scale job")
            await wait_for_script(page, "!document.querySelector('dialog [aria-busy]')")
            assert (await client.jobs.get("idle")).replicas == int(replicas)
        await shows(page, "Scaling default/idle to 1 replica")

        await press(page, "Scale")
        await client.jobs.stop("idle")
        await press(page, "Scale job")
        await shows(page, "Nothing was changed: default/idle is stopped")


@pytest.mark.slow
async def test_rollback_does_only_what_its_form_showed(browser, dev, client):
    for word in ("one", "two"):
        await client.jobs.submit(service("moving", replicas=0, env={"WORD": word}))
    async with visit(browser, dev, "jobs/default/moving/events", refusals=True) as page:
        await press(page, "Roll back")
        await shows(page, "env.WORD: two")
        await client.jobs.submit(service("moving", replicas=0, env={"WORD": "three", "EMPTY": ""}, egress=[]))
        await press(page, "Roll back")
        for text in ("Nothing was changed", "env.WORD: three", 'env.EMPTY: ""', "egress: []"):
            await shows(page, text)
        await client.jobs.stop("moving")
        await press(page, "Roll back")
        await shows(page, "A rollback starts it again")
        assert (await client.jobs.get("moving")).state == "stopped"

        await page.route("**/rollback", lose_response, times=1)
        await press(page, "Roll back")
        await shows(page, "Outcome unknown")
        await press(page, "Roll back")
        await shows(page, "back to version 1, as version 4")


@pytest.mark.slow
async def test_picture_shows_the_fenced_copy_of_an_isolated_node_beside_its_replacement(browser, dev, client):
    await client.jobs.submit(service("fenced", on_disconnect="stop"))
    async with visit(browser, dev, "cluster") as page:
        copy = page.locator(".node:has(.copy.running[data-copy='default/fenced.0'])")
        node = await copy.get_attribute("data-id")
        await press(page, f"Node {node}")
        await page.get_by_role("button", name="Isolate", exact=True).click()
        await page.wait_for_selector(f".side [data-id={node}] .copy.fenced[data-copy='default/fenced.0']")
        await page.wait_for_selector(f"[data-id={node}] .copy.fenced.unexpected")
        assert await copy.get_attribute("data-id") != node
        await press(page, "Heal all")
        await wait_for_script(page, "!document.querySelector('.node .copy.fenced')")
        await page.click("[data-copy='default/fenced.0']")
        await shows(page, "Placement")


@pytest.mark.slow
async def test_load_stays_out_of_the_job_list(browser, dev, client):
    async with visit(browser, dev, "cluster") as page:
        await press(page, "Start load")

        async def has_load() -> bool:
            return bool((await client.jobs.list(prefix="default/load")).jobs)

        await eventually(has_load, "the load has a job", pause_s=0.05)
        await press(page, "Jobs")
        await shows(page, "Show the load generator")
        assert "load0-" not in await page.inner_text("main")
        await page.get_by_label("Show the load generator").check()
        await shows(page, "load0-")

        async def is_purged() -> bool:
            return not await has_load()

        await press(page, "Cluster")
        await press(page, "Stop load")
        await eventually(is_purged, "the load's jobs are gone", 60, pause_s=0.05)


@pytest.mark.slow
async def test_main_page_names_a_crash_loop_and_a_stalled_rollout(browser, dev, client):
    await client.jobs.submit(service("crashes", command=["/bin/false"]))
    stalls = service("stalls", replicas=2, progressDeadlineSeconds=3)
    await client.jobs.submit(stalls)
    async with visit(browser, dev, "jobs/default/stalls") as page:
        await shows(page, "running")
        await client.jobs.submit(stalls | {"readinessProbe": {"exec": {"command": ["/bin/false"]}}})
    async with visit(browser, dev, "") as page:
        await shows(page, "The rollout of stalls has stalled")
        await shows(page, "crashes has had no ready allocation for", limit_s=30)
        await shows(page, "Healthy")
    for name in ("crashes", "stalls"):
        await client.jobs.stop(name)


@pytest.mark.slow
async def test_without_a_quorum_a_change_is_provisional_or_fails(browser, dev, client):
    await client.jobs.submit(service("strong", replicas=0))
    await client.jobs.submit(service("either", replicas=0, consistency="available"))
    async with visit(browser, dev, "cluster", refusals=True) as page:
        await press(page, "Split")
        await page.get_by_label("n1 on side A").check()
        await page.get_by_label("n2 on side B").check()
        await page.get_by_label("n3 on side C").check()
        await press(page, "Split")
        await page.evaluate("location.hash = '#/jobs/default/either/versions'")
        await shows(page, "The cluster has no quorum")
        await press(page, "Scale")
        await page.fill("[name=replicas]", "1")
        await press(page, "Scale job")
        await shows(page, "accepted provisionally")
        await page.evaluate("location.hash = '#/jobs/default/strong/versions'")
        await shows(page, "Jobs / default/strong")
        await confirm(page, "Scale", "Scale job", "Nothing was changed")
        await press(page, "Cancel")
        await press(page, "Cluster")
        await press(page, "Heal all")
        await shows(page, "All faults are healed")
