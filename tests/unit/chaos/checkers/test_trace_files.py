"""Checkers on trace files: valid traces pass, forged ones fail, and truncated ones cause no false violations."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from chaos.checkers.client_requests import lost_writes
from chaos.checkers.runner import CheckResult, check_trace
from chaos.errors import ScenarioInvalid, TraceUnreadable
from chaos.report.story.summary import explain_trace
from chaos.trace.events import Event, Trace
from chaos.trace.reader import read_appended, read_trace
from testbed.traces.faults import KILLED
from tests.support.traces.builder import ALL, REST, TraceBuilder, good_run
from tests.support.traces.forgeries import FORGERIES, another_node_on_one_replica, message_crossed, second_leader


def check(made: TraceBuilder, directory: Path) -> CheckResult:
    return check_trace(made.trace(directory))


def broken(made: TraceBuilder, directory: Path) -> dict[str, tuple[str, ...]]:
    return {finding.name: finding.refs for finding in check(made, directory).violated}


def finding(made: TraceBuilder, directory: Path, name: str) -> tuple[bool | None, str]:
    found = next(invariant for invariant in check(made, directory).invariants if invariant.name == name)
    return found.ok, found.detail


def test_valid_run_passes_every_checker_and_is_not_weak(tmp_path: Path) -> None:
    result = check(good_run(), tmp_path)
    assert result.violated == ()
    assert result.ok
    assert result.weak == ()
    assert all(invariant.checked > 0 for invariant in result.invariants if invariant.ok)
    assert {invariant.name for invariant in result.invariants if invariant.ok} >= {name for _, name in FORGERIES}
    assert result.events == len(good_run().lines())


# -- forgeries: each one edits the trace and renumbers its events -------------------


@pytest.mark.parametrize(("forge", "invariant"), FORGERIES, ids=[f"{f.__name__}-{n}" for f, n in FORGERIES])
def test_a_forged_trace_fails_and_the_finding_names_its_events(
    forge: Callable[[TraceBuilder], None], invariant: str, tmp_path: Path
) -> None:
    made = good_run()
    forge(made)
    found = broken(made, tmp_path)
    assert invariant in found
    refs = {f"{line['n']}/{line['inc']}/{line['i']}" for line in made.lines()}
    assert found[invariant], "a violation names its events"
    assert set(found[invariant]) <= refs
    assert not check_trace(read_trace(tmp_path)).ok


def test_a_second_leader_is_named_with_both_leaders_events(tmp_path: Path) -> None:
    made = good_run()
    second_leader(made)
    refs = broken(made, tmp_path)["election-safety"]
    assert {ref.split("/")[0] for ref in refs} == {"n2", "n3"}


# -- no false alarms ------------------------------------------------------------------------------


@pytest.mark.parametrize("node", ALL)
@pytest.mark.parametrize("lost", [1, 2, 3, 5, 8])
def test_the_lost_tail_of_a_killed_replica_raises_no_alarm(node: str, lost: int, tmp_path: Path) -> None:
    """SIGKILL loses the last events: those of n3's first incarnation, or the end of another replica's trace."""
    made = good_run()
    life = next(life for life in made.all if life.node == node)
    if life is made.lives[node]:  # killed at the very end of the run
        made.emit("client", "fault", id="k2", kind="kill", target=node, **KILLED)
    del life.lines[-lost:]
    result = check(made, tmp_path)
    assert result.violated == ()


@pytest.mark.parametrize("cut", [1, 10, 50])
def test_incomplete_last_line_marks_the_trace_as_truncated(cut: int, tmp_path: Path) -> None:
    made = good_run()
    made.write(tmp_path)
    file = tmp_path / "n3-00000002.jsonl"
    file.write_bytes(file.read_bytes()[:-cut])
    trace = read_trace(tmp_path)
    assert check_trace(trace).violated == ()
    assert trace.incarnations["n3", "00000002"].truncated is (cut > 1)


def upgraded(made: TraceBuilder, node: str) -> None:
    """Make a replica look like another version, which traces more job fields and computes digests differently."""
    for life in made.all:
        life.lines[0]["revision"] = "2" if life.node == node else "1"
    for line in made.lines("job", node):
        line["tells"] = "more"
    for replica_name in ALL:
        made.emit(replica_name, "digest", index=3, digest="b:1" if replica_name == node else "a:2")


def test_field_traced_by_only_one_version_is_ignored(tmp_path: Path) -> None:
    made = good_run()
    upgraded(made, "n2")
    assert check(made, tmp_path).violated == ()


def test_replicas_of_different_versions_must_still_agree(tmp_path: Path) -> None:
    made = good_run()
    upgraded(made, "n2")
    another_node_on_one_replica(made)
    assert "deterministic-apply" in broken(made, tmp_path)


def test_dropped_events_with_a_note_raise_no_alarm(tmp_path: Path) -> None:
    made = good_run()
    life = made.lives["n2"]
    del life.lines[12:20]
    following = life.lines[12]
    note = {**{key: following[key] for key in ("t", "n", "inc", "lc", "hlc")}, "i": 0, "k": "note"}
    life.lines.insert(12, {**note, "text": "8 events are missing here", "dropped": 8})
    result = check(made, tmp_path)
    assert result.violated == ()
    assert any("n2" in why for why in result.weak)


def test_a_quorum_whose_appends_were_dropped_is_undecided(tmp_path: Path) -> None:
    made = good_run()
    index = made.lines("commit", "n2")[4]["index"]
    life = next(life for life in made.all if life.node == "n3")
    at = next(p for p, line in enumerate(life.lines) if line["k"] == "append" and line["index"] == index)
    following = life.lines[at + 1]
    note = {**{key: following[key] for key in ("t", "n", "inc", "lc", "hlc")}, "i": 0, "k": "note"}
    life.lines[at] = {**note, "text": "1 event is missing here", "dropped": 1}
    assert broken(made, tmp_path) == {}
    ok, detail = finding(made, tmp_path, "commit-by-quorum")
    assert ok is True
    assert "undecided: 1" in detail


def test_uncommitted_entry_of_a_partitioned_leader_is_not_a_lost_write(tmp_path: Path) -> None:
    """Only n1 has its entry. The majority commits another at that index, which later overwrites n1's."""
    made = good_run()
    index = made.lines("commit", "n2")[4]["index"]
    stepped = next(line for line in made.lines("role", "n1") if line["role"] == "follower")
    own = {"term": 1, "first": index, "index": index, "last_term": 1, "ph": "c" * 16, "marks": [[index, "c" * 16]]}
    made.insert("n1", "append", stepped, **own)
    committed = next(line for line in made.lines("commit", "n3") if line["index"] == index + 1)
    made.insert("n1", "append", committed, recovered=True, **{**own, "first": 1})
    assert broken(made, tmp_path) == {}


