"""With default settings, the cluster adapts to a steady delay between replicas, and adapts back when it ends."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from chaos.scenario.schema import parse_scenario
from chaos.simulation.scenarios import run_scenario

SCENARIO = """
name = "high-latency"
duration = "{duration_s}s"
[cluster]
replicas = 3
agents = 3
[load]
rate = "3/s"
timeout = "20s"
[[at]]
t = "2s"
fault = "delay"
from = "replicas"
to = "replicas"
latency = "{delay_ms}ms"
for = "70s"
{more}
[expect]
always = ["election-safety", "no-acknowledged-placement-lost"]
eventually = {{ leader = "5s", state-hash-equal = "10s" }}
sometimes = ["write-during-fault"]
budget = {{ acked_lost = 0, unavailable_ms = {outage_ms} }}
"""

RESTART = """
[[at]]
t = "30s"
fault = "kill"
target = "replica:n3"
for = "1s"
"""


def run(out: Path, *, more: str = "", **parameters: int) -> list[dict[str, Any]]:
    """Run the scenario, which must pass, and return its events with `t` in seconds since the delay began."""
    result = run_scenario(parse_scenario(SCENARIO.format(more=more, **parameters), "x.toml"), out=out)
    assert result.reasons == ()
    events = [json.loads(line) for path in out.glob("*.jsonl") for line in path.read_text().splitlines()]
    start_s = min(event["t"] for event in events if event.get("k") == "fault")
    return sorted(({**e, "t": e["t"] - start_s} for e in events if "k" in e), key=lambda event: event["t"])


def replicas_with_writes(events: list[dict[str, Any]]) -> set[str]:
    return {e["client"].removeprefix("client-") for e in events if e["n"] == "client" and e.get("ph") == "ok"}


@pytest.mark.parametrize(("delay_ms", "outage_ms"), [(750, 9_000), pytest.param(2_000, 20_000, marks=pytest.mark.soak)])
@pytest.mark.slow
def test_cluster_adapts_to_a_steady_delay_and_back(delay_ms: int, outage_ms: int, tmp_path: Path) -> None:
    events = run(tmp_path, delay_ms=delay_ms, outage_ms=outage_ms, duration_s=130)
    assert len([e for e in events if e["k"] == "role" and e["role"] == "leader" and e["t"] > 0]) == 1

    steady = [e for e in events if 35 < e["t"] < 70]
    assert {e["ph"] for e in steady if e["k"] == "op"} == {"invoke", "ok"}
    assert replicas_with_writes(steady) == {"n1", "n2", "n3"}
    assert [e for e in steady if e["k"] == "conn" or e.get("do") == "expire"] == []
    assert [e for e in events if e["k"] == "lease" and e["do"] == "lost"] == []

    timeouts_ms = {e["n"]: e["timeout_ms"] for e in events if e.get("waits") == "election"}
    assert set(timeouts_ms.values()) == {150}


@pytest.mark.soak
def test_restarted_replica_reconnects_and_serves_writes_under_a_delay(tmp_path: Path) -> None:
    events = run(tmp_path, delay_ms=2_000, outage_ms=20_000, duration_s=74, more=RESTART)
    assert replicas_with_writes([e for e in events if 60 < e["t"] < 70]) == {"n1", "n2", "n3"}
