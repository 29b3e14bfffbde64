"""Cutting a simulated trace causes no violation, hides no later one, and forgets earlier ones."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.checkers.runner import check_trace
from chaos.simulation.fuzz.plan import draw_plan
from chaos.simulation.fuzz.run import runner
from chaos.simulation.mutations import MUTATIONS
from chaos.trace.events import Trace
from chaos.trace.excerpt.compaction import compact
from chaos.trace.reader import damage, read_trace
from tests.support.budget import sample

SECOND = 1000 << 16
CUTS = 4
STATEFUL = {"capacity", "commit-by-quorum", "commit-contiguous", "deterministic-apply", "published-endpoints"}


def simulate(directory: Path, seed: int, *breaks: str) -> Trace:
    with runner(breaks, out=directory) as run:
        run(draw_plan(seed, None, False), False)
    return read_trace(directory)


def cut(trace: Trace, cut_hlc: int) -> Trace:
    """Cut as a run does: through an earlier checkpoint, which could not see what followed it."""
    saved_hlc = (trace.events[0].hlc + 3 * cut_hlc) // 4
    seen = Trace(event for event in trace if event.hlc < saved_hlc)
    checkpoint = compact(seen, saved_hlc - SECOND, is_checkpoint=True)
    return Trace(compact(Trace(checkpoint + trace.events[len(seen.events) :]), cut_hlc))


def violated(trace: Trace) -> set[str]:
    return {finding.name for finding in check_trace(trace).violated}


@pytest.mark.parametrize("seed", sample(range(40), in_ci=[6]))
@pytest.mark.slow
def test_correct_run_stays_clean_and_checked(tmp_path: Path, seed: int) -> None:
    trace = simulate(tmp_path, seed)
    held = {finding.name for finding in check_trace(trace, STATEFUL).invariants if finding.ok}
    for part in range(1, CUTS + 1):
        own = cut(trace, trace.events[len(trace.events) * part // (CUTS + 1)].hlc)
        result = check_trace(own)
        assert result.violated == ()
        assert damage(own) == []
        assert part > 1 or held <= {finding.name for finding in result.invariants if finding.ok}


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "name", sample(["ack-before-sync", "apply-twice", "no-pre-vote", "abort-stops-source"], in_ci=["ack-before-sync"])
)
@pytest.mark.slow
def test_violation_counts_only_after_the_cut(tmp_path: Path, name: str) -> None:
    checker = MUTATIONS[name].checker
    traces = (simulate(tmp_path / str(seed), seed, name) for seed in range(60))
    trace = next(trace for trace in traces if checker in violated(trace))
    (finding,) = check_trace(trace, [checker]).violated
    last_commit_hlc = trace.kind("commit")[-1].hlc
    evidence_hlc = [event.hlc for event in trace if event.ref in finding.refs and event.k != "note"]
    assert checker in violated(cut(trace, min(evidence_hlc)))
    assert checker not in violated(cut(trace, last_commit_hlc + SECOND))