def test_applied_request_without_a_response_is_not_a_lost_write(tmp_path: Path) -> None:
    made = good_run()
    made.submit(ALL, "default/quiet", "r9", answered=False)
    assert broken(made, tmp_path) == {}


@pytest.mark.parametrize(("left", "ok"), [("client", None), ("[cn]*[t3]", None)])
def test_without_the_replicas_files_an_acknowledged_write_is_not_called_lost(left, ok, tmp_path: Path) -> None:
    made = good_run()
    for line in made.lines("meta"):
        line["nodes"] = ALL
    made.remove(lambda line: line["k"] == "commit" and line["n"] == "n3")
    made.write(tmp_path)
    for file in set(tmp_path.iterdir()) - set(tmp_path.glob(f"{left}-*")):
        file.unlink()
    trace = read_trace(tmp_path)
    (finding,) = check_trace(trace, ["no-acknowledged-placement-lost"]).invariants
    assert (finding.ok, lost_writes(trace)) == (ok, [])


def test_write_acknowledged_at_the_end_of_the_trace_is_undecided(tmp_path: Path) -> None:
    made = good_run()
    value = {"index": 99, "version": 1, "term": 2}
    made.emit("client", "op", id="r99", ph="ok", client="client-1", op="submit", key="default/x", value=value)
    ok, detail = finding(made, tmp_path, "no-acknowledged-placement-lost")
    assert ok is True
    assert "undecided" in detail


