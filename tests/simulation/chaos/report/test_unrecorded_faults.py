"""A trace that lacks the records of its faults, as after ``docker kill``, must accuse nobody and tell no lie."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from chaos.checkers.runner import check_trace
from chaos.report.story.headlines import headlines
from chaos.report.story.summary import explain_trace, stated_facts
from chaos.scenario.schema import parse_scenario
from chaos.simulation.fuzz.oracles.story import Witness, check_story, contradiction
from chaos.simulation.fuzz.run import run_plan
from chaos.simulation.fuzz.seeds import plan_of_seed
from chaos.simulation.logs import quiet_log
from chaos.simulation.node import SimNode
from chaos.simulation.scenarios import run_scenario
from chaos.simulation.world import World
from chaos.trace.attempts import all_attempts
from chaos.trace.events import Trace, trace_of
from chaos.trace.facts import Replaced
from chaos.trace.faults import fault_intervals
from chaos.trace.observed import observed_faults
from chaos.trace.processes import interruptions
from chaos.trace.reader import read_trace
from testbed.sim.settings import quiet
from tests.support.budget import sample
from tests.support.sim.cluster import SimCluster
from tests.support.sim.nodes import settings_for
from tests.support.traces.unrecorded import without_fault_records

FENCED_SERVICE = """
name = "outside"
duration = "{duration_s}s"
cluster = {{ replicas = 3, agents = 2 }}
{more}

[load]
rate = "4/s"
jobs = 2
order = "sequential"
replicas = 2
kind = "service"
command = ["/bin/sleep", "3600"]
grace = 1
on_disconnect = "stop"
"""


def step(at_s: int, fault: str, target: str, for_s: int) -> str:
    return f'[[at]]\nt = "{at_s}s"\nfault = "{fault}"\ntarget = "{target}"\nfor = "{for_s}s"\n'


def run(out: Path, *steps: str, duration_s: int = 28, more: str = "") -> tuple[Trace, Witness]:
    text = FENCED_SERVICE.format(duration_s=duration_s, more=more) + "".join(steps)
    witness = Witness()
    run_scenario(parse_scenario(text, "outside.toml"), out=out, witness=witness)
    return read_trace(out), witness


def story(trace: Trace) -> str:
    return "\n".join(
        [*(f"{line.label}: {line.text}" for line in headlines(trace)), *(s.line for s in explain_trace(trace))]
    )


def problems(trace: Trace, witness: Witness) -> Iterator[str]:
    """Yield what is wrong without the records of the faults, and also without the kernels' events."""
    unrecorded, live = without_fault_records(trace), without_fault_records(trace, is_live=True)
    for variant in (unrecorded, live):
        yield from (f"{finding.name}: {finding.detail}" for finding in check_trace(variant).violated)
    yield from (failure.detail for failure in check_story(unrecorded, witness))
    # A sandboxer traces no init container, and a start a moment late. So its moves are compared as bounds, below.
    for fact, text in stated_facts(live):
        if not isinstance(fact, Replaced) and (truth := contradiction(fact, witness)):
            yield f"{text}: {truth}"
    for attempt in all_attempts(live):
        ends_ms = [1000 * at_s for at_s in witness.ended_s.get((attempt.allocation, attempt.epoch), ())]
        latest_ms = attempt.ended.ms + 2 if attempt.ended else float("inf")
        if not attempt.certain and ends_ms and not any(attempt.end_ms - 2 <= ms <= latest_ms for ms in ends_ms):
            yield f"{attempt.allocation} ended at {ends_ms}, not between {attempt.end_ms} and {latest_ms}"
    yield from _unnoticed(trace, unrecorded)


def _unnoticed(trace: Trace, unrecorded: Trace) -> Iterator[str]:
    """Yield each long kill or pause of a process that was running, in which the process shows no interruption."""
    starts_s = {event.n: event.t for event in reversed(trace.kind("process"))}
    for fault in fault_intervals(trace):
        node, since_s, until_s = fault.nodes[0] if fault.nodes else "", fault.since_s, fault.until_s
        is_abrupt = fault.absence and not fault.node_effect.stopped
        if is_abrupt and fault.heal and until_s - since_s > 2 and starts_s.get(node, until_s) < since_s:
            own = [seen for seen in unrecorded.derive(interruptions) if seen.node == node]
            if not any(seen.since_ms < 1000 * until_s and seen.until_ms > 1000 * since_s for seen in own):
                yield f"the {fault.kind} of {node} at {since_s} was not noticed"


def test_node_that_died_with_its_workloads_is_not_accused_of_a_double_run(tmp_path: Path) -> None:
    trace, witness = run(tmp_path, step(2, "power-agent", "agent:1", 22))
    assert list(problems(trace, witness)) == []
    text = story(without_fault_records(trace, is_live=True))
    assert "Observed: a1 stopped running without a shutdown, and started again 2" in text
    assert "the trace does not show whether the old process had ended by then" in text
    assert "had ended while its sandboxer was down, at an unknown time in the last 2" in text
    assert "twice" not in text
    assert "at once" not in text
    assert observed_faults(trace) == []


@pytest.mark.slow
def test_witness_dates_the_end_of_a_workload_to_the_power_cut(tmp_path: Path) -> None:
    _, witness = run(tmp_path, step(2, "power-agent", "agent:1", 1), duration_s=4)
    first = next(process for process in witness.processes if process.node == "a1")
    assert first.until_s == witness.ended_s[first.allocation, first.epoch][0]


