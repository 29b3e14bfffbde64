"""Collect logs from a fake cluster that, like the real one, forgets old attempts."""

import asyncio
import re
from urllib.parse import parse_qsl

import pytest

from chaos.backends.protocols import ApiResponse
from chaos.cluster_status import StatusReader
from chaos.system import logs
from chaos.verdict.exits import has_log
from tests.support.fakes.responses import document_of
from tests.support.virtual_loop import run_virtually


class Cluster(StatusReader):
    """Each line's text is its time."""

    def __init__(self, *attempts):
        self.attempts = list(attempts)
        self.trimmed_before = self.hanging_epoch = self.previous_run = None

    async def get(self, path, returns):
        return ApiResponse(200, document_of(returns, **await self.fields(path))).decode(returns)

    async def fields(self, path):
        if path.startswith("/v1/jobs"):
            common = {"id": "run/db.0", "node": "a1", "exit": None}
            common["containers"] = [{"name": "main", "restarts": int(bool(self.previous_run))}]
            *earlier, newest = (
                common | {"attempt": number, "epoch": number, "placed_ms": times[0] * 1000}
                for number, times in enumerate(self.attempts, 1)
            )
            earlier = [attempt | {"exit": {"code": 1}} for attempt in reversed(earlier[-3:])]
            return {"allocations": [newest | {"previous": earlier}]}
        query = dict(parse_qsl(path.partition("?")[2]))
        epoch, start = int(query.get("epoch", 0)), int(query.get("cursor", 0))
        if epoch == self.hanging_epoch:
            await asyncio.Event().wait()
        times = (self.attempts[epoch - 1] if epoch else self.previous_run)[start : start + 50]
        lines = [
            {"stream": "stdout", "text": str(at), "t": at, "skipped": int(at == self.trimmed_before)} for at in times
        ]
        ended = not lines and epoch < len(self.attempts)
        return {"lines": lines, "cursor": str(start + len(lines)), "current": not lines, "ended": ended, "errors": {}}


def collect(cluster, later_attempts=(), faults_s=()):
    async def run():
        collector = logs.LogCollector(cluster, {"run/db": {}}, lambda: faults_s)
        collector.start()
        for times in later_attempts:
            await asyncio.sleep(1)
            cluster.attempts.append(times)
        return [line.text for line in await collector.finish()], collector

    return run_virtually(run())


def test_attempts_are_read_before_the_cluster_forgets_them():
    texts, collector = collect(Cluster([0]), [[at] for at in range(1, 12)])
    assert texts == [str(at) for at in range(12)]
    assert has_log(collector.gaps(), "run/db.0", 0, 12)
    assert not has_log(collector.gaps(), "run/db.1", 0, 12)


def test_limit_keeps_the_lines_around_exits_and_faults_and_counts_the_others(monkeypatch):
    monkeypatch.setattr(logs, "LINES_MAX", 80)
    cluster = Cluster(range(1000), range(1000, 3000))
    cluster.previous_run = range(1000, 1500)
    texts, collector = collect(cluster, faults_s=[1999.5])
    kept = [*range(10), *range(990, 1010), *range(1490, 1510), *range(1990, 2010), *range(2990, 3000)]
    assert [int(text) for text in texts if text.isdigit()] == kept
    assert re.findall(r"(\d+) lines did not fit", " ".join(texts)) == ["980", "480", "480", "980"]
    assert has_log(collector.gaps(), "run/db.0", 990, 1009)
    assert not has_log(collector.gaps(), "run/db.0", 989, 1009)


@pytest.mark.parametrize(
    ("attempts", "trouble", "expected"),
    [
        ([[1, 5]], {"trimmed_before": 5}, r"1 \[.*trimmed stdout\] 5"),
        ([[1], [2], [3]], {"hanging_epoch": 2}, r"1 \[.*attempt 2 could not be read.*\] 3"),
        ([[1], [2], [3], [4], [5]], {}, r".*before attempt 2\].* 3 4 5"),
    ],
)
def test_lines_that_cannot_be_read_are_marked(attempts, trouble, expected):
    cluster = Cluster(*attempts)
    vars(cluster).update(trouble)
    texts, collector = collect(cluster)
    assert re.fullmatch(expected, " ".join(texts))
    assert not has_log(collector.gaps(), "run/db.0", 1, 3)


def test_recent_line_of_one_stream_does_not_hide_the_unread_lines_of_the_other(monkeypatch):
    class Flooding(Cluster):
        async def fields(self, path):
            response = await super().fields(path)
            response.get("lines", []).append({"stream": "stderr", "text": "900", "t": 900})
            return response

    monkeypatch.setattr(logs, "PAGES_MAX", 1)
    _, collector = collect(Flooding(range(1000)))
    assert has_log(collector.gaps(), "run/db.0", 0, 40)
    assert not has_log(collector.gaps(), "run/db.0", 100, 200)