@pytest.mark.parametrize("crossed", [False, True])
def test_a_cut_without_counters_is_judged_by_its_messages(crossed: bool, tmp_path: Path) -> None:
    made = good_run()
    if crossed:
        message_crossed(made)
    del made.lines("heal")[0]["traffic"]
    assert (finding(made, tmp_path, "link-cut-silent")[0] is False) == crossed
    made.remove(lambda line: line["k"] == "send")
    assert finding(made, tmp_path / "silent", "link-cut-silent")[0] is None


@pytest.mark.parametrize(("to", "via", "crossed"), [("n2", "n4", False), ("n4", "n2", True)])
def test_a_relayed_message_may_go_around_a_cut_but_not_through_it(to, via, crossed, tmp_path: Path) -> None:
    made = good_run()
    message_crossed(made)
    next(line for line in made.lines("send") if line["m"] == "n1/00000000/2").update(to=to, via=[via])
    assert (finding(made, tmp_path, "link-cut-silent")[0] is False) == crossed


@pytest.mark.parametrize(("whole_ms", "healing_ms", "ok"), [(2800, 1, False), (1000, 1, True), (300, 2500, True)])
def test_a_message_may_cross_while_a_cut_is_applied_or_healed(whole_ms, healing_ms, ok, tmp_path: Path) -> None:
    made = good_run()
    message_crossed(made)
    made.lines("heal")[0].update(whole_ms=whole_ms, healing_ms=healing_ms)
    assert finding(made, tmp_path, "link-cut-silent")[0] is ok


def test_a_cut_without_a_heal_is_undecided(tmp_path: Path) -> None:
    made = good_run()
    made.remove(lambda line: line["k"] == "heal")
    ok, detail = finding(made, tmp_path, "link-cut-silent")
    assert ok is None
    assert "heal" in detail


def test_sampled_marks_of_large_batches_are_enough(tmp_path: Path) -> None:
    made = TraceBuilder()
    for number, node in enumerate(ALL):
        made.start(node, f"{number:08x}")
    made.elect("n1", ALL)
    first = len(made.hashes)
    for _ in range(200):
        made.hashes.append(f"{len(made.hashes):016x}")
        made.terms.append(1)
    last = len(made.hashes) - 1

    def span(low: int, high: int) -> dict[str, object]:
        marks = [[i, made.hashes[i]] for i in range(low, high + 1) if i % 64 == 0 or i == high]
        return {"term": 1, "first": low, "index": high, "last_term": 1, "ph": made.hashes[high], "marks": marks}

    made.emit("n1", "append", **span(first, last))
    made.emit("n2", "append", **span(first, 100))
    made.emit("n1", "commit", **span(first, 90))
    made.emit("n2", "append", **span(101, last))
    made.emit("n1", "commit", **span(91, last))
    assert broken(made, tmp_path) == {}


# -- weakness and nothing to check -------------------------------------------------------------


def test_a_run_without_faults_or_operations_is_weak(tmp_path: Path) -> None:
    made = TraceBuilder()
    for number, node in enumerate(ALL):
        made.start(node, f"{number:08x}")
    made.elect("n1", ALL)
    result = check(made, tmp_path)
    assert result.ok
    assert set(result.weak) == {"no fault was injected", "no operation succeeded"}
    unchecked = next(invariant for invariant in result.invariants if invariant.name == "capacity")
    assert (unchecked.ok, unchecked.checked) == (None, 0)


def test_run_without_a_voters_files_is_weak_and_the_summary_says_so(tmp_path: Path) -> None:
    folder = good_run().write(tmp_path)
    for file in folder.glob("n3-*.jsonl"):
        file.unlink()
    result = check_trace(read_trace(folder))
    assert result.weak == ("the configuration also names n3, whose trace is missing",)
    assert "The configuration also names n3, whose trace is missing." in explain_trace(read_trace(folder))[0].text


