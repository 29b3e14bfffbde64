"""The story says where an allocation ran before, during and after a merge."""

from __future__ import annotations

import pytest

from chaos.report.story.provisional import forks, merges, provisional_summary
from chaos.report.story.workloads import placements, replacements
from scheduler.model.provisional import PROVISIONAL_BASE
from testbed.traces.view_runs import START_MS, SyntheticRun

COMMITTED = {"allocation": "default/web.0", "epoch": 5}
PROVISIONAL = {"allocation": "default/web.0", "epoch": PROVISIONAL_BASE + 1}
BEFORE = "At the merge at index 9, default/web.0 ran on a1 and on a2 (provisionally)."


@pytest.mark.parametrize(
    ("decision", "ended_on", "during", "after"),
    [
        ("evicted", "a2", "kept running on a1, but got a second copy on a2", "After 1.0 s, it ran only on a1."),
        ("adopted", "a1", "moved from a1 to a2", "After 1.0 s, it ran only on a2."),
        ("evicted", "", "kept running on a1, but got a second copy on a2", "an end of the copy on a2."),
    ],
)
def test_allocation_moves_only_if_its_new_copy_survives(decision: str, ended_on: str, during: str, after: str) -> None:
    made = SyntheticRun()
    made.at(0, "a1", "run", do="start", **COMMITTED)
    made.at(1000, "a2", "run", do="start", **PROVISIONAL)
    made.at(5000, "n1", "merge", do=decision, index=9, job="default/web", node="a2", **PROVISIONAL)
    if decision == "adopted":
        made.at(5000, "n1", "place", do="bind", index=9, job="default/web", node="a2", **PROVISIONAL)
    for node, attempt in (("a1", COMMITTED), ("a2", PROVISIONAL)):
        made.at(0, node, "meta", whole=True)
        if node == ended_on:
            made.at(6000, node, "run", do="exit", **attempt)
    made.at(6000, "n1", "note", text="the end")
    trace = made.trace()

    assert [told.sentence.text for told in replacements(trace)] == [
        f"1 allocation of default/web {during}; both ran at once for 5.0 s."
    ]
    decided, whereabouts = (told.sentence.text for told in merges(trace))
    assert decided.startswith(f"The merge at index 9 {decision} ")
    assert whereabouts.startswith(BEFORE)
    assert whereabouts.endswith(after)
    assert placements(trace) == [], "an adoption places nothing"
    assert provisional_summary(trace, since_s=0) == f"Merge: 1 attempt {decision}."
    assert provisional_summary(trace, since_s=START_MS / 1000 + 6) == "", "the merge belongs to an earlier run"


def test_copy_that_an_earlier_merge_adopted_is_no_longer_provisional() -> None:
    made, second = SyntheticRun(), PROVISIONAL | {"epoch": PROVISIONAL_BASE + 2}
    for node, attempt in (("a1", PROVISIONAL), ("a2", second)):
        made.at(0, node, "meta", whole=True)
        made.at(1000, node, "run", do="start", **attempt)
    made.at(4000, "n1", "merge", do="adopted", index=8, job="default/web", node="a1", **PROVISIONAL)
    made.at(5000, "n1", "merge", do="evicted", index=9, job="default/web", node="a2", **second)
    assert merges(made.trace())[-1].sentence.text.startswith(BEFORE)


def test_fork_is_told_with_its_edits_and_placements() -> None:
    made = SyntheticRun()
    for ms, action in enumerate(("fork", "edit", "place", "place")):
        made.at(ms, "n3", "provisional", do=action, origin="n3", base=7, node="a2")
    (told,) = forks(made.trace())
    assert told.sentence.text.endswith("from index 7. It accepted 1 edit and placed 2 attempts on a2.")
