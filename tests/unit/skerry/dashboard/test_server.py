"""The dashboard's API, in front of a fake cluster."""

from __future__ import annotations

import asyncio
import contextlib
import io
import socket

import aiohttp
import pytest
from yarl import URL

from chaos.backends.protocols import LiveBackend
from chaos.faults.registry import FAULTS
from chaos.faults.steps import Step
from chaos.scenario.results import RunResult, write_result
from chaos.scenario.schema import fault_schedule, parse_scenario
from cluster.sharding import SPACE, position, ring_of
from skerry.cli.main import run
from skerry.dashboard import monitor, server
from skerry.dashboard.manual import Injected, LoadSample, sample, scenario_text
from skerry.dashboard.server import BODY_BYTES_MAX
from skerry.errors import Unreachable, UsageError
from skerry.tokens import sign
from tests.support.dashboard import API_TOKEN, TOKEN, FakeCluster, dashboard
from tests.support.scenarios import load_scenario

ISOLATE = {"fault": "isolate", "target": "leader"}


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(monitor, "WAIT_S", 60.0)  # a loaded machine must not make a snapshot incomplete
    return FakeCluster(tmp_path / "trace")


@pytest.fixture
async def client(cluster, tmp_path):
    async with dashboard(cluster, tmp_path / "runs") as made:
        yield made


async def call(client, path, body=None, status=200):
    response = await client.request("GET" if body is None else "POST", f"/api/{path}", json=body)
    assert response.status == status, await response.text()
    return await response.json(content_type=None)


async def state_when(client, condition):
    async with asyncio.timeout(120):
        while not condition(state := await call(client, "state")):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    return state


def path_of(route):
    action = "drain" if "{node}" in route.resource.canonical else "stop"
    names = {"job": "default/web", "node": "a1", "application": "a/b", "name": "main.js"}
    return route.resource.canonical.format(id="x", signature=sign(TOKEN, "x"), index=0, action=action, **names)


def make_run(directory):
    directory.mkdir(parents=True)
    write_result(directory, RunResult("demo", "pass", (), (), {}, {}, ""))
    (directory / "report.html").write_text("the report")


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Authorization": ""}, 401),
        ({"Authorization": "Bearer wröng"}, 401),
        ({"Authorization": f"Bearer {API_TOKEN}"}, 401),
        ({"Origin": "http://evil.example"}, 403),
        ({"Origin": "http://127.0.0.1:1"}, 403),
        ({"Origin": "null"}, 403),
        ({"Sec-Fetch-Site": "same-site"}, 403),
        ({"Host": "evil.example", "Origin": "http://evil.example"}, 403),
        ({"Host": "127.0.0.1.evil.example:80"}, 403),
    ],
)
async def test_no_route_acts_without_the_token_or_for_another_origin(client, cluster, headers, status):
    routes = [route for route in client.app.router.routes() if route.resource.canonical.startswith("/api/")]
    assert len(routes) > 20
    for route in routes:
        path = path_of(route)
        response = await client.request(route.method, path, json=ISOLATE, headers=headers)
        assert response.status == status, path
        assert "Access-Control-Allow-Origin" not in response.headers
    assert (cluster.requests, cluster.link_faults) == ([], {})


async def test_no_route_serves_a_foreign_host(client):
    for route in client.app.router.routes():
        assert (await client.request(route.method, path_of(route), headers={"Host": "evil.example"})).status == 403


async def test_a_dashboard_without_the_bootstrap_token_only_forwards_to_the_api(client, cluster, tmp_path):
    make_run(tmp_path / "runs" / "x")
    cluster.token = "skerry_7_issued"
    allowed = {"", "assets", "state", "ring", "nodes", "pools", "sites", "scheduler", "jobs", "applications", "routes"}
    allowed.add("chaos")  # the picture's static files
    for route in client.app.router.routes():
        path = path_of(route)
        if path.removeprefix("/api").split("/")[1] not in allowed:
            assert (await client.request(route.method, path, json=ISOLATE)).status == 403, path
    assert (cluster.requests, cluster.link_faults) == ([], {})
    for path in ("/", "/assets/main.js", "/api/state"):
        assert (await client.get(path)).status == 200
    for path in ("/api/jobs/default/web/stop", "/api/nodes/a1/drain"):
        assert (await client.post(path, json={})).status == 200


