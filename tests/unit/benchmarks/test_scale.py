"""The scale benchmark's verdicts, counters and reports."""

from __future__ import annotations

import inspect
import json
import runpy
import shutil
import sys
import time
from datetime import UTC, datetime
from pathlib import Path
from statistics import fmean
from types import SimpleNamespace
from typing import Any, cast
from xml.dom import minidom

import pytest
from msgspec.msgpack import encode

from benchmarks.__main__ import main
from benchmarks.machine import machine
from benchmarks.scale import report
from benchmarks.scale.costs import delivery_latencies
from benchmarks.scale.docs import SIZING, write_docs
from benchmarks.scale.elections import explain_elections
from benchmarks.scale.mix import Mix
from benchmarks.scale.phases import PAUSE_MESSAGE, verdict
from benchmarks.scale.prepared import build_backup
from benchmarks.scale.rates import highest_rates
from benchmarks.scale.runs import latencies
from benchmarks.submit.load import SIZE_MEAN, Events, LoadGenerator, Submitted
from benchmarks.submit.nodes import DEFERRED_COMMIT_S, Census, Node, NodesConfig
from benchmarks.submit.replica import Reading
from scheduler.leases.nodes import NodeLeaseManager
from scheduler.model.agent_protocol import Assignment, Desired, Frame, HeartbeatConfirmed, SessionAccepted, encode_frame
from scheduler.model.networking.catalog import CatalogUpdate
from scheduler.model.networking.catalog_stream import CatalogBatch, pack
from scheduler.model.networking.network import NodeSubnet
from scheduler.protocols import NoTrace
from scheduler.server.restore import inspect as inspect_backup
from scheduler.state.catalog.feed import CatalogFeed

DOCS = Path(__file__).parents[3] / "docs"
PASSING = {
    "nodes": 100, "replicas": 3, "problems": [], "new_terms": 0, "lapsed_leases": 0, "nodes_lost": 0, "loss_pauses": 0,
    "event_gaps": 0, "declared_lost_s": 120, "missing_jobs": 0, "unplaced_jobs": 0, "unplaced": 0,
    "placed_while_full": 0,
}  # fmt: skip
S_NS = 10**9
WORKLOAD: Any = SimpleNamespace(task=SimpleNamespace(command=("/bin/true",)))


@pytest.mark.parametrize(
    ("phase", "figure"),
    [
        *(
            ("hold", counter)
            for counter in ("lapsed_leases", "nodes_lost", "loss_pauses", "event_gaps", "declared_lost_s")
        ),
        *(("overload", counter) for counter in ("lapsed_leases", "new_terms", "missing_jobs", "unplaced_jobs")),
        *((f"big-job {step}", "new_terms") for step in ("submit", "update", "stop")),
        *(("fill", counter) for counter in ("lapsed_leases", "nodes_lost")),
        ("restart", "lapsed_leases"),
        ("resume", "nodes_lost"),
        ("churn", "unplaced"),
        *(("filled mixed", counter) for counter in ("unplaced", "new_terms", "lapsed_leases")),
        ("burst", "unplaced"),
        ("exhausted", "placed_while_full"),
        ("freed", "unplaced"),
    ],
)
def test_phase_fails_if_a_figure_is_too_high_or_missing(phase: str, figure: str) -> None:
    found: dict[str, Any] = PASSING | {"phase": phase}
    assert verdict(found) == []
    found[figure] += 1
    assert [problem.split()[0] for problem in verdict(found)] == [figure]
    del found[figure]
    assert verdict(found) == [f"{figure} was not measured"]


def test_pause_message_is_the_one_that_the_leader_logs() -> None:
    assert f'warning("{PAUSE_MESSAGE}"' in inspect.getsource(NodeLeaseManager)


