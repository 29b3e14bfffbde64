"""A trace built from in-memory records equals the trace read from files."""

from __future__ import annotations

from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from chaos.checkers.base import Rule, run_rules
from chaos.checkers.harness import trace_complete
from chaos.checkers.runner import check_trace
from chaos.trace.events import Event, Trace, trace_of
from tests.support.traces.builder import good_run
from tests.support.traces.long_run import records


def test_memory_and_files_give_the_same_order_and_the_same_findings(tmp_path: Path) -> None:
    made = good_run()
    from_files, from_memory = made.trace(tmp_path), trace_of(records(made), lossless=False)
    assert [(e.ref, e.hlc, e.k, e.raw) for e in from_memory] == [(e.ref, e.hlc, e.k, e.raw) for e in from_files]
    assert check_trace(from_memory) == check_trace(from_files)


def test_in_memory_records_are_lossless(tmp_path: Path) -> None:
    lives = records(good_run())
    killed = next(life for life in lives if life[0] == "n3")
    just_before = trace_of(lives, lossless=False).incarnations[killed].last_hlc + 1
    assert trace_of(lives, lossless=False).incarnations[killed].may_have_lost(just_before)
    assert not trace_of(lives).incarnations[killed].may_have_lost(just_before)
    assert check_trace(trace_of(lives)).ok


class _Falling(Rule):
    """A rule that reports a decreasing number."""

    name = "falling"
    empty_reason = "no number"

    def __init__(self) -> None:
        super().__init__()
        self._last: Event | None = None

    def on_role(self, event: Event) -> None:
        self.verdict.checked += 1
        if self._last is not None and event.number("term") < self._last.number("term"):
            self.verdict.violated("it fell", self._last, event)
        self._last = event


def test_rule_receives_only_its_kinds_and_cites_the_violating_events() -> None:
    events = [Event(i << 16, "n1", "a", i, i / 1000, kind, {"term": x}) for i, (kind, x) in enumerate(
        [("role", 1), ("vote", 0), ("role", 3), ("role", 2), ("role", 5)], 1)]  # fmt: skip
    (finding,) = run_rules(Trace(events), [_Falling])
    assert (finding.ok, finding.checked) == (False, 4)
    assert finding.refs == ("n1/a/3", "n1/a/4")


@given(numbers=st.lists(st.integers(1, 6), min_size=1, max_size=6).map(sorted))
def test_incarnation_is_complete_when_each_event_appears_once(numbers: list[int]) -> None:
    trace = Trace([Event(at, "n1", "1", number, 0.0, "role", {}) for at, number in enumerate(numbers)])
    assert trace_complete(trace).ok == (numbers == list(range(1, len(numbers) + 1)))
