"""The story and the timeline show each change of the hash ring."""

from __future__ import annotations

import pytest

from chaos.report.pages.page_data import page_data
from chaos.report.story.shards import shard_moves, shard_summary
from cluster.sharding import Ring
from testbed.traces.faults import KILLED
from testbed.traces.view_runs import SyntheticRun

ALL, REST = ["n1", "n2", "n3"], ["n1", "n2"]
ON_N3, REMOVED, LATE = [node for number in range(50) if Ring(ALL).owner(node := f"a{number}") == "n3"][:3]
HEIR = Ring(REST).owner(ON_N3)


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


def test_timeline_has_a_lane_for_the_ring_only_if_it_changed() -> None:
    data = page_data(ring_changes().trace())
    bars = data.workloads
    assert bars.lane == [len(data.lanes) - 1] * 3
    assert bars.length == [1_980_000, 10_000_000, 1_000_000]
    assert bars.words[bars.label[1]].startswith(f"n3 lost its shard (33%): {ON_N3} from n3 to {HEIR}. Cause: ")
    assert [name for name, _ in page_data(SyntheticRun().replicas(3).trace()).lanes] == ALL
