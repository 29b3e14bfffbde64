from __future__ import annotations

import json
import shutil
import subprocess
import sys

import pytest

from testbed.clusters.dev_cluster import EXAMPLES
from testbed.polling import until

pytestmark = pytest.mark.root


def test_service_cgroup_limits_match_its_job_file(cluster):
    cluster.json("run", str(EXAMPLES / "service.toml"), "--wait")
    shown = cluster.json("job", "show", "ticker", "--limits")
    running = [a for a in shown["allocations"] if a["state"] == "running"]
    assert len(running) == 3
    for allocation in running:
        kernel = allocation["kernel"]
        assert kernel["equals_spec"]
        assert (kernel["cpu_millicores"], kernel["memory_bytes"], kernel["pids"]) == (300, 64 << 20, 16)
        assert cluster.name in kernel["cgroup"]
    lines = cluster.json("logs", "ticker")["lines"]
    assert any(line["text"].startswith("tick ") for line in lines)


def test_the_batch_of_fifty_completes(cluster):
    answer = cluster.json("run", str(EXAMPLES / "batch.toml"), "--wait", "--wait-timeout", "90")
    assert answer["state"] == "complete"
    shown = cluster.json("job", "show", "squares")
    assert sum(1 for a in shown["allocations"] if a["state"] == "complete") == 50
    assert cluster.json("logs", "default/squares.7")["lines"][0]["text"] == "42"


def test_memory_hog_is_oom_killed_and_restarted(cluster):
    cluster.json("run", str(EXAMPLES / "service.toml"), "--wait")
    before = {
        a["id"]: a["pid"] for a in cluster.json("job", "show", "ticker")["allocations"] if a["state"] == "running"
    }
    cluster.json("run", str(EXAMPLES / "memory-hog.toml"), "--wait", code=1)
    attempts = cluster.json("job", "show", "memory-hog")["allocations"]
    assert [a["restarts"] for a in attempts] == [1], "its policy starts it once more, and no more"
    end = attempts[0]["exit"]
    assert (end["reason"], end["status_known"], end["signal"]) == ("oom", True, 9)
    after = {a["id"]: a["pid"] for a in cluster.json("job", "show", "ticker")["allocations"] if a["state"] == "running"}
    assert after == before


def test_impossible_job_is_rejected_with_the_nearest_miss(cluster):
    answer = cluster.json("run", str(EXAMPLES / "impossible.toml"), code=1)
    assert answer["error"]["code"] == "never-fits"
    assert answer["error"]["nearest"]["node"].startswith("a")
    assert answer["error"]["nearest"]["change"]
    assert "default/impossible" not in [row["job"] for row in cluster.json("job", "ls")["jobs"]]


def test_deadline_is_met_or_refused_at_once(cluster, tmp_path):
    example = EXAMPLES / "deadline.toml"
    assert cluster.json("job", "plan", str(example))["deadline"]["state"] == "on-track"
    cluster.json("run", str(example), "--wait", "--wait-timeout", "90")
    assert cluster.json("job", "show", "report")["deadline"]["state"] == "met"
    too_many = tmp_path / "too-many.toml"
    too_many.write_text(example.read_text().replace("replicas = 2", "replicas = 256").replace('"10m"', '"90s"'))
    error = cluster.json("run", str(too_many), code=1)["error"]
    assert error["code"] == "deadline-infeasible"
    assert "the earliest feasible deadline is" in cluster.run("job", "plan", str(too_many)).stdout.replace("\n", " ")


def test_work_goes_to_the_nearer_cheaper_or_cleaner_site(cluster, tmp_path):
    example, forecast = EXAMPLES / "sites", tmp_path / "forecast.csv"
    forecast.write_bytes(subprocess.check_output([sys.executable, example / "forecast.py"]))
    cluster.json("site", "assign", "a1", "a2", "--site", "north", "--price", "0.35", "--reserved")
    cluster.json("site", "assign", "a3", "a4", "--site", "west", "--price", "0.60")
    cluster.json("site", "latency", str(example / "latency.csv"))
    for site in ("north", "west"):
        cluster.json("site", "carbon", site, str(forecast), "--forecast")
    for score, nodes in {"latency": {"a3", "a4"}, "cost": {"a1", "a2"}, "carbon": {"a3", "a4"}}.items():
        text = (example / "near.toml").read_text().replace("latency =", f"{score} =").replace('"near"', f'"{score}"')
        (file := tmp_path / f"{score}.toml").write_text(text)
        cluster.json("run", str(file), "--wait", "--wait-timeout", "90")
        assert {allocation["node"] for allocation in cluster.json("job", "show", score)["allocations"]} <= nodes
        assert f"{score} 100% (" in " ".join(cluster.run("explain", score).stdout.split())
        cluster.json("stop", score)

    cluster.json("run", str(example / "flexible.toml"))
    assert "waiting for a cleaner hour, with 90 g" in cluster.json("explain", "flexible")["reason"]
    forecast.write_text(forecast.read_text().replace(",90", ",240"))
    cluster.json("site", "carbon", "west", str(forecast), "--forecast")
    assert cluster.json("run", str(example / "flexible.toml"), "--wait", "--wait-timeout", "90")["state"] == "complete"

    forecast.write_text("utc,west\n2022-01-01 00:00,200\n")
    assert "in the last seven days" in cluster.run("site", "carbon", "west", str(forecast)).stderr


def test_pending_job_is_accepted_times_out_and_is_explained(cluster):
    answer = cluster.json("run", str(EXAMPLES / "waiting.toml"), "--wait", "--wait-timeout", "2", code=3)
    assert answer["error"]["code"] == "not-placed"
    explained = cluster.json("explain", "crowd")
    assert not explained["placed"]
    assert explained["nearest"]["node"] in {"a1", "a2", "a3", "a4"}
    assert any(row["filter"] == "cpu" for row in explained["nodes"])
    cluster.json("stop", "crowd")


RATE_LIMITED = """
name = "rate-limited"
duration = "2s"
cluster.agents = 1
load.rate = "3/s"
load.timeout = "10s"
load.http = { replicas = 1, timeout = "10s", route.rate_limits = [{ requests = 5, period_ms = 3600000 }] }
expect.budget = { http_failed = 0 }
"""


def test_scenario_fails_when_the_users_of_its_service_see_errors(cluster, tmp_path):
    (tmp_path / "scenario.toml").write_text(RATE_LIMITED)

    def run_scenario():
        shutil.rmtree(tmp_path / "run", ignore_errors=True)
        return cluster.run(
            "chaos", "run", str(tmp_path / "scenario.toml"), "--out", str(tmp_path / "run"), "-o", "json"
        )

    # A run that was starved of CPU rightly leaves its budget undecided.
    ran = until(run_scenario, "a run gets enough CPU", accept=lambda ran: "starved of CPU" not in ran.stdout)
    assert ran.returncode == 1, ran.stdout + ran.stderr
    result = json.loads(ran.stdout)
    sent, failed = result["metrics"]["http_requests"], result["metrics"]["http_failed"]
    assert 1 <= sent - failed <= 4, "the limit lets five through, and the check before the load takes one"
    assert result["reasons"] == [f"http_failed is {failed}, over its budget of 0"]
    assert f"status 429 ({failed})" in (tmp_path / "run" / "report.html").read_text()
    assert "Users saw errors" in cluster.run("trace", "explain", result["trace"]).stdout
    assert cluster.json("route", "ls")["routes"] == []
    assert not [service for service in cluster.json("service", "ls")["services"] if result["run"] in service["service"]]
