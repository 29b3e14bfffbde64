"""The story and the timeline show each change of the hash ring."""

from __future__ import annotations

import pytest

from chaos.report.pages.page_data import page_data
from chaos.report.story.shards import shard_moves, shard_summary
from cluster.sharding import Ring
from scheduler.controllers.shards import _describe_change
from testbed.traces.faults import KILLED, PAUSED
from testbed.traces.view_runs import START_MS, SyntheticRun

ALL, REST = ["n1", "n2", "n3"], ["n1", "n2"]
ON_N3, REMOVED, LATE = [node for number in range(50) if Ring(ALL).owner(node := f"a{number}") == "n3"][:3]
HEIR = Ring(REST).owner(ON_N3)
GAVE_UP = "the leader n1 needs no shard, because enough other replicas were live"


def ring_changes() -> SyntheticRun:
    """n3 loses its shard at 2 s, and gets it back at 12 s."""
    made = SyntheticRun().replicas(3)
    made.at(10, "n1", "node", do="register", node=ON_N3, index=1)
    made.at(11, "n1", "node", do="register", node=REMOVED, index=2)
    made.at(12, "n1", "node", do="removed", node=REMOVED, index=3)
    made.at(13_000, "n1", "node", do="register", node=LATE, index=40)
    for epoch, ms, owners, why in ((1, 20, ALL, ""), (2, 2000, REST, "n3 not live"), (3, 12_000, ALL, "n3 live")):
        for replica in REST:
            fields = {"index": 10 * epoch, "epoch": epoch, "owners": owners, "moved_ppm": 332_307}
            made.at(ms, replica, "shard", by="n1", why=why, **fields)
    return made


@pytest.mark.parametrize(
    ("is_killed", "cause"), [(True, "n3 was down"), (False, 'the leader n1 recorded "n3 not live"')]
)
def test_each_change_is_told_once_with_its_share_its_nodes_and_its_cause(is_killed: bool, cause: str) -> None:
    made = ring_changes().fault(1000, 5000, "kill", target="n3" if is_killed else "a9", **KILLED)
    assert [told.sentence.text for told in shard_moves(made.trace())] == [
        "n3 lost its shard, so jobs are now scheduled by n1 and n2. "
        f"33% of the hash ring moved, and with it {ON_N3} from n3 to {HEIR}. Cause: {cause}.",
        "n3 got a shard, so jobs are now scheduled by n1, n2 and n3. "
        f"33% of the hash ring moved, and with it {ON_N3} from {HEIR} to n3. Cause: the leader n1 found n3 live.",
    ]
    assert shard_summary(made.trace(), since_s=0) == "n3 lost its shard to n1 and n2 for 10.0 s."
    assert shard_summary(made.trace(), since_s=START_MS / 1000 + 3) == "", "the loss belongs to an earlier run"


@pytest.mark.parametrize(("links", "verb"), [("n3~n1", "reach"), ("n1~n3", "hear")])
def test_cause_names_the_direction_that_failed(links: str, verb: str) -> None:
    made = ring_changes().fault(500, 5000, "cut", links)
    assert shard_moves(made.trace())[0].sentence.text.endswith(f"Cause: n3 could not {verb} the leader n1.")


def test_leader_gives_up_and_takes_a_shard_for_its_own_reasons() -> None:
    made = ring_changes().fault(18_500, 19_500, "pause", target="n1", **PAUSED)
    made.at(20_000, "n1", "shard", by="n1", index=50, epoch=4, owners=["n2", "n3"], why="n1 leads")
    made.at(30_000, "n1", "shard", by="n1", index=60, epoch=5, owners=ALL, why="n1 live")
    causes = [told.sentence.text.partition("Cause: ")[2] for told in shard_moves(made.trace())[2:]]
    assert causes == [f"{GAVE_UP}.", "the leader n1 took a shard itself."]


@pytest.mark.parametrize(
    ("owners", "live_leader", "killed", "cause"),
    [
        (["n2", "n3"], None, "a9", 'the leader n1 recorded "n1 not live"'),
        (["n2"], "n1", "n3", f"n3 was down; {GAVE_UP}"),
        (["n2"], "n1", "a9", f'the leader n1 recorded "n3 not live"; {GAVE_UP}'),
    ],
)
def test_leader_that_gives_up_its_shard_is_told_apart_from_replicas_that_are_not_live(
    owners: list[str], live_leader: str | None, killed: str, cause: str
) -> None:
    made = ring_changes().fault(18_000, 21_000, "kill", target=killed, **KILLED)
    why = _describe_change(ALL, owners, live_leader)
    made.at(20_000, "n1", "shard", by="n1", index=50, epoch=4, owners=owners, why=why)
    assert shard_moves(made.trace())[-1].sentence.text.endswith(f"Cause: {cause}.")


def test_fault_that_began_after_the_leader_last_saw_the_replica_is_not_the_cause() -> None:
    made = ring_changes().fault(1990, 5000, "kill", target="n3", **KILLED)
    assert shard_moves(made.trace())[0].sentence.text.endswith('Cause: the leader n1 recorded "n3 not live".')


def test_cause_is_sought_before_the_decision_and_not_before_its_late_commit() -> None:
    made = ring_changes().fault(14_000, 16_000, "pause", target="n3", **PAUSED)
    made.fault(18_000, 21_000, "kill", target="n3", **KILLED)
    made.at(20_000, "n1", "shard", by="n1", index=50, epoch=4, owners=REST, time_ms=START_MS + 15_500)
    assert shard_moves(made.trace())[-1].sentence.text.endswith("Cause: n3 was paused.")


def test_timeline_has_a_lane_for_the_ring_only_if_it_changed() -> None:
    data = page_data(ring_changes().trace())
    bars = data.workloads
    assert bars.lane == [len(data.lanes) - 1] * 3
    assert bars.length == [1_980_000, 10_000_000, 1_000_000]
    assert bars.words[bars.label[1]].startswith(f"n3 lost its shard (33%): {ON_N3} from n3 to {HEIR}. Cause: ")
    assert [name for name, _ in page_data(SyntheticRun().replicas(3).trace()).lanes] == ALL
