from __future__ import annotations

from chaos.report.pages.logs import log_states
from testbed.traces.view_runs import SyntheticRun, partitioned_run


def _states(made: SyntheticRun, node: str) -> list[tuple[int, int, tuple[tuple[int, int], ...]]]:
    return [(state.last, state.commit, state.terms) for state in log_states(made.line())[node]]


def test_uncommitted_entry_is_overwritten_after_the_heal():
    assert _states(partitioned_run(), "n1")[-3:] == [
        (3, 2, ((1, 1),)),
        (4, 2, ((1, 1), (3, 2))),
        (4, 4, ((1, 1), (3, 2))),
    ]


def test_batch_that_spans_terms_takes_them_from_the_leader():
    made = SyntheticRun()
    made.at(1, "n1", "append", first=1, index=4, last_term=1)
    made.at(2, "n1", "append", first=5, index=6, last_term=3)
    made.at(3, "n2", "append", first=1, index=6, last_term=3)
    assert _states(made, "n2")[-1] == (6, 0, ((1, 1), (5, 3)))


def test_restart_forgets_the_commit_index_and_a_snapshot_replaces_the_log():
    made = SyntheticRun()
    made.at(1, "n1", "append", first=1, index=4, last_term=1)
    made.at(2, "n1", "commit", index=3)
    made.at(3, "n1", "store", inc="2", index=4)
    made.at(4, "n1", "disk", inc="2", op="snapshot-install", index=90)
    made.at(5, "n1", "store", inc="3", index=0)
    assert _states(made, "n1")[-3:] == [(4, 0, ((1, 1),)), (90, 90, ()), (0, 0, ())]