def test_trace_with_only_a_meta_event_does_not_pass(tmp_path: Path) -> None:
    made = TraceBuilder()
    made.start("n1", "00000000")
    result = check_trace(made.trace(tmp_path), ["election-safety", "capacity", "commit-by-quorum"])
    assert not result.ok
    assert "nothing was committed" in result.weak


def test_unknown_invariant_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ScenarioInvalid, match="no invariant 'nonsense'"):
        check_trace(good_run().trace(tmp_path), ["nonsense"])


# -- the reader ----------------------------------------------------------------------------------


def test_events_are_merged_by_hybrid_clock_node_incarnation_and_number(tmp_path: Path) -> None:
    trace = good_run().trace(tmp_path)
    keys = [(event.hlc, event.n, event.inc, event.i) for event in trace]
    assert keys == sorted(keys)
    assert len({event.n for event in trace}) == 6


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("not json", "not an event"),
        ("[1]", "not an event"),
        ('{"i": 1}', "without"),
        (json.dumps({"i": "1", "t": 1, "n": "n", "lc": 1, "hlc": 1, "inc": "x", "k": "note"}), "wrong type"),
        (json.dumps({"i": 1, "t": 1, "n": "n", "lc": 1, "hlc": -1, "inc": "x", "k": "note"}), "wrong type"),
        ("[" * 100_000, "not an event"),
    ],
)
def test_a_damaged_line_is_an_error_that_names_file_and_line(line: str, words: str, tmp_path: Path) -> None:
    good_run().write(tmp_path)
    file = tmp_path / "n1-00000000.jsonl"
    lines = file.read_text().splitlines()
    lines[4] = line
    file.write_text("\n".join(lines) + "\n")
    with pytest.raises(TraceUnreadable, match=r"n1-00000000\.jsonl:5") as refused:
        read_trace(tmp_path)
    assert words in str(refused.value)


def test_empty_directory_and_oversized_line_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(TraceUnreadable, match="not a directory"):
        read_trace(tmp_path / "none")
    with pytest.raises(TraceUnreadable, match="no trace"):
        read_trace(tmp_path)
    (tmp_path / "x-1.jsonl").write_bytes(b"x" * (3 << 20))
    with pytest.raises(TraceUnreadable, match="longer than"):
        read_trace(tmp_path)


def test_a_file_that_cannot_be_opened_is_named(tmp_path: Path) -> None:
    good_run().write(tmp_path)
    (tmp_path / "x-1.jsonl").mkdir()
    with pytest.raises(TraceUnreadable, match=r"cannot read .*x-1\.jsonl"):
        read_trace(tmp_path)


def test_rotated_files_belong_to_one_incarnation(tmp_path: Path) -> None:
    made = good_run()
    made.write(tmp_path)
    file = tmp_path / "n1-00000000.jsonl"
    lines = file.read_text().splitlines(keepends=True)
    file.write_text("".join(lines[:20]))
    (tmp_path / "n1-00000000.1.jsonl").write_text(lines[0] + "".join(lines[20:]))
    result = check_trace(read_trace(tmp_path))
    assert result.violated == ()
    assert result.ok


def test_a_majority_side_alone_proves_its_commits(tmp_path: Path) -> None:
    made = good_run()
    made.submit(REST, "default/only-two", "r8")
    assert broken(made, tmp_path) == {}


def test_overwritten_log_without_a_mark_counts_towards_a_commit() -> None:
    """n1 has 35 entries from a deposed leader, and then appends entries 22 to 53 in one batch.

    The new leader's own disk is slower, so the commit depends on n1.
    """
    told = [
        ("n1", 1, "append", {"first": 1, "index": 35, "ph": "a" * 16}),
        ("n2", 1, "role", {"role": "follower"}),
        ("n3", 1, "append", {"first": 1, "index": 35, "ph": "b" * 16}),
        ("n1", 2, "append", {"first": 22, "index": 53, "ph": "c" * 16}),
        ("n3", 2, "commit", {"first": 1, "index": 35, "ph": "b" * 16}),
    ]
    opened = [Event(0, node, "1", 0, 0.0, "meta", {"whole": True}) for node in ("n1", "n2", "n3")]
    events = [Event(at << 16, node, "1", number, at / 1e3, *rest) for at, (node, number, *rest) in enumerate(told, 1)]
    (found,) = check_trace(Trace([*opened, *events]), ["commit-by-quorum"]).invariants
    assert found.ok, found.detail


