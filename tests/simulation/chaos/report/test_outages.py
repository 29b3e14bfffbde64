"""Reported outages agree with an independent calculation, at any load rate and delay.

The calculation knows the scenario and reads raw events. The cluster is truly unavailable from a fault that takes its
leader or its majority until the next election, and a little longer while the new leader commits its first entry.
"""

from __future__ import annotations

import tempfile
from pathlib import Path

import pytest
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st

from chaos.report.story.headlines import headlines
from chaos.scenario.schema import parse_scenario
from chaos.simulation.scenarios import run_scenario
from chaos.trace.clients.outages import outages, outages_by_side
from chaos.trace.events import Trace
from chaos.trace.reader import read_trace
from chaos.trace.sentence import duration
from tests.support.budget import SOAK

SCENARIO = """
name = "outages"
duration = "8s"
cluster = {{ replicas = 3, agents = 0 }}
load.rate = "{rate}/s"
settings.raft.election_timeout_ms = 600
at = [
    {{ t = "200ms", fault = "delay", target = "replicas", latency = "{delay_ms}ms", for = "7500ms" }},
    {{ t = "{start_ms}ms", fault = "{fault}", target = "{target}", for = "4s" }},
]
"""


def troubled_ms(trace: Trace, replicas: set[str], since_ms: int, until_ms: int) -> int:
    """Return the time from the first write to these replicas in a period until the last one's response or the end."""
    events = [e for e in trace.kind("op") if e.n == "client" and e.get("replica") in replicas]
    sent = {
        (e.get("id"), e.get("replica")): e.ms for e in reversed(events) if e.get("ph") == "invoke" and e.ms >= since_ms
    }
    sent = {request: at_ms for request, at_ms in sent.items() if at_ms < until_ms - 110}  # a shorter wait is latency
    answers = [e.ms for e in events if e.get("ph") != "invoke" and (e.get("id"), e.get("replica")) in sent]
    return min(max(answers), until_ms) - min(sent.values()) if sent else 0


@settings(max_examples=150 if SOAK else 4, deadline=None, phases=(Phase.explicit, Phase.generate))
@example(rate=3, delay_ms=60, start_ms=1500, fault="isolate", target="follower", seed=1)
@example(rate=10, delay_ms=20, start_ms=1500, fault="isolate", target="leader", seed=1)
@example(rate=2, delay_ms=1, start_ms=1500, fault="kill", target="replicas", seed=1)
@example(rate=1, delay_ms=1, start_ms=1109, fault="kill", target="replicas", seed=3)
@given(
    rate=st.sampled_from([1, 2, 3, 5, 8, 13, 30]),
    delay_ms=st.integers(1, 100),
    start_ms=st.integers(1000, 2000),
    fault=st.sampled_from(["isolate", "kill", "pause"]),
    target=st.sampled_from(["follower", "leader", "replicas"]),
    seed=st.integers(1, 1000),
)
@pytest.mark.slow
def test_outages_match_the_true_unavailability(rate, delay_ms, start_ms, fault, target, seed):
    target = "leader" if (fault, target) == ("isolate", "replicas") else target
    text = SCENARIO.format(rate=rate, delay_ms=delay_ms, start_ms=start_ms, fault=fault, target=target)
    with tempfile.TemporaryDirectory() as out:
        result = run_scenario(parse_scenario(text, "outages.toml"), seed=seed, out=Path(out))
        trace = read_trace(Path(out))
    hit = [event for event in trace.kind("fault") if event.get("kind") != "delay"]
    began_ms, healed_ms = hit[0].ms, hit[0].ms + 4000
    elections_ms = [e.ms for e in trace.kind("role") if e.get("role") == "leader" and e.ms > began_ms]
    reported = [outage for outage in outages(trace) if outage.run == result.run]
    longest_ms = max((outage.duration_ms for outage in reported), default=0)
    summary = next(line.text for line in headlines(trace, (), run=result.run) if line.label == "Availability")
    assert result.metrics["unavailable_ms"] == longest_ms
    assert (f"lasted {duration(longest_ms)}" if reported else "No outage of the whole cluster") in summary

    in_flight_ms = 4 * delay_ms + 20
    if target == "follower":
        assert (reported, result.metrics["elect_ms"]) == ([], None)
        victim = hit[0].get("target").split(",")[0]
        expected_ms = troubled_ms(trace, {victim}, began_ms + in_flight_ms, healed_ms)
        assert result.metrics[f"unavailable_ms.{victim}"] >= expected_ms or expected_ms < 100
        assert {side for side, found in outages_by_side(trace).items() if found} <= {victim}
        return

    # Paused replicas may resume under the old leader.
    working_ms = elections_ms[0] if target == "leader" or fault == "kill" else healed_ms
    for outage in reported:
        assert began_ms - in_flight_ms <= outage.since_ms
        assert outage.until_ms <= max([working_ms, *elections_ms]) + 2 * in_flight_ms + 200
    expected_ms = troubled_ms(trace, {"n1", "n2", "n3"}, began_ms + in_flight_ms, working_ms)
    assert longest_ms >= expected_ms or expected_ms < 100
    if target == "leader":
        assert result.metrics["elect_ms"] == elections_ms[0] - began_ms
