"""`skerry chaos run` and `sweep` in the simulator: load, sides, parameters, settings, metrics and results."""

from __future__ import annotations

import csv
import json
from pathlib import Path

import pytest

from chaos.backends.protocols import NotSent
from chaos.scenario.results import list_runs, read_result
from chaos.simulation.cluster import SimApi
from chaos.trace.reader import read_trace
from skerry.cli import main

REAL_REQUEST = SimApi.request
JOB = """
name = "web"
namespace = "shop"
replicas = 2
command = ["/bin/sleep", "600"]
terminationGracePeriodSeconds = 1
resources.requests.cpu = "250m"
"""
SPLIT = """
duration = "4s"
cluster.agents = 1
at = [{ t = "1s", for = "2s", fault = "partition", groups = ["leader", "rest+agent:*"] }]
[load]
rate = "9/s"
timeout = "1s"
sides = { old = "leader", new = "rest+agent:*" }
"""
DELAY = """
duration = "3s"
params.delay = "1ms"
load = { rate = "9/s", reads = "6/s" }
at = [{ t = "0s", for = "2.9s", fault = "delay", from = "replicas", to = "replicas", latency = "${delay}" }]
"""


@pytest.fixture
def chaos(tmp_path, monkeypatch, capsys):
    """Run a `skerry chaos` command on a scenario, in an empty working directory. Return (exit code, JSON output)."""
    monkeypatch.chdir(tmp_path)
    Path("lab").mkdir()
    Path("lab/web.toml").write_text(JOB)

    def run(command, text, *arguments):
        Path("lab/test.toml").write_text(f'name = "test"\n{text}')
        code = main.run(["chaos", command, "lab/test.toml", "--backend", "sim", "-o", "json", *arguments])
        return code, json.loads(capsys.readouterr().out)

    return run


def test_pinned_clients_run_job_files_reads_and_locks_through_a_partition(chaos):
    checks = ["linearizable", "locks-linearizable", "lock-exclusive", "lock-fifo"]
    load = f'files = ["web.toml"]\nreads = "9/s"\nlocks = 1\n[expect]\nalways = {checks}\neventually.all-placed = "2s"'
    code, result = chaos("run", SPLIT + load)
    assert (code, result["reasons"]) == (0, [])
    metrics = result["metrics"]
    assert metrics["unavailable_ms.old"] >= 2000 > 1000 > metrics["unavailable_ms.new"]
    assert metrics["availability_pct.old"] < metrics["availability_pct"] < metrics["availability_pct.new"]
    assert metrics["submit_to_running_p99_ms"] > metrics["write_p50_ms"]

    ((directory, stored),) = list_runs(Path("runs"))
    written = {file.name for file in directory.iterdir()}
    assert written == {"evidence.json", "junit.xml", "report.html", "result.json", "scenario.toml", "trace"}
    assert (stored.metrics, stored.backend) == (metrics, "sim")
    trace = read_trace(directory)
    binds = [event for event in trace.kind("place") if event.get("do") == "bind"]
    assert {(e.get("job"), e.get("requests")["cpu_millicores"]) for e in binds} == {
        (f"shop/load0-web-{stored.run[-5:]}", 250)
    }
    operations = [event.raw for event in trace.kind("op") if event.has("side")]
    assert all(operation["replica"] in stored.sides[operation["side"]] for operation in operations)
    assert len({(operation["id"], operation["side"]) for operation in operations}) == len(
        {operation["id"] for operation in operations}
    )
    done = {
        (operation["side"], operation["op"])
        for operation in operations
        if operation["ph"] == "ok" and operation["latency_ms"] > 0
    }
    assert done == {(side, op) for side in ("old", "new") for op in ("submit", "read", "acquire", "release")}


def test_budgets_of_a_side_fail_only_for_that_side(chaos):
    limits = {"unavailable_ms": 1000, "availability_pct": 80, "write_p99_ms": 500}
    budget = "\n".join(f'"{name}.{side}" = {limit}' for name, limit in limits.items() for side in ("old", "new"))
    code, result = chaos("run", f"{SPLIT}[expect.budget]\n{budget}\nwrite_p50_ms.old = 0")
    assert code == 1
    assert [reason.split()[0] for reason in result["reasons"]] == [f"{name}.old" for name in (*limits, "write_p50_ms")]
    assert result["reasons"][1].endswith("under its minimum of 80")