async def test_page_has_a_strict_policy_sets_no_cookie_and_does_not_poll(client, cluster):
    response = await client.get(f"/?token={TOKEN}", headers={"Authorization": ""})
    policy = response.headers["Content-Security-Policy"]
    assert response.status == 200
    assert "frame-ancestors 'none'" in policy
    assert "unsafe" not in policy
    assert "Set-Cookie" not in response.headers
    assert cluster.requests == []
    assert (await client.get("/", headers={"Host": "evil.example"})).status == 403


@pytest.mark.parametrize(
    ("data", "status"),
    [(b" " * (BODY_BYTES_MAX + 1), 413), (b"{", 400), (b"[]", 400), (b'{"fault": "\xff"}', 400), (b"[" * 100_000, 400)],
    ids=["large", "truncated", "list", "not-utf-8", "nested"],
)
async def test_bad_bodies_are_rejected(client, data, status):
    assert (await client.post("/api/faults", data=io.BytesIO(data))).status == status


async def test_report_needs_its_own_signature_and_is_sandboxed(client, tmp_path):
    make_run(tmp_path / "runs" / "one")
    make_run(tmp_path / "runs" / "two")
    two, one = (await call(client, "runs"))["runs"]
    response = await client.get(one["report_url"], headers={"Authorization": ""})
    assert await response.text() == "the report"
    assert response.headers["Content-Security-Policy"].startswith("sandbox allow-scripts;")
    assert (await client.get(two["report_url"].replace("/two", "/one"))).status == 403


async def test_paths_cannot_leave_their_directory(client, tmp_path):
    make_run(tmp_path / "secret")
    make_run(tmp_path / "runs" / "linked-report")
    (tmp_path / "runs" / "link").symlink_to(tmp_path / "secret")
    (tmp_path / "runs" / "linked-report" / "report.html").unlink()
    (tmp_path / "runs" / "linked-report" / "report.html").symlink_to(tmp_path / "secret" / "report.html")
    (tmp_path / "secret" / "x.toml").write_text('name = "x"')
    paths = [f"/reports/{sign(TOKEN, id)}/{id.replace('/', '%2F')}" for id in ("../secret", "link", "linked-report")]
    for path in (*paths, "/api/runs/..%2Fsecret", "/api/runs/link", "/assets/..%2Fserver.py", "/api/nodes/..%2Fbackup"):
        async with client.session.get(URL(str(client.make_url("/")) + path[1:], encoded=True)) as response:
            assert response.status == 404, path
    await call(client, "runs", {"scenario": "../../secret/x", "saved": True}, 404)
    await call(client, "scenarios", {"name": "../x", "text": ""}, 400)


async def test_state_shows_both_sides_of_a_partition(client, cluster, monkeypatch):
    monkeypatch.setattr(monitor, "SIMULTANEOUS_S", 600.0)
    cluster.views["n1"] = cluster.view("n1", "n1", 1, ["n1"], commit=7)
    cluster.views |= {name: cluster.view(name, "n3", 2, ["n2", "n3"], commit=12) for name in ("n2", "n3")}
    state = await call(client, "state")
    assert (state["status"]["leader"], state["status"]["answered_by"]) == ("n3", "n3")
    assert [(row["role"], row["report"]["term"], row["lag"], row["reaches"]) for row in state["replicas"]] == [
        ("leader", 1, 5, []), ("follower", 2, 0, ["n3"]), ("leader", 2, 0, ["n2"]),
    ]  # fmt: skip