def test_truncated_file_is_not_lossless_and_causes_no_violation() -> None:
    """The simulator marks its trace files as lossless, but a truncated copy is not."""
    told = [
        ("n1", 1, "append", {"first": 1, "index": 1, "ph": "a" * 16}),
        ("n2", 1, "append", {"first": 1, "index": 2, "ph": "b" * 16}),
        ("n3", 1, "role", {"role": "follower"}),
        ("n2", 2, "commit", {"first": 2, "index": 2, "ph": "b" * 16}),
    ]
    opened = [Event(0, node, "1", 0, 0.0, "meta", {"whole": True}) for node in ("n1", "n2", "n3")]
    events = [Event(at << 16, node, "1", number, at / 1e3, *rest) for at, (node, number, *rest) in enumerate(told, 1)]
    for cut, holds in ([], False), ([("n1", "1")], None):
        (found,) = check_trace(Trace([*opened, *events], cut), ["commit-by-quorum"]).invariants
        assert found.ok is holds, found.detail


@pytest.mark.parametrize(("founders", "holds"), [(["n1", "n2"], False), (["n1", "n2", "n3"], None)])
def test_a_write_may_be_committed_first_by_a_replica_whose_file_is_not_there(founders: list[str], holds: bool) -> None:
    acknowledged = {"op": "submit", "ph": "ok", "id": "r1", "key": "default/j", "value": {"index": 1}}
    events = [
        *(Event(0, node, "1", 0, 0.0, "meta", {"whole": True, "nodes": founders}) for node in ("n1", "n2")),
        Event(100 << 16, "client", "1", 1, 0.1, "op", acknowledged),
        *(Event(900 << 16, node, "1", 1, 0.9, "commit", {"first": 1, "index": 1}) for node in ("n1", "n2")),
    ]
    (found,) = check_trace(Trace(events), ["no-acknowledged-placement-lost"]).invariants
    assert found.ok is holds, found.detail


def test_commit_with_a_huge_index_range_is_checked_quickly(tmp_path: Path) -> None:
    made = good_run()
    for line in made.lines("commit", "n2"):
        line["first"] = -(1 << 62)
    assert set(broken(made, tmp_path)) == {"commit-contiguous"}


@pytest.mark.parametrize(("before", "stepped_down_s", "holds"), [("n2", 10, True), ("n2", 14, False), ("n1", 14, None)])
def test_entry_on_a_stalled_disk_is_dated_by_its_leaders_step_down(
    before: str, stepped_down_s: int, holds: bool | None
) -> None:
    """A leader also need not wait for its own earlier lease."""
    told = [
        (1, "note", {"voters": {"n1": "a"}, "lease_ms": 6000}),
        (2, "role", {"role": "leader", "term": 3}),
        (stepped_down_s, "role", {"role": "follower", "term": 3}),
        (14, "append", {"first": 1, "index": 9, "last_term": 3, "ph": "a" * 16}),
        (15, "role", {"role": "leader", "term": 4}),
        (16, "commit", {"first": 1, "index": 9, "last_term": 3, "ph": "a" * 16}),
    ]
    nodes = ("n1", before, before, "n1", "n1", "n1")
    events = [
        Event(at_s * 1000 << 16, node, "1", n, at_s, *rest)
        for n, (node, (at_s, *rest)) in enumerate(zip(nodes, told, strict=True), 1)
    ]
    (found,) = check_trace(Trace(events), ["leader-lease-wait"]).invariants
    assert found.ok is holds, found.detail


def test_trace_from_before_the_codes_is_refused(tmp_path: Path) -> None:
    made = good_run()
    made.lines("meta")[-1]["version"] = 1
    made.write(tmp_path)
    with pytest.raises(TraceUnreadable, match="has trace format 1"):
        read_trace(tmp_path)
    with pytest.raises(TraceUnreadable, match="has trace format 1"):
        list(read_appended(tmp_path, {}))