def test_stale_read_is_a_violation(chaos, monkeypatch):
    async def stale(api, replica, path, **options):
        response = await REAL_REQUEST(api, replica, path, **options)
        if path.startswith("/v1/jobs/") and options["body"] is None and response.status == 200:
            response.document["version"] = 0
        return response

    monkeypatch.setattr(SimApi, "request", stale)
    code, result = chaos("run", 'duration = "1s"\nload.reads = "5/s"')
    assert code == 1
    assert any(reason.startswith("linearizable:") for reason in result["reasons"])


def test_lock_granted_to_two_clients_is_a_violation(chaos, monkeypatch):
    async def separate_locks(api, replica, path, **options):
        return await REAL_REQUEST(api, replica, path.replace("/locks/", f"/locks/{replica}-"), **options)

    monkeypatch.setattr(SimApi, "request", separate_locks)
    _, result = chaos("run", 'duration = "1s"\nload.locks = 1')
    assert {"lock-exclusive", "locks-linearizable"} <= {reason.partition(":")[0] for reason in result["reasons"]}


@pytest.mark.parametrize(("limit_ms", "verdict"), [(500, "fail"), (5000, "unknown")])
@pytest.mark.slow_except("500-fail")
def test_cluster_that_does_not_recover_misses_its_budget(chaos, monkeypatch, limit_ms, verdict):
    async def n3_unreachable(api, replica, path, **options):
        if replica == "n3":
            raise NotSent("unreachable")
        return await REAL_REQUEST(api, replica, path, **options)

    monkeypatch.setattr(SimApi, "request", n3_unreachable)
    fault = 'at = [{ t = "0.5s", for = "0.5s", fault = "pause", target = "replica:n3" }]'
    _, result = chaos("run", f'duration = "2s"\n{fault}\nexpect.budget.recovery_ms = {limit_ms}')
    assert (result["verdict"], result["metrics"]["recovery_ms"]) == (verdict, None)
    assert "n3 had acknowledged no write" in result["reasons"][0]


@pytest.mark.slow
def test_recovery_waits_for_a_lost_node_and_its_allocations(chaos):
    text = """
        duration = "6s"
        cluster.agents = 1
        load = { rate = "9/s", jobs = 1, replicas = 1, kind = "service", command = ["/bin/sleep", "600"], \
                 on_disconnect = "stop" }
        at = [{ t = "0.5s", for = "3s", fault = "isolate", target = "agent:1" }]
        settings = { lease.duration_ms = 600, lease.fence_margin_ms = 100, agent.heartbeat_ms = 100 }"""
    _, result = chaos("run", text)
    trace = read_trace(Path(result["trace"]))
    restarted = [event for event in trace.kind("run") if event.get("do") == "began"][1]
    assert result["metrics"]["recovery_ms"] >= restarted.ms - trace.kind("heal")[-1].ms > 0


def test_settings_reach_replicas_and_single_agents(chaos):
    text = """
        duration = "4s"
        cluster.agents = 2
        load.rate = "3/s"
        at = [{ t = "0.2s", for = "3.5s", fault = "isolate", target = "leader" }]
        settings.raft.election_timeout_ms = 50"""
    flags = ("--set", "raft.election_timeout_ms=1s", "--set", "a2:agent.cpu=7", "--job", "lab/web.toml")
    _, result = chaos("run", text, *flags)
    assert result["metrics"]["elect_ms"] >= 750, "the timeout runs from the last heartbeat, up to 250 ms earlier"
    assert result["metrics"]["submit_to_running_p50_ms"] is not None
    nodes = [event.raw for event in read_trace(Path(result["trace"])).kind("node")]
    assert {node["node"]: node["capacity"]["cpu_millicores"] for node in nodes} == {"a1": 4000, "a2": 7000}


def test_deliberate_bug_fails_only_the_run_that_enables_it(chaos):
    code, result = chaos("run", SPLIT, "--break", "no-check-quorum")
    assert (code, result["breaks"]) == (1, ["no-check-quorum"])
    assert result["reasons"][0].startswith("cut-off-leader-steps-down")
    assert chaos("run", SPLIT)[0] == 0


