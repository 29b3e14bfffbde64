"""Fuzzer runs pass all checkers and are deterministic.

A failure prints the command that reproduces it. Plans that once failed are saved in tests/simulation/seeds.
Only `make soak` runs those in its folder `soak`.
"""

from __future__ import annotations

import gc
import json
import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from chaos.checkers.runner import check_trace
from chaos.simulation.fuzz.campaign import Campaign, RunOptions
from chaos.simulation.fuzz.plan import Plan, draw_plan
from chaos.simulation.fuzz.run import run_plan, runner
from chaos.trace.reader import read_trace
from tests.support.budget import SOAK, sample

SEEDS = int(os.environ.get("SKERRY_SIM_SEEDS", "6" if SOAK else "2"))
"""`make soak` runs thousands."""
FIRST = 5_000
ROOT = Path(__file__).parents[5]
SAVED = ROOT / "tests" / "simulation" / "seeds"
PASSING = sorted(SAVED.rglob("*.json"))
EVENTS_MIN = 10_000
BUSY = 1


@pytest.mark.slow
def test_fresh_seeds_pass_all_checkers_and_leak_no_memory():
    objects = []

    def execute(seed, _):
        result = seed.run(run)
        gc.collect()  # otherwise the count includes the garbage of the last seed, whose size varies
        objects.append(len(gc.get_objects()))
        return result

    with runner() as run:
        report = Campaign(execute, RunOptions(), say=print).run_seeds(range(FIRST, FIRST + SEEDS))
    assert [failed.repro for failed in report.failures] == [], report.failures
    assert report.medians["virtual_s"] >= 20
    # Seeds with a full cluster or an outage are smaller. `test_plan.py` checks the least size of the others.
    assert report.ranges["agents"][1] >= 4
    assert report.ranges["jobs"][1] >= 50
    assert report.ranges["faults"][1] >= 3
    assert report.ranges["replicas"][0] >= 3
    assert report.sometimes["leader-changed"] > 0
    assert objects[:4][-1] - objects[0] < 15_000, "a seed that is not freed leaves about 20,000 objects"


@pytest.mark.parametrize("kept", sample(PASSING, in_ci=list(SAVED.glob("*.json"))), ids=lambda path: path.stem)
@pytest.mark.slow
def test_saved_regression_plan_passes(kept):
    plan = msgspec.json.decode(kept.read_bytes(), type=Plan)
    with runner():
        assert run_plan(plan).failures == ()


def test_failure_inside_a_task_group_shows_its_cause(monkeypatch):
    async def fail(self):
        raise ExceptionGroup("outer", [ExceptionGroup("inner", [ValueError("the cause")])])

    monkeypatch.setattr("chaos.simulation.fuzz.phases.Phases.run", fail)
    with runner():
        assert run_plan(draw_plan(FIRST)).failures[0].detail.startswith("ValueError: the cause")


SCRIPT = """
import json, sys
from chaos.simulation.fuzz.run import runner
from chaos.simulation import configs
from tests.support.sim.busy_plan import busy_plan
configs.HEARTBEAT_SAMPLE = 1  # every heartbeat: a long trace
with runner() as run:
    result = run(busy_plan(int(sys.argv[1]), sys.argv[2]), True)
print(json.dumps([result.digest, result.events, result.failures == ()]))
"""


def elsewhere(seed: int, transport: str, hash_seed: str) -> tuple[str, int, bool]:
    """Run a seed in a subprocess, and return (digest, events, clean)."""
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT, str(seed), transport],
        env={**os.environ, "PYTHONHASHSEED": hash_seed}, cwd=ROOT, stdout=subprocess.PIPE, check=True,
    )  # fmt: skip
    digest, events, clean = json.loads(done.stdout)
    return digest, events, clean


@pytest.mark.parametrize("transport", ["direct", "http"])
@pytest.mark.soak
def test_trace_depends_on_the_seed_and_not_on_the_process(transport):
    first, events, clean = elsewhere(BUSY, transport, "1")
    assert clean
    assert events >= EVENTS_MIN, "enough happened for a difference to show"
    assert elsewhere(BUSY, transport, "2")[0] == first
    if transport == "direct":  # the faster one; both compute the digest in the same way
        assert elsewhere(BUSY + 1, transport, "1")[0] != first


REPLAY = """
import msgspec, sys
from chaos.simulation.fuzz.plan import Plan
from chaos.simulation.fuzz.run import runner
with runner() as run:
    print(run(msgspec.json.decode(sys.stdin.read(), type=Plan), True).digest)
"""


@pytest.mark.slow
def test_trace_of_a_short_plan_does_not_depend_on_the_process():
    plan = (SAVED / "removed-before-it-was-out.json").read_bytes()
    digests = {
        subprocess.check_output(
            [sys.executable, "-c", REPLAY], input=plan, env={**os.environ, "PYTHONHASHSEED": hash_seed}, timeout=120
        ).strip()
        for hash_seed in ("1", "2")
    }
    assert len(digests) == 1
    assert b"" not in digests


@pytest.mark.slow
def test_a_seeds_trace_can_be_written_and_checked_by_itself(tmp_path):
    with runner(out=tmp_path) as run:
        result = run(draw_plan(BUSY, "direct"), True)
    checked = check_trace(read_trace(tmp_path))
    assert result.failures == ()
    assert checked.ok
    assert checked.weak == ()
    assert len(checked.violated) == 0
    assert checked.events >= result.events
