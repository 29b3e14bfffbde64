from __future__ import annotations

import msgspec
import pytest

from raft.core.confchange import AddMember
from raft.core.core import Core
from raft.core.events import ChangeMembers, Persist, Received, Send, Tick
from raft.core.state import CoreConfig, Recovered
from raft.messages import (
    CONFIGURATION,
    Append,
    AppendReply,
    BootstrapEntry,
    BootstrapRequest,
    BootstrapResponse,
    Configuration,
    Entry,
    HardState,
    VoteRequest,
    encode_configuration,
)
from tests.support.raft.manual_cluster import FixedRng, ManualCluster, first_entry, log_of, store_of

EMPTY = {"n1": None, "n2": None, "n3": None}


def _ask_all(table: ManualCluster) -> None:
    for name in table.names:
        if table[name].configuration is None:
            table.tick(name, max(table.now, table[name].next_deadline_ns()))


def test_three_empty_replicas_bootstrap_and_elect_the_first() -> None:
    table = ManualCluster(logs=dict(EMPTY))
    _ask_all(table)
    table.settle()
    assert table["n1"].role == "leader", "the founder does not wait for a timeout"
    table.tick("n1")
    table.settle()
    configurations = [table[name].configuration for name in table.names]
    assert configurations[0] is not None
    assert configurations == [configurations[0]] * 3
    assert configurations[0].voters == {name: store_of(name) for name in table.names}
    assert len({table[name].log.hash_at(1) for name in table.names}) == 1
    assert [table[name].commit_index for name in table.names] == [2, 2, 2]


def test_no_bootstrap_while_an_initial_voter_is_silent() -> None:
    table = ManualCluster(logs=dict(EMPTY))
    for _ in range(20):
        _ask_all(table)
        table.settle(("n1", "n2"))
    assert [table[name].configuration for name in table.names] == [None, None, None]


def test_only_the_first_initial_voter_bootstraps() -> None:
    table = ManualCluster(logs=dict(EMPTY))
    for _ in range(5):
        table.tick("n2")
        table.tick("n3")
        table.take(lambda sender, to, message: to == "n1")
        table.deliver()
    assert not table.replicas["n2"].pending_writes
    assert not table.replicas["n3"].pending_writes


def test_an_empty_replica_never_votes_and_takes_no_entries() -> None:
    """A wiped disk has forgotten its votes (§5.2) and its acknowledgements (§5.3)."""
    table = ManualCluster(logs={"n1": None})
    for message in (
        VoteRequest(9, 9, 8, False, False),
        VoteRequest(9, 9, 8, True, False),
        Append(2, 0, 0, 1, 1, (first_entry(table.names),)),
    ):
        assert table.receive("n2", "n1", message) == []
    assert table["n1"].term == 0


def test_bootstrapped_replica_sends_entry_1_to_a_listed_empty_store() -> None:
    table = ManualCluster(logs={"n3": None})
    table.tick("n3")
    table.settle()
    assert table["n3"].configuration == table["n1"].configuration
    table.elect("n2")
    assert table["n3"].commit_index == 0 or table["n3"].commit_index == 2
    assert table["n3"].last_index == 2


def test_request_from_unknown_store_does_not_get_entry_1() -> None:
    table = ManualCluster(logs={"n3": None})
    for _ in range(3):
        table.receive("n3", "n1", BootstrapRequest("f" * 32), "f" * 32)
        assert [mail[2] for mail in table.take()] == [BootstrapResponse(store_of("n1"), False, "f" * 32)]


def test_invited_replica_learns_that_a_cluster_exists() -> None:
    table = ManualCluster(("n1",))
    table.elect("n1")
    question = BootstrapRequest("f" * 32)
    table.receive("n2", "n1", question, "f" * 32)
    assert table.take() == [], "nobody added it"
    table.step("n1", ChangeMembers(table.now, 1, AddMember("n2", "192.0.2.2:7100")))
    table.receive("n2", "n1", question, "f" * 32)
    assert [mail[2] for mail in table.take()] == [BootstrapResponse(store_of("n1"), False, "f" * 32, "n1")]


def test_request_with_mismatched_store_id_is_ignored() -> None:
    table = ManualCluster(logs={"n3": None})
    assert table.receive("n3", "n1", BootstrapRequest(store_of("n3")), "f" * 32) == []