@pytest.mark.slow
def test_sweep_shows_that_a_write_to_the_leader_takes_one_round_trip(chaos):
    code, sweep = chaos("sweep", DELAY, "--vary", "delay=10ms,50ms", "--seeds", "2", "--out", "out")
    assert code == 0
    for point, round_trip_ms in zip(sweep["points"], (20, 100), strict=True):
        assert [run["seed"] for run in point["runs"]] == [0, 1]
        assert point["metrics"]["leader_write_p50_ms"]["median"] == pytest.approx(round_trip_ms, abs=5)
        assert point["metrics"]["write_p50_ms"]["median"] == pytest.approx(2 * round_trip_ms, abs=8)
        assert point["metrics"]["read_p50_ms"]["median"] >= round_trip_ms
    rows = list(csv.DictReader(Path("out/sweep.csv").read_text().splitlines()))
    assert [(row["delay"], row["seed"]) for row in rows] == [(d, s) for d in ("10ms", "50ms") for s in "01"]
    page = Path("out/sweep.html").read_text()
    assert "<svg" in page
    assert 'href="02-50ms-seed1/report.html"' in page
    assert read_result(Path("out/02-50ms-seed1")).params == {"delay": "50ms"}
    assert json.loads(Path("out/sweep.json").read_text())["points"] == sweep["points"]


@pytest.mark.slow
def test_sweep_of_a_setting_exits_with_its_worst_verdict(chaos):
    text = SPLIT + "[expect]\nbudget.unavailable_ms = 700"
    code, sweep = chaos("sweep", text, "--vary", "raft.election_timeout_ms=150,900", "--seeds", "1")
    assert (code, [point["verdict"] for point in sweep["points"]]) == (1, ["pass", "fail"])


@pytest.mark.parametrize(
    ("text", "arguments", "message"),
    [
        (DELAY, "run --param dely=1ms", "no parameter 'dely'"),
        (DELAY, "run --param delay", "has no value"),
        (DELAY, "run --param delay=soon", "not a duration"),
        ("", "run --set raft.election_timeout=1", "did you mean raft.election_timeout_ms"),
        ("", "run --set raft.election_timeout_ms=1", "is not valid"),
        ("", "run --set a9:agent.cpu=1", "there is no a9"),
        ("", "run --set trace.dir=x", "cannot be changed"),
        ("", "run --break no-such-bug", "no mutation"),
        ("", "run --backend proxy --break pid-reuse", "needs a simulated node"),
        ("", "run --backend proxy --dir lab --set raft.read_lease_ms=1", "--temporary"),
        ("", "run --backend proxy --address 127.0.0.1:1 --break double-vote", "--temporary"),
        ("", "run --job lab/test.toml", "test.toml"),
        ('load.files = ["absent.toml"]', "run", "cannot read the job file"),
        ('load.sides = { a = "captain" }', "run", "not a valid selector"),
        ("expect.budget.unavailable_ms.east = 1", "run", "the sides are n1, n2, n3"),
        (DELAY, "sweep --vary delay=1ms,soon", "not a duration"),
        (DELAY, "sweep --vary delay=1ms,1ms", "distinct values"),
        (DELAY, "sweep --vary delay=1ms --param delay=2ms", "both varied and set"),
        (DELAY, "sweep --vary delay=1ms --metric speed", "no metric 'speed'"),
    ],
)
def test_bad_input_is_a_usage_error_before_anything_runs(chaos, text, arguments, message):
    command, *options = arguments.split()
    code, error = chaos(command, text, *options)
    assert code == 2
    assert message in json.dumps(error)
    assert not Path("runs").exists()


def test_run_does_not_overwrite_another(chaos):
    assert chaos("run", 'duration = "0.2s"', "--out", "out", "--runs", "2")[0] == 0
    Path("lab/scenario.toml").write_text("# another scenario")
    assert [chaos("run", "", "--out", out)[0] for out in ("out", "out/seed-1", "lab")] == [2, 2, 2]


@pytest.mark.slow
def test_pass_with_many_faults_prints_at_most_15_lines(tmp_path, capsys):
    steps = "".join(f'[[at]]\nt = "{at_s}s"\nfor = "0.5s"\nfault = "pause"\ntarget = "leader"\n' for at_s in range(5))
    (tmp_path / "many.toml").write_text(f'name = "many"\nduration = "5s"\n{steps}')

    def lines(*options: str) -> list[str]:
        out = f"--out={tmp_path}/out{len(options)}"
        assert main.run(["chaos", "run", str(tmp_path / "many.toml"), "--backend=sim", out, *options]) == 0
        return "".join(capsys.readouterr()).splitlines()

    assert len(lines()) <= 15
    assert sum("s: healed: pause" in line for line in lines("--verbose")) == 5