@pytest.mark.slow
def test_restarted_agent_does_not_prove_that_a_workload_outlived_its_sandboxer(tmp_path: Path) -> None:
    steps = (
        step(2, "kill-agent", "agent:1", 1),
        step(6, "pause", "agent:1", 20),
        step(7, "kill-sandboxer", "agent:1", 1),
    )
    trace, witness = run(tmp_path, *steps, duration_s=32)
    assert list(problems(trace, witness)) == []
    assert "at once" not in story(without_fault_records(trace, is_live=True))


@pytest.mark.slow
def test_frozen_node_is_not_accused_of_a_double_run(tmp_path: Path) -> None:
    trace, witness = run(tmp_path, step(2, "stall", "agent:1", 22))
    assert list(problems(trace, witness)) == []
    text = story(without_fault_records(trace, is_live=True))
    assert "Observed: a1 was frozen for at least 21.9 s" in text
    assert "both existed at once, while a1 was frozen" in text
    assert "twice" not in text


@pytest.mark.parametrize(
    ("fault", "told"),
    [
        ("kill", "stopped running without a shutdown.*Cause: the leader n. stopped running"),
        ("pause", "was frozen for at least 4.9 s.*Cause: the leader n. was frozen"),
        ("isolate", "got no response from any other replica for at least.*Cause: the leader n. was disconnected"),
        ("restart", "shut down, and started again"),
    ],
)
@pytest.mark.slow_except("pause-*", "isolate-*")
def test_story_names_what_happened_to_the_leader(tmp_path: Path, fault: str, told: str) -> None:
    settings = '[settings]\n"raft.election_timeout_ms" = 300'
    trace, witness = run(tmp_path, step(4, fault, "leader", 5), duration_s=11, more=settings)
    assert list(problems(trace, witness)) == []
    unrecorded = without_fault_records(trace, is_live=True)
    assert len(observed_faults(unrecorded)) == 1
    assert re.search(f"(?s)Observed: n. [^.]*{told}", story(unrecorded))


@pytest.mark.parametrize("afterwards", ["", "power-agent", "stall"])
@pytest.mark.slow_except("stall")
def test_real_double_run_fails_whatever_happens_to_the_node_afterwards(tmp_path: Path, afterwards: str) -> None:
    steps = [step(2, "isolate", "agent:1", 28), step(24, afterwards, "agent:1", 4) if afterwards else ""]
    breaks = 'breaks = ["no-fencing"]'
    trace, _ = run(tmp_path, *steps, duration_s=32, more=breaks)
    assert "at-most-one-process" in [
        found.name for found in check_trace(without_fault_records(trace, is_live=True)).violated
    ]


@pytest.mark.parametrize("seed", sample(range(100), in_ci=[2, 13, 26], in_gate=[]))
def test_fuzzed_run_is_judged_and_told_truly_with_and_without_the_records(tmp_path: Path, seed: int) -> None:
    witness = Witness()
    with quiet_log():
        assert run_plan(plan_of_seed(seed), witness=witness, out=tmp_path).failures == ()
    assert list(problems(read_trace(tmp_path), witness)) == []


def start_slowly(node: SimNode) -> None:
    """Start the agent, which then needs 5 s to connect to its sandboxer."""
    connect = node.connect

    async def connect_slowly(tracer):
        await asyncio.sleep(5)
        return await connect(tracer)

    node.connect = connect_slowly
    node.start()


@pytest.mark.parametrize("is_cut_off", [False, True])
@pytest.mark.slow
def test_slow_start_of_an_agent_is_no_disconnection(is_cut_off: bool) -> None:
    with quiet(), World(1) as world:
        cluster = SimCluster(world, nodes=0)
        world.run_for(5)
        node = cluster.nodes["a1"] = SimNode(world.host("a1"), settings_for("a1", "n1:7100"), cluster.store)
        if is_cut_off:
            cluster.isolate("a1")
        start_slowly(node)
        world.run_for(12)
        faults = observed_faults(trace_of(world.recording.records_by_process))
    assert [fault.text.partition(" for ")[0] for fault in faults] == (
        ["a1 kept running, but got no response from a majority of the replicas"] if is_cut_off else []
    )


@pytest.mark.parametrize("is_cut_off", [False, True])
@pytest.mark.parametrize("stop", [SimNode.crash, SimNode.stop_agent, SimNode.power_off])
@pytest.mark.slow_except("crash-*")
def test_slow_restart_of_an_agent_is_no_disconnection(stop: Callable[[SimNode], None], is_cut_off: bool) -> None:
    with quiet(), World(1) as world:
        cluster = SimCluster(world, nodes=1)
        world.run_for(8)
        if is_cut_off:
            cluster.isolate("a1")
        stop(cluster.nodes["a1"])
        world.run_for(2)
        start_slowly(cluster.nodes["a1"])
        world.run_for(25)
        faults = observed_faults(trace_of(world.recording.records_by_process))
    assert [fault.interval.is_disconnection for fault in faults] == ([False, True] if is_cut_off else [False])
    assert all(fault.lasted_ms <= 20_000 for fault in faults), "the 5 s before the first dial do not count"
