"""Run each fault's documented example as a simulated scenario, and check its effect and timing."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from chaos.faults.registry import FAULTS
from chaos.scenario.schema import parse_scenario
from chaos.simulation.backend import sim_backend
from chaos.simulation.scenarios import run_scenario
from chaos.trace.coverage import sometimes
from chaos.trace.reader import read_trace
from tests.support.budget import sample


class Outcome:
    """A finished run."""

    def __init__(self, out, steps, replicas=3, extra=""):
        text = f"""
            name = "faults"
            duration = "4s"
            cluster = {{ replicas = {replicas}, agents = 1 }}
            load = {{ rate = "6/s", jobs = 8, replicas = 1, order = "sequential" }}
            expect.eventually = {{ leader = "10s", state-hash-equal = "15s" }}
            {extra}
            {steps}
        """
        self.said, self.clock_errors_ms, clusters = [], [], []

        def capture(cluster, *rest):
            clusters.append(cluster)
            return sim_backend(cluster, *rest)

        def say(line):
            self.said.append(line)
            world = clusters[0].world
            errors = [world.hosts[name].clock.wall_ns() - world.clock.wall_ns() for name in clusters[0].replicas]
            self.clock_errors_ms.append(round(sum(errors) / 1e6))

        with patch("chaos.simulation.scenarios.sim_backend", capture):
            self.result = run_scenario(parse_scenario(text, "faults.toml"), out=out, say=say)
        self.trace = read_trace(out)
        self.faults, self.heals = self.trace.kind("fault"), self.trace.kind("heal")

    @property
    def target(self):
        return self.faults[0].text("target").split(",")[0]


def step(t, length, fault, **fields):
    lines = [f"{name.rstrip('_')} = {value!r}" for name, value in fields.items()]
    return "\n".join(("[[at]]", f't = "{t}"', f'for = "{length}"', f'fault = "{fault}"', *lines, ""))


def elections(count):
    return lambda run: run.result.metrics["elections"] >= count


def restarts(count=1):
    def holds(run):
        started = run.trace.incarnations_of(run.target)
        return sum(incarnation.first_hlc > run.faults[0].hlc for incarnation in started) >= count

    return holds


def mentions(words):
    return lambda run: any(words in str(event.raw) for event in run.trace.events if event.n == run.target)


def holds_back_starts(run):
    """The load adds a job every 500 ms, but nothing starts for 900 ms."""
    starts = [event for event in run.trace.kind("run") if event.text("do") == "start"]
    return not any(0 < event.ms - run.faults[0].ms < 900 for event in starts)


def slow_writes(ms):
    return lambda run: run.result.metrics["write_p99_ms"] >= ms


def cut_links(count):
    def holds(run):
        silent = next(invariant for invariant in run.result.invariants if invariant.name == "link-cut-silent")
        return silent.ok and len(run.faults[0].sequence("links")) == count

    return holds


def clock_errors(at_start_ms, after_heal_ms):
    return lambda run: run.clock_errors_ms[1:3] == pytest.approx([at_start_ms, after_heal_ms], abs=2)


def reaches(*points):
    return lambda run: all(sometimes(run.trace)[point] for point in points)


EFFECTS = {
    **dict.fromkeys(("partition", "one-way-partition", "cut", "isolate", "drop-inbound"), elections(1)),
    **dict.fromkeys(("drop-outbound", "reset", "refuse", "pause", "stall", "slow-disk", "hung-disk"), elections(1)),
    **dict.fromkeys(("kill", "restart", "power", "power-all", "failing-disk", "bit-rot", "wipe"), restarts()),
    **dict.fromkeys(("kill-agent", "upgrade", "kill-sandboxer", "kill-sandboxer-midstep"), restarts()),
    **dict.fromkeys(("kill-node", "power-agent", "wipe-agent"), restarts(2)),
    "revert-disk": restarts(),
    "failing-journal": holds_back_starts,
    "bridge": cut_links(2),
    "ring": cut_links(10),
    "isolate-agents": cut_links(6),
    "flap": lambda run: [fault.ms - run.faults[0].ms for fault in run.faults] == [0, 1000, 2000],
    "delay": slow_writes(100),
    "jitter": slow_writes(20),
    "loss": slow_writes(100),
    "bandwidth": slow_writes(20),
    "clock-offset": clock_errors(-30_000, 0),
    "clock-drift": clock_errors(0, 500),
    "full-disk": mentions("the disk is full"),
    "kill-successor": elections(2),
    "interrupt-transfer": elections(1),
    "add-member": lambda run: bool(run.trace.incarnations_of("g1")),
    "delay-across-elections": elections(1),
    "power-mid-write": lambda run: any(fault.text("kind") == "power" for fault in run.faults),
    "reset-mid-request": reaches("client-request-reset", "forwarded-request-reset"),
    "isolate-mid-request": reaches("isolated-after-forwarding"),
}


IN_CI = ("partition", "flap", "power-all", "wipe", "kill-sandboxer", "full-disk", "clock-drift", "add-member")
"""One fault of each family. `test_fault_effects.py` measures every fault in CI."""


@pytest.mark.parametrize("name", sample([name for name in FAULTS if FAULTS[name].backends], IN_CI))
@pytest.mark.slow_except("partition", "kill-sandboxer", "full-disk")
def test_example_has_its_effect_and_the_cluster_recovers(name, tmp_path):
    example = FAULTS[name].example_step().replace('"2s"', '"1s"').replace('"5s"', '"2.5s"')
    extra = "settings.raft.snapshot_entries = 16" if name == "full-disk" else ""
    run = Outcome(tmp_path, example, 5 if name == "ring" else 3, extra)
    assert (run.result.verdict, run.result.reasons) == ("pass", ())
    assert name not in EFFECTS or EFFECTS[name](run)
    assert {event.text("id") for event in run.faults} == {event.text("id") for event in run.heals}
    assert f"3.5 s: healed: {run.said[1].removeprefix('1 s: ')}" in run.said


def test_no_effect_is_seen_without_its_fault(tmp_path):
    run = Outcome(tmp_path, step("1s", "2.5s", "clock-offset", target="leader", offset="1ms"))
    for name in EFFECTS.keys() - {"bridge", "ring", "isolate-agents"}:
        assert not EFFECTS[name](run), name


@pytest.mark.slow
def test_steps_fire_on_time_and_on_distinct_followers_while_no_leader_answers(tmp_path):
    steps = step("1s", "3s", "pause", target="leader") + step("1s", "3s", "ring", target="replicas")
    steps += step("1s", "3s", "kill", target="follower") * 2
    steps += step("3s", "1s", "isolate", target="follower") + step("3s", "1s", "delay", target="leader", latency="9ms")
    run = Outcome(tmp_path, steps, 5)
    offsets = [fault.ms - run.faults[0].ms for fault in run.faults]
    assert offsets[:4] == [0] * 4
    assert 1990 <= offsets[4] == offsets[5] <= 2110
    assert len({fault.text("target") for fault in run.faults if fault.text("kind") != "delay"}) == 5


@pytest.mark.parametrize(
    ("late", "words"),
    [
        (step("2s", "1s", "kill", target="follower") * 3, "there is no other follower"),
        (step("2s", "1s", "ring", target="replicas"), "at least four replicas"),
        (step("2s", "1s", "wipe", target="agent:1"), "wipe acts on replicas"),
        (step("2s", "1s", "partition", groups=["replicas", "rest"]), "'rest' matches no node"),
    ],
    ids=["followers", "ring", "wrong-kind", "empty-group"],
)
def test_step_that_cannot_match_is_reported_before_any_fault(late, words, tmp_path):
    run = Outcome(tmp_path, step("1s", "1s", "isolate", target="leader") + late)
    assert run.result.verdict == "unknown"
    assert words in run.result.reasons[0]
    assert not run.faults


@pytest.mark.slow
def test_healing_a_disk_fault_does_not_restart_a_killed_replica(tmp_path):
    run = Outcome(
        tmp_path, step("1s", "3s", "kill", target="replica:n2") + step("1s", "1s", "hung-disk", target="replica:n2")
    )
    assert not [event for event in run.trace.events if event.n == "n2" and 10 < event.ms - run.faults[0].ms < 2990]
