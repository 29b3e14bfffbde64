"""A seed produces the same run in one process and across processes with different hash seeds."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.budget import SOAK, sample
from tests.support.sim.traffic import digest_of_traffic

ROOT = Path(__file__).resolve().parents[4]
TRAFFIC = [f"{policy}/{transport}" for policy in ("fifo", "random", "pct") for transport in ("direct", "http")]


def elsewhere(hash_seed: str, names: list[str]) -> dict[str, dict[str, Any]]:
    """Run the named simulations in a subprocess with this hash seed, and return their results."""
    environment = {
        **os.environ,
        "PYTHONHASHSEED": hash_seed,
        "PYTHONPATH": str(ROOT),
    }
    command = [sys.executable, "-m", "tests.support.sim.traffic", *names]
    done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True, timeout=110)
    found: dict[str, dict[str, Any]] = json.loads(done.stdout)
    return found


@pytest.mark.slow
def test_both_transports_are_deterministic_under_every_policy_and_hash_seed() -> None:
    names = TRAFFIC if SOAK else ["pct/direct", "random/http"]
    one, other = elsewhere("0", names), elsewhere("1", list(reversed(names)))
    assert one == other
    assert all(result["events"] > 300 for result in one.values())
    assert len({result["digest"] for result in one.values()}) == len(names)


@pytest.mark.parametrize("transport", sample(["direct", "http"], in_ci=["direct"]))
def test_same_seed_repeats_in_one_process_and_different_seeds_differ(transport: str) -> None:
    first = digest_of_traffic(1, "random", transport)
    assert digest_of_traffic(1, "random", transport) == first
    assert digest_of_traffic(2, "random", transport)["digest"] != first["digest"]