def test_lease_runs_from_the_heartbeat_and_each_lapse_counts_once(monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node("node-0", NodesConfig(("127.0.0.1:1",), "token", 0, 1, "", True), NoTrace(), {})

    def at(now_s: int, sent_s: int = 0) -> tuple[int, int]:
        monkeypatch.setattr(node, "now_ns", lambda: now_s * S_NS)
        if sent_s:
            node.on_heartbeat_confirmed(HeartbeatConfirmed(1, 1, lease_ms=10_000), sent_s * S_NS)
        node.add_to(census := Census(), 0, node.now_ns())
        return census.renewed, census.lapses

    assert at(1) == (0, 0)
    assert at(5, sent_s=1) == (1, 0)
    assert at(12) == at(13) == (0, 1)
    assert at(14, sent_s=14) == (1, 1)
    assert at(25, sent_s=23) == (1, 2), "the confirmation came too late, although no census saw the lapse"


@pytest.mark.parametrize("stamp", [("", 0, 0), ("n1.a:20", 20, 1 << 61), ("n1.a:70000", 70_000, 300)])
def test_node_takes_its_subnet_from_a_catalog_without_decoding_it(stamp: tuple[str, int, int]) -> None:
    node = Node("node-1", NodesConfig(("127.0.0.1:1",), "token", 0, 1, "", True), NoTrace(), {})
    subnets = tuple(NodeSubnet(f"node-{number}", "127.0.0.1", f"10.0.{number}.0/24") for number in (10, 1, 2))
    assert not node.skim_catalog(encode_frame(Frame(*stamp, HeartbeatConfirmed(20, 20))))
    batch = CatalogBatch(1, 7, 0, (pack(encode(CatalogUpdate(0, 7, nodes=subnets))),))
    assert node.skim_catalog(encode_frame(Frame(*stamp, batch)))
    assert node.hello().catalog == (1, 7)
    assignment = Assignment("default/job.0", 1, 1, WORKLOAD)
    node.on_desired(cast("Desired", SimpleNamespace(index=1, gone=(), assignments=(assignment,), stops=())))
    status = node.next_status(0)
    assert status is not None
    assert status.reports[0].address == "10.0.1.2"


def test_missing_assignment_raises_the_latency_quantiles() -> None:
    job = Submitted(0.0, 10)
    job.acknowledged_s, job.assigned_s = 0.002, [0.005] * 9
    found = delivery_latencies([job], 100.0)
    assert (found["acknowledged_p99_ms"], found["assigned_p50_ms"]) == (2, 5)
    assert found["assigned_p99_ms"] > 50_000


def test_election_is_blamed_on_the_stalled_leader_and_not_on_an_earlier_pre_vote() -> None:
    def line(ago_s: float, node: str, role: str, term: int, leader: str | None, why: str = "") -> str:
        timestamp = datetime.fromtimestamp(time.time() - ago_s, UTC).isoformat()
        fields = {"node": node, "role": role, "term": term, "leader": leader, "why": why, "timestamp": timestamp}
        return json.dumps({"event": "role", **fields}) + "\n"

    logs = {
        "n1": line(60, "n1", "leader", 1, "n1"),
        "n2": line(50, "n2", "pre-candidate", 1, None) + line(49, "n2", "follower", 1, "n1"),
        "n3": line(10, "n3", "pre-candidate", 1, None, "it heard no leader") + line(9.9, "n3", "leader", 2, "n3"),
    }
    stalls = [
        Reading(time.monotonic() - ago_s, 0, [1150], [], stall_ms, 1100, 0, 0)
        for ago_s, stall_ms in ((9.5, 1200), (1, 3000))
    ]
    cluster: Any = SimpleNamespace(
        replicas=tuple(logs), log=logs.get, kills=[], readings=lambda name, *_: stalls if name == "n1" else []
    )
    assert explain_elections(cluster, 1, 2) == [
        "n3 won term 2: n3 gave up on the leader first, because it heard no leader; "
        "n1 was stalled for 1200 ms (1150 ms of CPU, GC 1100 ms)"
    ]
    assert explain_elections(cluster, 2, 2) == []


def test_unplaced_allocations_raise_the_latency_quantiles() -> None:
    load = LoadGenerator(Events(cast("Any", SimpleNamespace())), "load")
    job = load.jobs["job"] = Submitted(-100.0, 10)
    job.placed = {str(number): -99.999 for number in range(9)}
    found = latencies(load)
    assert (found["placements"], found["unplaced"], found["p50_ms"]) == (9, 1, 1.0)
    assert found["p99_ms"] > 50_000


def test_saved_phases_count_as_repeats_and_compare_gives_the_ratio_of_medians(tmp_path: Path) -> None:
    path, offered = tmp_path / "result.json", PASSING | {"phase": "offered", "p99_ms": 999}
    report.save(path, [offered, offered | {"nodes": 1000}])
    report.save(path, [offered | {"p99_ms": 40}, offered | {"p99_ms": 30}])
    rows = report.compare(report.load(path)["phases"], [offered | {"p99_ms": 50, "new_terms": 1}])
    assert {row["figure"]: row["ratio"] for row in rows} == {"p99_ms": 1.25, "declared_lost_s": 1, "new_terms": None}
    assert {row["runs"] for row in rows} == {"3 and 1"}
    assert main(["scale", "--from", str(path), "--compare", str(path)]) == 0
    assert main(["scale", "--from", str(path), "--compare", str(path), "-o", "json"]) == 0


def test_summary_keeps_the_failure_of_any_repeat() -> None:
    passed = PASSING | {"phase": "hold"}
    (summary,) = report.summarize([passed | {"nodes_lost": 7, "problems": ["nodes_lost is 7"]}, passed, passed])
    assert (f"{summary['nodes_lost']}", summary["problems"]) == ("0 (0 to 7)", ["nodes_lost is 7"])


def test_mix_has_valid_jobs_of_every_kind_at_the_usual_size() -> None:
    mix = Mix(nodes=200)
    jobs = [mix.draw() for _ in range(500)]
    assert fmean(job["replicas"] for job in jobs) == pytest.approx(SIZE_MEAN, rel=0.05)
    for field in ("hostPort", "containerPort", "nodeSelectorTerms", "podAntiAffinity", "topologySpreadConstraints"):
        assert field in str(jobs)
    assert Mix(nodes=1).draw()["replicas"] == 1


def test_equal_steps_have_equal_arrivals_at_exactly_their_rate() -> None:
    events = Events(cast("Any", None))
    first, second = (LoadGenerator(events, name, seed="same").arrivals(400, 5, Mix(200).draw) for name in "ab")
    assert first == second
    assert sum(job_file["replicas"] for _, job_file in first) == 2000
    assert 0 < first[0][0] < first[-1][0] < 5


def test_prepared_allocations_run_and_have_distinct_addresses(tmp_path: Path) -> None:
    build_backup(tmp_path / "backup", nodes=30, per_node=20)
    feed = CatalogFeed(inspect_backup(tmp_path / "backup")[1])
    feed.refresh()
    assert len({endpoint.address for endpoint in feed.catalog.full().endpoints if endpoint.ready}) == 600


@pytest.mark.parametrize(
    ("p99s_ms", "failed_rate", "highest"),
    [((30, 80, 81), 0, 400), ((30, 90, 70), 0, 200), ((30, 40, 50), 400, 200), ((81, 90, 99), 0, None)],
)
def test_highest_rate_is_below_the_first_slow_or_failed_step(
    tmp_path: Path, p99s_ms: tuple[int, ...], failed_rate: int, highest: int | None
) -> None:
    phases = [
        PASSING | {"phase": "mixed", "rate": rate, "p99_ms": p99_ms, "problems": ["failed"] * (rate == failed_rate)}
        for rate, p99_ms in zip((200, 400, 800), p99s_ms, strict=True)
    ]
    assert highest_rates(phases[::-1]) == {"mixed, 100 nodes": highest}
    report.save(tmp_path / "result.json", phases)
    main(["scale", "--from", str(tmp_path / "result.json"), "--chart", str(tmp_path / "rates.svg")])
    assert ">mixed<" in minidom.parse(str(tmp_path / "rates.svg")).toxml()


def test_failed_command_keeps_an_earlier_chart(tmp_path: Path) -> None:
    chart = tmp_path / "rates.svg"
    chart.write_text("earlier")
    assert main(["scale", "--chart", str(chart), "--run", "unknown"]) == 2
    assert chart.read_text() == "earlier"


def test_saved_failure_exits_with_1(tmp_path: Path) -> None:
    path = tmp_path / "result.json"
    for problems, code in (([], 0), (["new_terms is 1"], 1)):
        report.save(path, [PASSING | {"phase": "overload", "problems": problems}])
        assert main(["scale", "--from", str(path)]) == code


@pytest.mark.parametrize(
    "arguments",
    [
        "--run nap",
        "--run fill,exhaustion",
        "--run fill --run fill",
        "--nodes 0",
        "--source /",
        f"--compare {__file__}",
        "--run idle:5",
        "--run mixed:nan",
        "--run mixed:1:2:3",
        "--run fill --prepared cache",
    ],
)
def test_bad_arguments_are_usage_errors(arguments: str) -> None:
    assert main(["scale", *arguments.split()]) == 2


@pytest.mark.parametrize("module", ["cluster.runtime.linux_fds", "scheduler.model.networking.catalog"])
def test_nodes_load_without_modules_that_an_older_source_lacks(monkeypatch: pytest.MonkeyPatch, module: str) -> None:
    monkeypatch.delattr(module, raising=False)
    monkeypatch.setitem(sys.modules, module, None)
    assert "Node" in runpy.run_path(inspect.getfile(Node))


def test_docs_show_figures_and_failures(tmp_path: Path) -> None:
    (tmp_path / SIZING).parent.mkdir()
    for name in ("benchmarks.md", SIZING):
        shutil.copy(DOCS / name, tmp_path / name)
    phases = [
        PASSING | {"phase": "offered", "p99_ms": 4321, "memory_mib": 8765, "python_loop_ms": 41.2},
        *(PASSING | {"phase": "mixed", "p99_ms": p99_ms} for p99_ms in (70, 50, 55)),
        PASSING | {"phase": "hold", "problems": ["nodes_lost is 7"]},
        {"phase": "fill", "nodes": 10, "replicas": 3, "problems": ["n1 ended early:\nits log"]},
    ]
    write_docs(tmp_path / "benchmarks.md", {"environment": machine(), "phases": phases})
    page = (tmp_path / "benchmarks.md").read_text()
    assert all(text in page for text in ("4,321 ms", "**Failed:** nodes_lost is 7", "**Failed:** n1 ended early"))
    assert "| 55 (50 to 70) ms | 0 |  |  | 3 |" in page
    assert "took 41 ms of CPU time" in page
    assert "8,765 MiB" in (tmp_path / SIZING).read_text()
    assert "charts/cpu.svg" not in page
    minidom.parse(str(tmp_path / "charts" / "latency.svg"))


def test_phase_does_not_wait_for_a_deferred_acknowledgement() -> None:
    node = Node("node-0", NodesConfig(("127.0.0.1:1",), "token", 0, 1, "", True), NoTrace(), {})
    node.on_accepted(SessionAccepted("cluster", "n1", "n1"))
    node.on_desired(Desired(1, 1, (Assignment("default/job.0", 1, 1, WORKLOAD),), ()))
    assert node.next_status(0.0) is not None
    node._reported_s -= 2 * DEFERRED_COMMIT_S
    node.add_to(census := Census(), 0, node.now_ns())
    assert census.unreported == 0