async def test_lag_is_not_measured_against_a_later_response(cluster, monkeypatch):
    backend = LiveBackend("proxy", cluster, cluster, cluster, cluster)
    replicas = monitor.Monitor(backend)

    async def poll(replica: str, *, at_s: float, commit: int) -> list[int | None]:
        monkeypatch.setattr(monitor, "_now_s", lambda: at_s)
        cluster.views[replica] = cluster.view(replica, "n1", 1, cluster.replicas, commit=commit)
        await replicas._poll_replica(replica)
        return [replicas._replica(id, responding=True).lag for id in cluster.replicas]

    await poll("n3", at_s=1.0, commit=7)
    assert await poll("n1", at_s=1.01, commit=10) == [0, None, 3]
    assert await poll("n2", at_s=1.4, commit=18) == [0, 0, 3]
    assert await poll("n3", at_s=1.8, commit=7) == [0, 0, 11]


async def test_slow_replicas_delay_no_fault_and_keep_their_last_view(client, cluster, monkeypatch):
    monkeypatch.setattr(monitor, "CURRENT_S", 600.0)
    monkeypatch.setattr(monitor, "FRESH_S", 0.0)
    assert (await call(client, "state"))["stale_s"] is None
    cluster.responsive.clear()
    cluster.processes["a1"] = "paused"
    async with asyncio.timeout(monitor.WAIT_S / 2):
        await state_when(client, lambda state: state["nodes"][0]["process"] == "paused")
    cluster.processes |= dict.fromkeys(cluster.replicas, "paused")
    state = await state_when(client, lambda state: state["stale_s"])
    assert (state["status"]["leader"], state["nodes"][0]["state"]) == ("n1", "ready")
    assert [
        (replica["responding"], replica["report"]["term"], replica["age_s"] > 0) for replica in state["replicas"]
    ] == [(False, 1, True)] * 3


async def test_state_after_an_injection_is_not_from_an_earlier_poll(client, cluster, monkeypatch):
    monkeypatch.setattr(monitor, "FAULTS_FRESH_S", 600.0)
    await call(client, "state")
    await call(client, "faults", ISOLATE)
    assert (await call(client, "state"))["links"]


async def test_state_has_the_effects_and_targets_of_faults(client):
    await call(client, "faults", {"fault": "slow-disk", "target": "leader", "latency": "200ms"})
    await call(client, "faults", {"fault": "cut", "from": "replica:n2", "to": "replica:n3"})
    state = await call(client, "state")
    assert [(fault["targets"], fault["effect"]) for fault in state["faults"]] == [
        (["n1"], {"sync_latency_ms": 200}),
        (["n2", "n3"], {"cut": True}),
    ]
    assert [fault["effect"] for fault in state["machine_faults"]["n1"]] == [{"sync_latency_ms": 200}]


async def test_malformed_status_is_not_reported_as_an_outage(client, cluster):
    for view in cluster.views.values():
        view["health"] = "excellent"
    assert "not a valid StatusResponse" in (await call(client, "state", status=502))["detail"]


async def test_scenarios_say_what_this_cluster_lacks(client):
    scenarios = {scenario["name"]: scenario for scenario in (await call(client, "scenarios"))["scenarios"]}
    assert scenarios["minority-leader"]["not_live"] == scenarios["minority-leader"]["not_simulated"] == ""
    for name, reason in (
        ("etcd-stale-reads", "workloads"),
        ("users-unaffected", "gateway"),
        ("packet-loss", "loss"),
    ):
        assert reason in scenarios[name]["not_live"]
    assert all(
        bool(scenario["not_simulated"]) == ("sim" not in scenario["backends"]) for scenario in scenarios.values()
    )


async def test_browsers_share_one_poll(client, cluster, monkeypatch):
    monkeypatch.setattr(monitor, "FRESH_S", 600.0)
    await asyncio.gather(*(call(client, "state") for _ in range(10)))
    assert [(replica, path) for replica, path, _ in cluster.requests] == [
        *((replica, "/v1/status?digest=false") for replica in cluster.replicas),
        ("n1", "/v1/nodes/a1?stale=true&limit=200"),
    ]


