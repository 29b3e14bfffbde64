"""Measure what a fault and a further test cost in a shared system. Run ``python -m benchmarks.suites`` as root.

It runs pytest under ``skerry chaos exec``, against one Redis. A fault's time lasts until `system.fault` has entered or
left its block. A test's time is that of its three phases in pytest, for a test that does nothing.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[1]
SCENARIO = f'[cluster]\nreplicas = 1\n[system]\nfiles = ["{ROOT}/examples/node/redis.yaml"]\nwatch = "0s"\n'
SUITE = """
import statistics, time, pytest

FAULTS = {"isolate": {}, "reset": {}, "delay": {"latency": "10ms"}}
ROUNDS = 40
starts_s = []

@pytest.fixture(scope="session")
def system(skerry):
    return skerry.deploy("redis.toml")

def report(what, times_s):
    print(f"\\n{what}: median {statistics.median(times_s) * 1000:.0f} ms, at most {max(times_s) * 1000:.0f} ms")

@pytest.mark.parametrize("number", range(ROUNDS + 1))
def test_nothing(system, number):
    starts_s.append(time.perf_counter())
    if number == ROUNDS:
        report("a further test", [later - earlier for earlier, later in zip(starts_s, starts_s[1:])])

@pytest.mark.parametrize("fault", FAULTS)
def test_fault(system, fault):
    injecting_s, healing_s = [], []
    for _ in range(ROUNDS):
        time.sleep(0.1)
        began_s = time.perf_counter()
        with system.fault(fault, target="job:redis", may_be_idle=True, **FAULTS[fault]):
            injecting_s.append(time.perf_counter() - began_s)
            time.sleep(0.1)
            began_s = time.perf_counter()
        healing_s.append(time.perf_counter() - began_s)
    report(f"start {fault}", injecting_s)
    report(f"heal {fault}", healing_s)
"""


def main() -> int:
    """Print the figures, and return the run's exit code."""
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "redis.toml").write_text(SCENARIO)
        Path(directory, "test_costs.py").write_text(SUITE)
        isolated = ("unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "-")
        skerry = (sys.executable, "-m", "skerry", "chaos", "exec", "redis.toml", "--")
        pytest = (sys.executable, "-m", "pytest", "-qs", "-p", "pytest_skerry.plugin")
        variables = {"PYTHONPATH": f"{ROOT}:{ROOT}/pytest-skerry", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        return subprocess.call([*isolated, *skerry, *pytest], cwd=directory, env=os.environ | variables)  # noqa: S603


if __name__ == "__main__":
    sys.exit(main())
