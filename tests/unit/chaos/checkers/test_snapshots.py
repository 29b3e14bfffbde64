"""Snapshot installs neither cause false violations nor hide real ones."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from chaos.checkers.runner import check_trace
from tests.support.traces.builder import ALL, TraceBuilder

REST = ["n1", "n2"]


def installed(made: TraceBuilder, node: str, index: int) -> None:
    """A replica replaces its whole log with a snapshot at `index`."""
    ph, term = made.hashes[index], made.terms[index]
    made.emit(node, "disk", op="snapshot-install", index=index, ph=ph, bytes=100, us=10)
    made.emit(
        node,
        "append",
        term=made.term,
        first=index,
        index=index,
        last_term=term,
        ph=ph,
        marks=[[index, ph]],
        recovered=True,
        snapshot=index,
    )


def run() -> TraceBuilder:
    """n3 misses some entries, catches up from a snapshot, restarts from a snapshot, and continues."""
    made = TraceBuilder()
    for number, node in enumerate((*ALL, "a1", "client")):
        made.start(node, f"{number:08x}")
    made.elect("n1", ALL)
    made.register(REST, "a1", cpu=1000)
    made.submit(REST, "default/web", "r1")
    epoch = made.bind(REST, "default/web.0", "a1", 400)
    made.emit("a1", "run", do="start", allocation="default/web.0", attempt=1, epoch=epoch, pid=77, cgroup="/x")
    made.emit("n1", "disk", op="snapshot-write", index=epoch, ph=made.hashes[epoch], bytes=100, us=10)
    installed(made, "n3", epoch)
    made.submit(ALL, "default/b", "r2")
    last = made.bind(ALL, "default/b.0", "a1", 300)
    made.ms += 500
    made.start("n3", "000000ff")
    installed(made, "n3", last)
    made.emit("a1", "run", do="exit", allocation="default/web.0", attempt=1, epoch=epoch, pid=77, exit={})
    made.release(ALL, "default/web.0", "a1", 400, epoch)
    made.submit(ALL, "default/c", "r3")
    for node in ALL:
        made.emit(node, "note", text="end")
    return made


def broken(made: TraceBuilder, directory: Path) -> list[str]:
    return sorted(finding.name for finding in check_trace(made.trace(directory)).violated)


def test_valid_run_with_snapshots_passes(tmp_path: Path) -> None:
    assert broken(run(), tmp_path) == []


def other_log(made: TraceBuilder) -> None:
    """The snapshot covers a different log."""
    made.lines("disk", "n3")[0]["ph"] = "f" * 16


def gap_behind_it(made: TraceBuilder) -> None:
    """The first entry after the snapshot is never applied."""
    index = made.lines("disk", "n3")[0]["index"] + 1
    life = next(life for life in made.all if life.node == "n3")
    life.lines = [line for line in life.lines if not (line["k"] in ("apply", "commit") and line["first"] == index)]
    for number, line in enumerate(life.lines):
        line["i"] = number


def going_back(made: TraceBuilder) -> None:
    """A replica installs a snapshot that is older than its applied index."""
    made.lines("disk", "n3")[0]["index"] = 1
    made.lines("disk", "n3")[0]["ph"] = made.hashes[1]


def no_snapshot_after_all(made: TraceBuilder) -> None:
    """A replica skips indexes without installing a snapshot."""
    made.remove(lambda line: line["k"] == "disk" and line["n"] == "n3")


def lost_behind_it(made: TraceBuilder) -> None:
    """A write that was acknowledged after the snapshot is missing on the replica that installed it."""
    for line in made.lines("job", "n3"):
        if line["request_id"] == "r3":
            line["request_id"] = "another"


@pytest.mark.parametrize(
    ("forge", "names"),
    [
        (other_log, ["log-matching"]),
        (gap_behind_it, ["commit-contiguous"]),
        (going_back, ["commit-contiguous"]),
        (no_snapshot_after_all, ["commit-contiguous"]),
        (lost_behind_it, ["deterministic-apply", "no-acknowledged-placement-lost"]),
    ],
)
def test_forged_trace_is_detected(forge: Callable[[TraceBuilder], None], names: list[str], tmp_path: Path) -> None:
    made = run()
    forge(made)
    found = broken(made, tmp_path)
    assert set(names) <= set(found), found


def refetched(made: TraceBuilder, node: str, index: int) -> None:
    """The replica restores a snapshot at `index`, and applies the later entries again."""
    last = len(made.hashes) - 1
    common = ("i", "t", "n", "inc", "lc", "hlc", "k")
    again = [line for line in made.lines(node=node) if line["k"] in ("node", "job", "place") and line["index"] > index]
    made.emit(node, "disk", op="state-refetch", index=index, ph=made.hashes[index], bytes=100, us=10)
    for line in again:
        made.emit(node, line["k"], **{key: value for key, value in line.items() if key not in common})
    made.emit(node, "apply", first=index + 1, index=last, ph=made.hashes[last])


def test_refetched_state_reapplies_entries_from_its_snapshot(tmp_path: Path) -> None:
    made = run()
    refetched(made, "n1", 4)
    assert broken(made, tmp_path) == []


def test_reapplied_entries_must_match_other_replicas(tmp_path: Path) -> None:
    made = run()
    refetched(made, "n1", 4)
    made.lines("place", "n1")[-1]["node"] = "a9"
    assert broken(made, tmp_path) == ["deterministic-apply"]


def test_reapplying_without_a_snapshot_is_a_violation(tmp_path: Path) -> None:
    made = run()
    refetched(made, "n1", 4)
    made.remove(lambda line: line["k"] == "disk" and line["op"] == "state-refetch")
    assert "commit-contiguous" in broken(made, tmp_path)
