"""Proposals: forwarding, retries across leader changes, and reported outcomes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, get_args

import pytest

from cluster.errors import NoQuorum, OutcomeUnknown, PeerNotReached, PeerUnreachable, SkerryError
from raft.errors import NotLeader, Overloaded
from scheduler.errors import CommandRejected
from scheduler.model.commands import Command, PromoteJob, SetNodeState
from scheduler.replication import proposals as proposals_module
from scheduler.replication.proposals import Applied, Proposals
from scheduler.state.results import NodeResult, decode_result, encode_result

COMMAND = PromoteJob("default", "web", 2, 1)
DONE = Applied(7, 3, NodeResult(index=7, node="a1", outcome="cordoned"))


class Replica:
    """A driver whose answers the test scripts."""

    def __init__(self, leader: str | None) -> None:
        self.known_leader = leader
        self.term = 1
        self.answers: list[Any] = []
        self.proposed: list[bytes] = []
        self.reads = 0

    @property
    def leader(self) -> str | None:
        return self.known_leader

    async def propose(self, data: bytes, *, timeout_s: float, label: str = "") -> Applied:
        self.proposed.append(data)
        return await self._next()

    async def wait_applied(self, index: int, *, timeout_s: float) -> None:
        raise AssertionError("a read point is applied")

    async def read_index(self, *, timeout_s: float, wait_s: float = 0.0) -> int:
        raise AssertionError("nobody wants to know that this replica leads")

    async def linearizable_read(self, *, timeout_s: float) -> int:
        self.reads += 1
        index: int = await self._next()
        return index

    async def _next(self) -> Any:
        answer = self.answers.pop(0)
        if isinstance(answer, BaseException):
            raise answer
        return await answer() if callable(answer) else answer


class Wire:
    """Links that hand requests to other Proposals, or fail as scripted."""

    def __init__(self) -> None:
        self.reached: dict[str, Callable[[str, bytes], Awaitable[bytes]]] = {}
        self.asked: list[tuple[str, str]] = []

    async def request(self, to: str, method: str, body: bytes, *, timeout_s: float) -> bytes:
        self.asked.append((to, method))
        if to not in self.reached:
            raise PeerUnreachable(f"{to} is gone")
        return await self.reached[to]("peer", body)


def make(node: str, replica: Replica, wire: Wire, **options: Any) -> Proposals:
    proposals = Proposals(
        node=node, consensus=replica, term=lambda: replica.term, peers=wire, encode_result=encode_result,
        decode_result=decode_result, **options,
    )  # fmt: skip
    wire.reached[node] = proposals.serve
    return proposals


@pytest.fixture
async def running() -> AsyncIterator[Callable[[Proposals], None]]:
    tasks: list[asyncio.Task[None]] = []
    yield lambda proposals: tasks.append(asyncio.create_task(proposals.run()))
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def test_leader_proposes_without_forwarding() -> None:
    replica, wire = Replica("n1"), Wire()
    replica.answers = [DONE]
    assert await make("n1", replica, wire).propose(COMMAND, timeout_s=1) == DONE
    assert wire.asked == []


async def test_follower_forwards_a_proposal_and_returns_the_result() -> None:
    wire, leading, following = Wire(), Replica("n1"), Replica("n1")
    leading.answers = [DONE]
    make("n1", leading, wire)
    applied = await make("n2", following, wire).propose(COMMAND, timeout_s=1)
    assert applied == DONE
    assert wire.asked == [("n1", "propose")]
    assert following.proposed == []


async def test_request_from_an_earlier_term_is_rejected() -> None:
    """The caller has retried by then, and may since have requested the opposite."""
    wire, leading, following = Wire(), Replica("n1"), Replica("n1")
    make("n1", leading, wire)
    serve, late = wire.reached["n1"], list[tuple[str, bytes]]()

    async def held_up(sender: str, body: bytes) -> bytes:
        late.append((sender, body))
        raise PeerUnreachable("no answer yet")

    wire.reached["n1"] = held_up
    with pytest.raises(OutcomeUnknown):
        await make("n2", following, wire).propose(COMMAND, timeout_s=0.01)
    leading.term = 2
    await serve(*late[0])
    assert leading.proposed == []


async def test_without_a_leader_the_outcome_is_not_done() -> None:
    replica, wire = Replica(None), Wire()
    with pytest.raises(NotLeader) as caught:
        await make("n1", replica, wire).propose(COMMAND, timeout_s=0.05)
    assert caught.value.outcome == "not-done"
    assert replica.proposed == []


async def test_without_a_leader_requests_fail_before_the_write_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposals_module, "LEADERLESS_S", 0.02)
    async with asyncio.timeout(5):
        with pytest.raises(NotLeader):
            await make("n1", Replica(None), Wire()).propose(COMMAND, timeout_s=60)


async def test_proposal_lost_with_its_leader_is_retried_on_the_next_leader() -> None:
    wire, following, next_leader = Wire(), Replica("n1"), Replica("n3")
    next_leader.answers = [DONE]
    make("n3", next_leader, wire)
    proposals = make("n2", following, wire)

    async def hang(sender: str, body: bytes) -> bytes:
        following.known_leader = "n3"  # n1 died with our request; n3 was elected
        proposals.leader_changed()
        await asyncio.Event().wait()
        raise AssertionError

    wire.reached["n1"] = hang
    applied = await proposals.propose(COMMAND, timeout_s=5)
    assert (applied.index, applied.result, applied.in_doubt) == (DONE.index, DONE.result, True)
    assert [to for to, _ in wire.asked] == ["n1", "n3"]


async def test_proposal_without_a_response_has_an_unknown_outcome() -> None:
    replica, wire = Replica("n1"), Wire()
    with pytest.raises(OutcomeUnknown) as caught:
        await make("n2", replica, wire).propose(COMMAND, timeout_s=0.1)
    assert caught.value.outcome == "unknown"
    assert len(wire.asked) > 1, "it is asked again until the deadline"


def test_every_command_is_known_to_be_repeatable_or_an_overwrite() -> None:
    repeatable = {
        "by request ID or serial number": "SubmitJob SubmitJobs StopJob ScaleJob RestartJob Once MergeProvisional",
        "by the version, epoch or index that it names": (
            "AutoscaleJob QuarantineJob DelayJob RollOut PromoteJob StartRuns Plan ReportStatus ReportStatuses "
            "StopUnknown NodesLost NodeSettled SetOwners PinRevision ReencryptSecret RemoveGateway RecordDecision "
            "Migrate ReportMigration AbortMigration Rebalance AdvanceMoves"
        ),
        "by a random ID or key": "CreateApiToken RevokeApiToken CreateJoinToken RevokeJoinToken Enrol EndSessions",
        "apply selects what is due": "AdvanceTime Collect Evict Reserve",
        "its only writer waits for it": "RegisterNode ReportVolumes SetLeaseBound AddGateway",
        "only the first has an effect": "RecordRevert UpgradeState",
        "a surplus one expires": "OpenSession",
    }
    classified = [name for names in repeatable.values() for name in names.split()]
    classified += [command.__name__ for command in proposals_module.OVERWRITES]
    assert sorted(classified) == sorted(command.__name__ for command in get_args(Command))


async def test_overwrite_is_repeated_only_if_it_certainly_had_no_effect() -> None:
    replica = Replica("n2")
    replica.answers = [NotLeader("not yet"), OutcomeUnknown("the leader changed"), DONE]
    with pytest.raises(OutcomeUnknown):
        await make("n2", replica, Wire()).propose(SetNodeState("a1", "cordoned", 1), timeout_s=5)
    assert len(replica.proposed) == 2


async def test_unsent_request_is_reported_as_not_done() -> None:
    replica, wire = Replica("n1"), Wire()

    async def refuse(sender: str, body: bytes) -> bytes:
        raise PeerNotReached("the link is down")

    wire.reached["n1"] = refuse
    with pytest.raises(PeerNotReached) as caught:
        await make("n2", replica, wire).propose(COMMAND, timeout_s=0.1)
    assert caught.value.outcome == "not-done"


@pytest.mark.parametrize(
    ("first", "outcome"), [(OutcomeUnknown("timed out"), "unknown"), (NotLeader("not any more"), "not-done")]
)
async def test_rejection_after_an_unknown_attempt_is_in_doubt(first: Exception, outcome: str) -> None:
    replica = Replica("n2")
    replica.answers = [first, Applied(8, 3, NodeResult(index=8, node="a1", code="bad-node-mark", message="no taint"))]
    applied = await make("n2", replica, Wire()).propose(COMMAND, timeout_s=5)
    with pytest.raises(CommandRejected) as caught:
        applied.checked_result()
    assert caught.value.outcome == outcome


async def test_leader_error_after_an_unknown_attempt_stays_unknown() -> None:
    replica, wire = Replica("n2"), Wire()
    replica.answers = [OutcomeUnknown("timed out"), Overloaded("too much")]
    with pytest.raises(OutcomeUnknown):
        await make("n2", replica, wire).propose(COMMAND, timeout_s=1)


@pytest.mark.parametrize("code", ["overloaded", "log-full"])
async def test_forwarded_rejection_keeps_its_error_code(code: str) -> None:
    wire, leading = Wire(), Replica("n1")
    error = Overloaded("too much", hint="wait")
    error.code = code  # type: ignore[misc]
    leading.answers = [error]
    make("n1", leading, wire)
    with pytest.raises(SkerryError) as caught:
        await make("n2", Replica("n1"), wire).propose(COMMAND, timeout_s=1)
    assert (caught.value.code, caught.value.outcome, caught.value.hint) == (code, "not-done", "wait")


async def test_proposal_sent_to_a_stale_leader_is_retried_on_the_new_one() -> None:
    wire, following, other, leading = Wire(), Replica("n1"), Replica("n3"), Replica("n3")
    other.answers = [NotLeader("not me", leader="n3")]
    leading.answers = [DONE]
    make("n1", other, wire)
    make("n3", leading, wire)
    proposals = make("n2", following, wire)

    async def learn() -> None:
        following.known_leader = "n3"
        proposals.leader_changed()

    asyncio.get_running_loop().call_later(0.01, lambda: asyncio.ensure_future(learn()))
    assert await proposals.propose(COMMAND, timeout_s=5) == DONE


async def test_pending_proposals_are_bounded() -> None:
    replica, wire = Replica("n1"), Wire()
    stuck = asyncio.Event()

    async def hang() -> Applied:
        await stuck.wait()
        return DONE

    replica.answers = [hang, hang, hang]
    proposals = make("n1", replica, wire, waiting_max=2)
    waiting = [asyncio.ensure_future(proposals.propose(COMMAND, timeout_s=5)) for _ in range(2)]
    for _ in range(3):
        await asyncio.sleep(0)
    assert proposals.waiting == 2
    with pytest.raises(Overloaded):
        await proposals.propose(COMMAND, timeout_s=5)
    stuck.set()
    assert await asyncio.gather(*waiting) == [DONE, DONE]
    assert proposals.waiting == 0


async def test_concurrent_barriers_share_one_round(running: Callable[[Proposals], None]) -> None:
    replica, wire = Replica("n1"), Wire()
    replica.answers = [11, 12]
    proposals = make("n1", replica, wire)
    running(proposals)
    assert await asyncio.gather(*(proposals.barrier(timeout_s=1) for _ in range(50))) == [11] * 50
    assert replica.reads == 1


async def test_barrier_requested_during_a_round_waits_for_the_next_round(running: Callable[[Proposals], None]) -> None:
    replica, wire = Replica("n1"), Wire()
    begun, finish = asyncio.Event(), asyncio.Event()

    async def first_round() -> int:
        begun.set()
        await finish.wait()
        return 11

    replica.answers = [first_round, 12]
    proposals = make("n1", replica, wire)
    running(proposals)
    early = asyncio.ensure_future(proposals.barrier(timeout_s=2))
    await begun.wait()
    late = asyncio.ensure_future(proposals.barrier(timeout_s=2))
    await asyncio.sleep(0)
    finish.set()
    assert (await early, await late) == (11, 12)


async def test_a_barrier_without_a_quorum_fails_in_time(running: Callable[[Proposals], None]) -> None:
    proposals = make("n1", Replica(None), Wire())
    running(proposals)
    with pytest.raises(NoQuorum):
        await proposals.barrier(timeout_s=0.1)


async def test_malformed_peer_request_gets_an_error_response() -> None:
    proposals = make("n1", Replica("n1"), Wire())
    assert b"bad-call" in await proposals.serve("peer", b"\xc1garbage")
