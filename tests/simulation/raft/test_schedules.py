"""Seeded fault schedules over the core and the real log store, with invariants checked at every step.

Set ``SKERRY_SEED=123`` to repeat one schedule.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterable

import pytest

from tests.support.budget import SOAK
from tests.support.raft.invariants import Violation
from tests.support.raft.mutations import MUTATIONS
from tests.support.raft.schedule import World

SEEDS = int(os.environ.get("SKERRY_SEEDS", "250" if SOAK else "25"))
BREAK_SEEDS = 500
"""The rarest bug shows in one schedule of about 65; the search ends with the first."""
BEGINS = {
    "chunk_at_wrong_offset": 27,
    "chunk_from_deposed_leader": 240,
    "joint_quorum_counted_as_a_union": 42,
    "learner_counted": 55,
    "read_without_a_round": 84,
    "log_cut_before_the_snapshot_is_durable": 105,
    "old_snapshot_installed": 13,
}
"""Where a search begins that would take long from 0."""
_ONE = os.environ.get("SKERRY_SEED")

#: What must have happened in 250 schedules, and how often at least, or their silence would prove nothing.
AT_LEAST = {
    "leader elected": 500,
    "leader elected during a partition": 100,
    "an old leader still believes it leads": 10,
    "leader stepped down without a quorum": 50,
    "leader stepped down for its slow disk": 25,
    "second candidate of a term": 100,
    "pre-vote refused": 500,
    "entries overwritten": 50,
    "entries overwritten with a write in flight": 1,
    "conflicting logs backed up": 10,
    "committed before the leader's own disk had it": 150,
    "crash before a write reached the disk": 100,
    "crash in the middle of a write": 25,
    "crash after a write, before its completion was seen": 50,
    "torn frame cut at start": 1,
    "voter crashed right after its vote": 150,
    "process resumed after a pause": 100,
    "message lost": 5_000,
    "message late": 2_500,
    "message repeated": 2_500,
    "message of a deposed leader": 25,
    "read answered": 1_000,
    "read refused: no-quorum": 50,
    "proposal refused: overloaded": 250,
    "proposal refused: not-leader": 250,
    "write acknowledged": 10_000,
    "snapshot-write": 2_500,
    "log compacted": 2_500,
    "restart through a snapshot": 250,
    "snapshot installed": 100,
    "snapshot transfer went on where it was": 10,
    "receiver crashed between two pieces": 15,
    "receiver found a part after its restart": 1,
    "crash in the middle of writing an own snapshot": 15,
    "crash in the middle of work with a peer's snapshot": 1,
    "disk lost": 75,
    "damaged store retired": 20,
    "wiped replica became a voter again": 100,
    "committed by a joint configuration": 500,
    "configuration fell back": 1,
    "leadership handed over": 30,
    "leader elected because another handed over": 30,
    "hand-over refused: no-successor": 10,
    "hand-over refused: not-leader": 50,
    "proposal refused: handing-over": 100,
    "leader cut off right after it changed the configuration": 30,
}


def _run(seed: int, sometimes: Counter[str]) -> int:
    try:
        return World(seed, sometimes).run()
    except Exception as error:
        repeat = f"SKERRY_SEED={seed} python -m pytest tests/simulation/raft/test_schedules.py"
        pytest.fail(f"{type(error).__name__} {error} | repeat: {repeat}", pytrace=_ONE is not None)


@pytest.mark.timeout(900)
def test_schedules_hold_invariants_and_meet_coverage_targets() -> None:
    sometimes: Counter[str] = Counter()
    for seed in [int(_ONE)] if _ONE else range(SEEDS):
        _run(seed, sometimes)
    if _ONE is None and SEEDS >= 250:
        weak = {what: sometimes[what] for what, least in AT_LEAST.items() if sometimes[what] < least}
        assert not weak, f"these happened too seldom: {weak}"


def _find(seeds: Iterable[int], names: tuple[str, ...]) -> tuple[int, Violation] | None:
    for seed in seeds:
        try:
            World(seed).run()
        except Violation as violation:
            if violation.invariant in names:
                return seed, violation
        except Exception:  # a bug may also be stopped by an assertion or the store; the invariants must see it too
            continue
    return None


@pytest.mark.timeout(900)
@pytest.mark.parametrize("break_it", MUTATIONS, ids=lambda mutation: mutation.__name__)
def test_mutation_is_caught(break_it: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch) -> None:
    break_it(monkeypatch)
    first = BEGINS.get(break_it.__name__, 0)
    found = _find(range(first, first + BREAK_SEEDS), MUTATIONS[break_it])
    assert found is not None, f"{BREAK_SEEDS} schedules did not notice: {break_it.__doc__}"


@pytest.mark.slow
def test_seed_is_deterministic_across_processes() -> None:
    program = "from tests.support.raft.schedule import World\nprint(*[World(seed).run() for seed in range(7, 12)])"
    runs = [
        subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, "PYTHONHASHSEED": str(salt), "PYTHONPATH": os.pathsep.join(["."])},
            check=True,
            capture_output=True,
            text=True,
            timeout=60,
        ).stdout
        for salt in (1, 2)
    ]
    assert runs[0] == runs[1]
    assert len(set(runs[0].split())) == 5