async def test_ring_arcs_agree_with_the_scheduler(client, cluster):
    arcs = {owner["id"]: owner["arcs"] for owner in (await call(client, "ring"))["owners"]}
    for key in (f"node-{number}" for number in range(20)):
        owners = [id for id, own in arcs.items() if any(start < position(key) / SPACE <= end for start, end in own)]
        assert owners == [ring_of(cluster.replicas).owner(key)]


async def test_jobs_are_validated_submitted_and_stopped(client, cluster):
    await call(client, "jobs", {"text": 'name = "web"\nnonsense = 1'}, 400)
    await call(client, "jobs", {"text": 'name = "web"\nkind = "service"\ncommand = ["/bin/true"]'})
    await call(client, "jobs/default/web/stop", {"request_id": "r1"})
    assert [path for _, path, body in cluster.requests if body] == ["/v1/jobs", "/v1/jobs/default/web/stop"]
    assert (await call(client, "jobs/default/absent", status=404))["code"] == "no-such-job"


async def test_provisional_jobs_come_from_replicas_without_a_quorum(client, cluster):
    cluster.views["n3"] = cluster.view("n3", "", 1, ["n3"])
    cluster.documents["/v1/jobs"] = {"jobs": [{"job": "default/db"}, {"job": "default/web", "provisional": True}]}
    listed = await call(client, "jobs")
    assert [job["job"] for job in listed["jobs"]] == ["default/db"]
    assert list(listed["provisional"]) == ["n3"]
    assert [(job["job"], job["provisional"]) for job in listed["provisional"]["n3"]] == [("default/web", True)]


async def test_forms_come_from_the_registry(client):
    supported = {fault["name"]: fault["supported"] for fault in (await call(client, "faults"))["faults"]}
    assert list(supported) == [name for name in FAULTS if name not in ("command", "apply")]
    assert (supported["delay"], supported["wipe"]) == (True, False)


@pytest.mark.parametrize(
    "step",
    [
        {"fault": "meteor"},
        {"fault": "wipe", "target": "leader"},
        {"fault": "isolate", "target": "replica:n9"},
        {"fault": "delay", "target": "leader", "latency": "soon"},
        ISOLATE | {"for": "ever"},
        ISOLATE | {"colour": "red"},
    ],
)
async def test_bad_fault_is_rejected_before_injection(client, cluster, step):
    await call(client, "faults", step, 400)
    assert (cluster.link_faults, (await call(client, "state"))["faults"]) == ({}, [])


async def test_fault_says_that_it_missed_the_workloads(client, cluster):
    node = cluster.views["n1"]["nodes"][0]
    for view in cluster.views.values():
        view["nodes"] = [node, node | {"id": "a2"}]
    [note] = (await call(client, "faults", {"fault": "isolate", "target": "agent:a1"}))["notes"]
    assert "between workloads was not affected" in note


async def test_faults_end_on_request_on_time_and_at_exit(cluster, tmp_path):
    async with dashboard(cluster, tmp_path) as client:
        first = await call(client, "faults", ISOLATE)
        assert len((await call(client, "state"))["links"]) == 6
        await call(client, "heal", {"id": first["id"]})
        assert cluster.link_faults == {}
        await call(client, "faults", ISOLATE | {"for": "10ms"})
        await state_when(client, lambda state: state["faults"][1]["end_s"])
        assert cluster.link_faults == {}
        await call(client, "faults", {"fault": "pause", "target": "replica:n2"})
        await call(client, "faults", ISOLATE)
        assert [replica["process"] for replica in (await call(client, "state"))["replicas"]][1] == "paused"
        await call(client, "runs", {"scenario": "minority-leader"}, 409)
    assert (cluster.link_faults, cluster.processes["n2"]) == ({}, "running")


