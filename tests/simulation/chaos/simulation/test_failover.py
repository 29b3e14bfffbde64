"""One configuration on fast and slow networks: no needless elections, and fast failover.

The failover benchmark measures the same with more seeds and longer runs. Short runs suffice here,
because timeouts adapt within the first seconds.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import permutations
from statistics import median

import pytest

from chaos.simulation.mutations import MUTATIONS, resolve_target
from cluster.errors import SkerryError
from scheduler.replication.proposals import PROPOSE, ProposeRequest, encode_request
from testbed.sim.failovers import PAUSE_S, FailoverCluster, failovers
from testbed.sim.settings import quiet
from tests.support.budget import sample

ELECTED_MS = 300
ROUND_TRIPS = 3


@pytest.fixture(autouse=True)
def silence() -> Iterator[None]:
    with quiet():
        yield


@pytest.mark.parametrize(
    ("round_trip_ms", "minutes"),
    [(10, 1), *(pytest.param(*case, marks=pytest.mark.soak) for case in [(1, 1), (100, 2)])],
)
def test_healthy_cluster_elects_once_at_any_latency(round_trip_ms: int, minutes: int) -> None:
    trio = FailoverCluster(round_trip_ms, seed=round_trip_ms)
    with trio.world:
        trio.start()
        trio.world.run_for(60 * minutes)
        assert len(trio.led) == 1
        assert {replica.replication.driver.core.term for replica in trio.live.values()} == {2}, "nobody even stood"


@pytest.mark.parametrize("round_trip_ms", sample([1, 10, 100], in_ci=[100]))
def test_killed_leader_is_replaced_quickly_and_writes_resume(round_trip_ms: int) -> None:
    found = failovers(round_trip_ms, range(5))  # about one in seven needs a third round trip
    assert median([failover.elected_ms for failover in found]) < min(ELECTED_MS, 10 + 3 * round_trip_ms)
    acknowledged_ms_max = max(ROUND_TRIPS * round_trip_ms, 1000 * PAUSE_S)  # the clients may all be pausing
    assert median([failover.acknowledged_ms for failover in found]) <= acknowledged_ms_max


def _reset_links(trio: FailoverCluster, which: str) -> None:
    leader = trio.led[-1][1]
    pairs = list(permutations(trio.live, 2))
    of_leader = [pair for pair in pairs if leader in pair]
    follower = next(name for name in trio.live if name != leader)
    chosen = {"one": [pair for pair in of_leader if follower in pair], "the leader's": of_leader, "all": pairs}[which]
    for source, target in chosen:
        assert trio.world.network.reset(source, target)


@pytest.mark.parametrize(
    ("which", "mutation"), [("one", ""), ("the leader's", ""), ("all", ""), ("the leader's", "elect-after-reset")]
)
def test_reset_of_links_causes_no_election(which: str, mutation: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if mutation:
        monkeypatch.setattr(*resolve_target(MUTATIONS[mutation]), MUTATIONS[mutation].replacement)
    trio = FailoverCluster(10, seed=1)
    with trio.world:
        trio.start()
        trio.world.run_for(1)
        for _ in range(3):
            _reset_links(trio, which)
            trio.world.run_for(0.5)
        terms = {replica.replication.driver.core.term for replica in trio.live.values()}
        assert (terms == {2}) is not bool(mutation)


@pytest.mark.parametrize("down_ms", sample([0, 40, 90, 100, 110, 150], in_ci=[100]))
def test_leader_that_restarts_during_the_redials_is_replaced(down_ms: int) -> None:
    trio = FailoverCluster(100, seed=down_ms)  # the redials arrive after about 100 ms, so some are refused
    with trio.world:
        trio.start()
        trio.world.run_for(2)
        leader = trio.led[-1][1]
        trio.kill(leader)
        trio.world.run_for(down_ms / 1000)
        trio.start(leader)
        trio.world.run_for(1)
        assert len(trio.led) == 2


def test_new_cluster_forms_when_latency_exceeds_the_initial_timeout() -> None:
    trio = FailoverCluster(400, seed=1)
    with trio.world:
        trio.start()
        trio.world.run_for(20)
        assert len(trio.led) == 1
        assert trio.led[0][0] < 4_000_000_000
        assert trio.live["n1"].replication.driver.core.term <= 3


def test_invalid_forwarded_proposals_are_rejected_without_a_failover() -> None:
    trio, codes = FailoverCluster(1, seed=1), list[str]()

    async def forward(_: object) -> None:
        leader = trio.led[-1][1]
        follower = next(replica for name, replica in trio.live.items() if name != leader)
        for data in ("dc000263c0", "9201c0", ""):
            try:
                await follower.replication.proposals.call_leader(
                    leader,
                    PROPOSE,
                    encode_request(ProposeRequest(bytes.fromhex(data), 1000, follower.replication.proposals.term)),
                    1,
                )
            except SkerryError as error:
                codes.append(error.code)

    with trio.world:
        trio.start()
        trio.world.run_for(3)
        trio.world.hosts["n1"].spawn("sender", forward)
        trio.world.run_for(1)
        trio.writing = True
        trio.world.run_for(0.5)
        assert codes == ["bad-command", "bad-command", "bad-command"]
        assert trio.acknowledged
        assert len(trio.led) == 1
