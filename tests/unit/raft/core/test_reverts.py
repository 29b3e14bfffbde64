"""A follower gives up its store if, and only if, it lacks an entry that it acknowledged."""

from __future__ import annotations

from copy import copy

import pytest

from raft.core.events import Reverted
from raft.messages import AppendReply, LogCheck, VoteRequest
from tests.support.raft.manual_cluster import ManualCluster, store_of


@pytest.mark.parametrize("old_log", [[1], [1, 1, 1, 1, 1, 1]], ids=["shorter", "longer"])
@pytest.mark.parametrize("later_writes", [0, 3])
def test_reverted_follower_is_noticed_and_does_not_vote(old_log: list[int], later_writes: int) -> None:
    cluster = ManualCluster(logs={"n3": old_log})
    saved = copy(cluster.disks["n3"])
    cluster.elect("n1", among=("n1", "n2"))
    cluster.propose("n1", b"forgotten")
    cluster.beat("n1")
    cluster.settle()
    for _ in range(later_writes):
        cluster.propose("n1", b"later")
        cluster.settle(("n1", "n2"))
    cluster.disks["n3"] = saved
    cluster.start("n3")
    cluster.beat("n1")
    cluster.settle()
    assert cluster.seen("n3", Reverted) == [Reverted("n1", 3)]
    assert cluster.receive("n2", "n3", VoteRequest(9, 99, 8, False, True)) == []


def test_delayed_rejection_is_no_revert() -> None:
    cluster = ManualCluster()
    cluster.elect("n1")
    cluster.receive("n3", "n1", AppendReply(cluster["n1"].term, False, 2, 0, 2, 0))
    assert cluster.deliver(lambda _sender, _to, message: isinstance(message, LogCheck)) == 1
    assert not cluster.seen("n3", Reverted)


@pytest.mark.parametrize(
    "check",
    [LogCheck(1, store_of("n3"), 2, 1), LogCheck(2, store_of("n9"), 7, 2), LogCheck(2, store_of("n3"), 2, 0)],
    ids=["deposed leader", "earlier store", "compacted on the leader"],
)
def test_check_that_proves_nothing_is_ignored(check: LogCheck) -> None:
    cluster = ManualCluster()
    cluster.elect("n1")
    assert cluster.receive("n1", "n3", check) == []