async def test_load_reports_failures_and_stops_its_jobs(cluster, tmp_path):
    cluster.documents["/v1/jobs"] = {"jobs": []}
    cluster.processes["n3"] = "stopped"
    async with dashboard(cluster, tmp_path) as client:
        await call(client, "load", {"rate": 1_000_000}, 400)
        await call(client, "load", {"rate": 60})
        await call(client, "load", {"rate": 60}, 409)
        await state_when(
            client, lambda state: any(sample["ok"] and sample["failed"] for sample in state["load"]["samples"])
        )
    written = {body["job"]["name"] for _, path, body in cluster.requests if path == "/v1/jobs" and body}
    assert written == {path.split("/")[-2] for _, path, _ in cluster.requests if path.endswith("/stop")}


def test_second_without_a_write_has_no_latency():
    assert sample([], 4, 2.0, 9.0) == LoadSample(9.0, ok=0, failed=2, p50_ms=None, p99_ms=None)
    assert sample(range(200, 0, -1), 0, 1.0, 9.0) == LoadSample(9.0, ok=200, failed=0, p50_ms=100, p99_ms=198)


def test_scenario_keeps_overlaps_and_shortens_idle_time():
    step = Step(t="0s", fault="partition", groups=("replica:n1", "rest"))
    faults = [Injected("", step, "", *times) for times in ((100, 110), (104, 106), (900, None))]
    text = scenario_text(faults, now_s=903, replicas=3, agents=1, rate=20)
    schedule = fault_schedule(parse_scenario(f'name = "x"\n{text}', "x"))
    assert [(fault.start_s, fault.end_s) for fault in schedule] == [(2, 12), (6, 8), (17, 20)]
    assert schedule[0].step.groups == step.groups


async def test_injected_faults_are_saved_as_a_scenario(client):
    await call(client, "faults", {"fault": "delay", "from": "replica:n1", "to": "replica:n2", "latency": "80ms"})
    text = (await call(client, "recording"))["text"]
    [step] = load_scenario((await call(client, "scenarios", {"name": "mine", "text": text}))["path"]).at
    assert (step.fault, step.from_, step.to, step.latency) == ("delay", "replica:n1", "replica:n2", "80ms")
    assert (await call(client, "scenarios"))["scenarios"][0]["name"] == "mine"
    await call(client, "scenarios", {"name": "mine", "text": text}, 409)
    await call(client, "scenarios", {"name": "other", "text": "duration = 1"}, 400)


async def test_scenario_reads_only_job_files_in_its_own_directory(client, tmp_path):
    folder, secret = tmp_path / "runs" / "scenarios", tmp_path / "secret.toml"
    folder.mkdir(parents=True)
    secret.write_text('hidden = "value"')
    (folder / "job.json").write_text('{"name": "web", "command": ["/bin/true"]}')
    (folder / "link.json").symlink_to(secret)
    text = 'params.job = "job.json"\nload.files = ["${job}"]'
    await call(client, "scenarios", {"name": "mine", "text": text})
    assert (await call(client, "scenarios"))["errors"] == []
    for path in (str(secret), "../../secret.toml", "link.json"):
        saving = await call(client, "scenarios", {"name": "other", "text": text.replace("job.json", path)}, 400)
        running = await call(client, "runs", {"scenario": "mine", "saved": True, "params": {"job": path}}, 400)
        assert "is outside" in saving["detail"]
        assert "is outside" in running["detail"]


async def test_scenario_runs_with_progress_and_leaves_a_report(client):
    text = 'duration = "1s"\n[load]\njobs = 2\n[[at]]\nt = "0.2s"\nfault = "isolate"\ntarget = "follower"\nfor = "0.3s"'
    await call(client, "scenarios", {"name": "short", "text": text})
    request = {"scenario": "short", "saved": True, "backend": "sim"}
    await call(client, "runs", request)
    await call(client, "runs", request, 409)
    progress = (await state_when(client, lambda state: not state["run"]["running"]))["run"]
    assert progress["outcome"] == "pass", progress
    assert any("isolate" in line for line in progress["lines"])
    report = await client.get((await call(client, f"runs/{progress['id']}"))["report_url"])
    assert "<title>short" in await report.text()
    await call(client, "runs", request)
    await call(client, "runs/cancel", {})
    assert (await state_when(client, lambda state: not state["run"]["running"]))["run"]["outcome"] == "cancelled"


