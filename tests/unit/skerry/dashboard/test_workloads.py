"""How the dashboard summarises the API's responses about jobs and nodes, and how it forwards writes."""

from __future__ import annotations

import msgspec
import pytest
from yarl import URL

from chaos.backends.protocols import ApiResponse, NoResponse, NotSent
from chaos.trace.clients.load_jobs import is_load_job
from scheduler.model.responses.jobs import JobList
from scheduler.model.responses.usage import UsageResponse
from skerry.dashboard import monitor
from skerry.dashboard.workloads import (
    EVENTS_MAX,
    PAGES_MAX,
    EventRow,
    list_jobs,
    select_events,
    total_usage,
)
from tests.support.dashboard import FakeCluster, dashboard
from tests.support.fakes.responses import document_of


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(monitor, "WAIT_S", 60.0)
    return FakeCluster(tmp_path)


def test_only_generated_names_count_as_load():
    generated = ("default/load31-a1b2c", "shop/load0-web-b2c3d", "default/load-http-b2c3d")
    own = ("default/load-balancer", "default/load-test-1", "default/cache-0", "load1-a1b2c/web")
    numbered = ("default/load-202612-01-orders", "default/load-100000-1", "default/c00012345-1-db")
    assert [job for job in (*generated, *own, *numbered) if is_load_job(job)] == list(generated)


async def test_page_is_filled_with_other_jobs_within_a_limit():
    names = [
        "default/api",
        *(f"default/load{number}-a1b2c" for number in range(5)),
        "default/web",
        "default/x",
        "d/y",
    ]
    reads = []

    async def read(path):
        reads.append(query := URL(path).query)
        first = int(query.get("next_token", 0))
        end = first + int(query["limit"])
        jobs = [{"job": name} for name in names[first:end]]
        return ApiResponse(200, document_of(JobList, jobs=jobs, next_token=str(end) if end < len(names) else ""))

    page = await list_jobs(read, "/v1/jobs?limit=3", shows_load=False)
    assert [job.job for job in page.jobs] == ["default/api", "default/web", "default/x"]
    assert (page.hidden, page.next_token) == (5, "8")
    assert (await list_jobs(read, "/v1/jobs?limit=3", shows_load=True)).jobs[1].job == names[1]
    names[:], reads[:] = [names[1]] * 100, []
    assert (await list_jobs(read, "/v1/jobs?limit=3", shows_load=False)).next_token
    assert len(reads) == PAGES_MAX


def test_events_are_selected_and_limited_and_a_gap_is_reported():
    stops = [{"k": "job", "do": "stop", "job": job, "index": 5} for job in ("shop/web", "default/web")]
    lines = [*stops * (EVENTS_MAX + 1), {"k": "heartbeat", "index": 9}]
    selected = select_events(lines, "shop", "web", "")
    assert selected.events == [EventRow(None, "job shop/web", "stop requested")] * EVENTS_MAX
    assert (selected.index, selected.has_gap) == (9, False)
    assert select_events([{"k": "gap", "index": 4, "since": 0}, *lines], "shop", "web", "").has_gap


def test_missing_measurements_and_limits_are_not_counted_as_zero():
    def usage(**fields):
        return msgspec.convert(document_of(UsageResponse, **fields), UsageResponse)

    amounts = {"cpu_millicores": 10, "memory_bytes": 100}
    row = {"id": "default/web.0", "usage": amounts, "requests": amounts, "limits": amounts}
    rows = [row, row | {"id": "default/web.1", "limits": amounts | {"cpu_millicores": None}}]
    sample = total_usage(usage(allocations=rows), 0.0, "")
    assert [total.cpu_millicores for total in (sample.usage, sample.requests, sample.limits)] == [20, 20, None]
    assert sample.limits.memory_bytes == 200
    silent = {"id": "a1", "usage": None, "requests": amounts, "capacity": amounts}
    assert total_usage(usage(nodes=[silent]), 0.0, "a1").usage.memory_bytes is None


@pytest.mark.parametrize(
    ("error", "outcome"), [(NotSent("unreachable"), "not-done"), (NoResponse("timeout"), "unknown")]
)
async def test_write_without_a_response_reports_whether_it_was_sent(cluster, tmp_path, error, outcome):
    answer = cluster.request

    async def request(replica, path, *, body=None, timeout_s):
        if body is not None:
            raise error
        return await answer(replica, path, timeout_s=timeout_s)

    cluster.request = request
    async with dashboard(cluster, tmp_path) as client:
        for path in ("/api/jobs/default/web/restart", "/api/nodes/a1/drain"):
            response = await client.post(path, json={})
            assert (await response.json(content_type=None))["outcome"] == outcome


@pytest.mark.parametrize(("status", "forwarded"), [(401, 502), (403, 403)])
async def test_refused_token_is_not_reported_as_an_outage(cluster, tmp_path, monkeypatch, status, forwarded):
    monkeypatch.setattr(monitor, "FRESH_S", 0.0)
    answer, refusing = cluster.request, set(cluster.replicas)

    async def request(replica, path, **options):
        if replica in refusing:
            return ApiResponse(status, {"code": "forbidden", "detail": "it has expired"})
        return await answer(replica, path, **options)

    cluster.request = request
    async with dashboard(cluster, tmp_path) as client:
        for path in ("/api/state", "/api/pools", "/api/jobs/default/web/network"):
            response = await client.get(path)
            assert response.status == forwarded
            assert "it has expired" in await response.text()
        refusing.remove("n1")
        assert (await client.get("/api/pools")).status == 200


async def test_only_the_listed_actions_are_forwarded(cluster, tmp_path):
    async with dashboard(cluster, tmp_path) as client:
        for path in ("nodes/a1/remove", "nodes/a1/drainx", "jobs/default/web/recover"):
            assert (await client.post(f"/api/{path}", json={})).status == 404
        await client.post("/api/nodes/a1/drain", json={"live": True})
    assert [path for _, path, body in cluster.requests if body is not None] == ["/v1/nodes/a1/drain?live=true"]