def test_response_to_a_previous_store_does_not_trigger_bootstrap() -> None:
    """The responses that report empty stores are stale.

    Since then, the first voter has bootstrapped the cluster and lost its disk.
    """
    table = ManualCluster(logs=dict(EMPTY))
    _ask_all(table)
    table.deliver(lambda sender, to, message: sender == "n1")
    late = table.take()
    table.wipe("n1", "e" * 32)
    for sender, to, message in late:
        table.receive(sender, to, message)
    assert table["n1"].configuration is None
    table.tick("n1")
    table.settle()
    assert table["n1"].configuration is not None, "they are empty still, and say so to the new store"


def test_wiped_first_voter_does_not_bootstrap_again() -> None:
    table = ManualCluster(logs={"n1": None})
    table.replicas["n1"].core = Core(
        CoreConfig(id="n1", store_id="e" * 32, peers=table.names), Recovered(HardState(0, None), ()), FixedRng(1), 0
    )
    for _ in range(10):
        table.tick("n1")
        table.settle()
    assert table["n1"].configuration is None


@pytest.mark.parametrize(
    "entry",
    [
        Entry(1, 1, CONFIGURATION, b"garbage"),
        Entry(1, 2, CONFIGURATION, b""),
        Entry(1, 1, 1, first_entry(("n1", "n2", "n3")).data),
        Entry(1, 1, CONFIGURATION, encode_configuration(Configuration("c" * 32, 1, {"n1": "d" * 32, "n2": "e" * 32}))),
        Entry(1, 1, CONFIGURATION, encode_configuration(Configuration("c" * 32, 1, {"n1": store_of("n1")}))),
        Entry(1, 1, CONFIGURATION, msgspec.msgpack.encode([1, 2])),
    ],
    ids=["garbage", "another index", "a command", "another store", "without its sender", "another shape"],
)
def test_invalid_bootstrap_entry_is_ignored(entry: Entry) -> None:
    table = ManualCluster(logs=dict(EMPTY))
    assert table.receive("n2", "n1", BootstrapEntry(entry)) == []
    assert table["n1"].configuration is None


def test_entry_1_is_acknowledged_when_it_is_durable() -> None:
    table = ManualCluster(logs=dict(EMPTY))
    effects = table.receive("n1", "n2", BootstrapEntry(first_entry(table.names)))
    assert isinstance(effects[0], Persist)
    assert effects[0].hard_state == HardState(1, None)
    sends = [effect for effect in effects if isinstance(effect, Send)]
    assert [(send.message, send.after_persist) for send in sends] == [(AppendReply(1, True, 1, 0, 0, 0), True)]


def test_first_campaign_waits_until_a_majority_has_entry_1() -> None:
    table = ManualCluster(logs=dict(EMPTY))
    _ask_all(table)
    table.deliver()
    table.deliver()
    table.sync("n1")
    assert table["n1"].configuration is not None
    assert table["n1"].role == "follower"
    table.receive("n2", "n1", AppendReply(1, True, 1, 0, 0, 0))
    assert table["n1"].role == "pre-candidate"


def test_store_missing_from_its_configuration_does_not_campaign() -> None:
    names = ("n1", "n2", "n3")
    config = CoreConfig(id="n1", store_id="f" * 32, peers=names)
    core = Core(config, Recovered(HardState(1, None), log_of(names, [1])), FixedRng(1), 0)
    assert not core.is_voter
    for _ in range(20):
        core.step(Tick(core.next_deadline_ns()))
    assert core.role == "follower"


@pytest.mark.parametrize("retired", ["n1", "n2"])
def test_replacement_for_corrupt_store_does_not_bootstrap(retired: str) -> None:
    """One of the three empty stores replaces a store that had a log. Bootstrapping would create a second cluster."""
    table = ManualCluster(logs=dict(EMPTY))
    table.config = {"may_bootstrap": False}
    table.start(retired)
    table.config = {}
    for _ in range(5):
        _ask_all(table)
        table.settle()
    assert [table[name].configuration for name in table.names] == [None, None, None]


def test_bootstrap_messages_from_unknown_senders_are_ignored() -> None:
    table = ManualCluster(logs=dict(EMPTY))
    assert table.step("n1", Received(0, "n7", BootstrapRequest("f" * 32), "f" * 32)) == []


def test_single_replica_bootstraps_alone() -> None:
    table = ManualCluster(names=("n1",), logs={"n1": None})
    table.tick("n1")
    table.settle()
    assert (table["n1"].role, table["n1"].commit_index) == ("leader", 2)