async def test_search_shows_its_progress_and_its_finding(client):
    text = 'duration = "3s"\n[load]\njobs = 2\n[expect]\nbudget.elections = 0'
    await call(client, "scenarios", {"name": "calm", "text": text})
    request = {"scenario": "calm", "saved": True, "backend": "sim"}
    await call(client, "runs", request | {"search": {"trials": 0, "max_faults": 1}}, 400)
    await call(client, "runs", request | {"search": {"trials": 50, "max_faults": 1, "keep_majority": True}})
    id = (await state_when(client, lambda state: len(state["run"]["lines"]) > 1))["run"]["search"]
    assert (await call(client, f"searches/{id}"))["running"]
    assert (await state_when(client, lambda state: not state["run"]["running"]))["run"]["outcome"] == "found"
    (listed,) = (await call(client, "searches"))["searches"]
    assert (listed["id"], listed["running"], listed["phase"]) == (id, False, "done")
    search = await call(client, f"searches/{id}")
    assert search["summary"][0].startswith("elections fails with 1 fault")
    assert "keep_majority = true" in search["minimal"]
    assert "<title>calm" in await (await client.get(search["report_url"])).text()
    await call(client, "searches/scenarios", None, 404)


async def test_unreadable_trace_is_an_error_and_leaves_no_run(client, cluster, tmp_path):
    cluster.trace.mkdir()
    (cluster.trace / "n1-1.jsonl").write_text("not an event\n")
    assert "not an event" in (await call(client, "recording/trace", {}, 500))["detail"]
    assert list((tmp_path / "runs").iterdir()) == []


@pytest.mark.parametrize("arguments", [[], ["--address", "127.0.0.1:1"], ["--public-url", "nowhere"]])
def test_command_explains_what_is_missing(tmp_path, capsys, arguments):
    assert run(["ui", "--dir", str(tmp_path), *arguments]) == 2
    assert "hint:" in capsys.readouterr().err


async def test_dashboard_waits_for_the_replicas_but_not_after_a_lasting_error(cluster, tmp_path, monkeypatch):
    backend = LiveBackend("proxy", cluster, cluster, cluster, cluster)
    monkeypatch.setattr(server, "open_backend", lambda _: contextlib.nullcontext(backend))
    monkeypatch.setattr(server, "CONNECT_RETRY_S", 0.01)
    errors = [UsageError("no API address is given for n3")]

    async def connect():
        if errors:
            raise errors[0]
        return cluster

    with socket.create_server(("127.0.0.1", 0)) as listener:
        options = {"api_token": API_TOKEN, "runs": tmp_path, "environment": {}, "hosts": (), "ready": lambda: None}
        with pytest.raises(UsageError):
            await server.serve(connect, listener, **options)
        errors[0] = Unreachable("no replica responds")
        serving = asyncio.create_task(server.serve(connect, listener, **options))
        url, headers = f"http://127.0.0.1:{listener.getsockname()[1]}", {"Authorization": f"Bearer {TOKEN}"}
        async with aiohttp.ClientSession(url, headers=headers) as client, asyncio.timeout(60):
            assert "no replica responds" in (await call(client, "state", status=503))["detail"]
            assert (await client.get("/")).status == 200
            assert (await client.get("/api/state", headers={"Authorization": "Bearer wrong"})).status == 401
            errors.clear()
            status = 503
            while status != 200:
                with contextlib.suppress(aiohttp.ClientError):  # the first application closes its connections
                    status = (await client.get("/api/state")).status
        serving.cancel()
        await asyncio.gather(serving, return_exceptions=True)
