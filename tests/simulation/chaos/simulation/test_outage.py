"""A service stays where it is while its nodes return from an outage, one by one."""

from __future__ import annotations

import pytest

from chaos.scenario.schema import parse_scenario
from chaos.simulation.scenarios import run_scenario
from chaos.trace.reader import read_trace

JOB = "{name: web, command: [server], replicas: 4, ports: [{containerPort: 80}]}"
SCENARIO = """
name = "outage"
duration = "${last} + 15s"
params = { agents = 3, first = "20s", last = "26s" }
cluster = { replicas = 1, agents = "${agents}" }
load = { rate = "1/s", files = ["web.yaml"] }
at = [
    { t = "5s", fault = "isolate-agents", for = "${first}" },
    { t = "5s", fault = "isolate", target = "agent:2", for = "${last}" },
]
"""


@pytest.mark.parametrize(
    ("params", "is_replaced"),
    [({}, False), ({"agents": "4"}, False), ({"last": "50s"}, True)],
    ids=["all-lost", "storm", "one-stays-away"],
)
@pytest.mark.slow_except("storm", "one-stays-away")
def test_work_is_replaced_only_if_its_node_stays_down_after_the_others_return(params, is_replaced, tmp_path):
    (tmp_path / "web.yaml").write_text(JOB)
    result = run_scenario(parse_scenario(SCENARIO, str(tmp_path / "outage.toml"), params), out=tmp_path / "run")
    assert result.verdict == "pass", result.reasons
    placed = {
        (event.text("allocation"), event.number("epoch"))
        for event in read_trace(tmp_path / "run").kind("place")
        if event.get("do") == "bind"
    }
    assert (len(placed) > 4) == is_replaced
