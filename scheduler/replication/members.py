"""List and change the Raft membership, and transfer leadership. Any replica forwards these requests to the leader."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from cluster.config.settings import ADDRESS_PATTERN
from cluster.errors import SkerryError
from raft.core.confchange import AddMember, Change, PromoteMember, RemoveMember, members
from raft.errors import MembershipRefused, NoSuccessor, NotLeader
from raft.messages import Configuration, ReplicaId
from raft.node.driver import Driver
from scheduler.model.responses.members import Member, MemberList
from scheduler.model.timeouts import WAIT_S_MAX
from scheduler.replication import proposals
from scheduler.replication.proposals import LeaderResponse, Proposals, decode_rpc, timeout_seconds

MEMBERS = "members"
LIST_S = 1.0
"""How long a listing waits for the leader before falling back to this replica's own view."""


class ListMembers(Struct, frozen=True, array_like=True, tag="ls"):
    """List the members."""


class Add(Struct, frozen=True, array_like=True, tag="add"):
    """Add replica `id` at `address`."""

    id: ReplicaId
    address: Annotated[str, Meta(min_length=3, max_length=262, pattern=ADDRESS_PATTERN)]
    learner: bool


class Remove(Struct, frozen=True, array_like=True, tag="remove"):
    """Remove replica `id`."""

    id: str


class Promote(Struct, frozen=True, array_like=True, tag="promote"):
    """Promote a learner to a voter."""

    id: str


class Transfer(Struct, frozen=True, array_like=True, tag="transfer"):
    """Transfer leadership to `id`, or to the most up-to-date voter if `id` is ""."""

    id: str


Operation = ListMembers | Add | Remove | Promote | Transfer


class MembersRequest(Struct, frozen=True, array_like=True):
    """A membership operation for the leader, with a timeout and the term that the sender knows."""

    operation: Operation
    timeout_ms: int
    term: int


_request_decoder = msgspec.msgpack.Decoder(MembersRequest)
_membership_decoder = msgspec.msgpack.Decoder(MemberList)


class Members:
    """Run membership operations through the leader.

    Args:
        node: This replica's ID.
        driver: The local Raft driver.
        proposer: Forwards requests to the leader.
        address: Returns a replica's address as known locally.
        now_ns: The driver's clock.
        on_removed: Called on the leader with the ID of a replica that it has removed.
    """

    def __init__(
        self,
        *,
        node: str,
        driver: Driver,
        proposer: Proposals,
        address: Callable[[str], str],
        now_ns: Callable[[], int],
        on_removed: Callable[[str], Awaitable[None]] | None = None,
    ) -> None:
        self._node = node
        self._driver = driver
        self._proposer = proposer
        self._address = address
        self._now_ns = now_ns
        self._on_removed = on_removed

    async def show(self) -> MemberList:
        """List the members. Falls back to the local view if no leader responds."""
        try:
            response = await self._run_on_leader(ListMembers(), LIST_S)
        except SkerryError:
            return self._local_view()
        return _membership_decoder.decode(response.result)

    async def change(self, operation: Add | Remove | Promote) -> int:
        """Add, remove or promote a member, and return the log index of the change.

        Raises:
            SkerryError: The change is not allowed, or failed like any other write.
        """
        return (await self._run_on_leader(operation, WAIT_S_MAX)).index

    async def transfer(self, to: str) -> str:
        """Transfer leadership and return the new leader.

        Raises:
            SkerryError: `to` is not a voter, or the transfer failed and nothing changed.
        """
        leader = self._driver.leader
        if leader is None:
            raise NotLeader("cannot transfer leadership: there is no leader", hint="see `skerry status`", leader=None)
        if leader == self._node:
            return await self._transfer_leadership(to)
        body = proposals.encode_request(MembersRequest(Transfer(to), int(WAIT_S_MAX * 1000), self._proposer.term))
        return (await self._proposer.call_leader(leader, MEMBERS, body, WAIT_S_MAX)).result.decode()

    async def serve(self, sender: str, body: bytes) -> bytes:
        """Handle the ``members`` RPC."""
        try:
            request = decode_rpc(_request_decoder.decode, body)
            self._proposer.check_term(request.term)
            response = await self._run_locally(request.operation, timeout_seconds(request.timeout_ms))
        except SkerryError as error:
            response = proposals.error_response(error)
        return proposals.encode_response(response)

    async def _run_on_leader(self, operation: Operation, timeout_s: float) -> LeaderResponse:
        in_doubt = False

        async def attempt(leader: str, left_s: float) -> LeaderResponse:
            nonlocal in_doubt
            before, in_doubt = in_doubt, True
            try:
                if leader == self._node:
                    return await self._run_locally(operation, left_s)
                body = proposals.encode_request(MembersRequest(operation, int(left_s * 1000), self._proposer.term))
                return await self._proposer.call_leader(leader, MEMBERS, body, left_s)
            except SkerryError as error:
                if before and isinstance(operation, Remove) and error.code == "no-such-member":
                    return LeaderResponse(0, 0, b"", None)  # an earlier attempt with an unknown outcome removed it
                in_doubt = before or error.outcome == "unknown"
                raise

        return await self._proposer.through_leader(attempt, timeout_s, writes=not isinstance(operation, ListMembers))

    async def _run_locally(self, operation: Operation, timeout_s: float) -> LeaderResponse:
        """Run `operation` locally. Raises NotLeader on a follower."""
        if self._driver.leader != self._node:
            raise NotLeader(f"{self._node} is not the leader", hint="retry shortly", leader=self._driver.leader)
        match operation:
            case ListMembers():
                return LeaderResponse(0, 0, msgspec.msgpack.encode(self._local_view()), None)
            case Transfer():
                return LeaderResponse(0, 0, (await self._transfer_leadership(operation.id)).encode(), None)
            case Remove():
                await self._step_down_if_leaving(operation.id)
        index = await self._driver.change_members(_change(operation), timeout_s=timeout_s)
        if isinstance(operation, Remove) and self._on_removed is not None:
            await self._on_removed(operation.id)
        return LeaderResponse(index, 0, b"", None)

    async def _step_down_if_leaving(self, leaving: str) -> None:
        """Transfer leadership before the leader is removed, to avoid an election. The new leader then removes it."""
        if leaving != self._node:
            return
        try:
            leader = await self._driver.transfer_leadership(why="it was being removed")
        except NoSuccessor:
            return  # it then removes itself, or Raft rejects the change
        raise NotLeader(f"{self._node} transfers leadership before it is removed", hint="retry shortly", leader=leader)

    async def _transfer_leadership(self, to: str) -> str:
        configuration = self._driver.core.configuration
        assert configuration is not None, "a leader has a configuration"
        if to == self._node:
            return to
        if to and to not in configuration.voters:
            raise MembershipRefused(
                "no-such-voter", f"{to} is not a voter and cannot become leader", hint="see `skerry member ls`"
            )
        if list(configuration.voters) == [self._node]:
            raise MembershipRefused(
                "no-such-voter",
                f"{self._node} is the only voter",
                hint="add another replica first: skerry replica --join",
            )
        return await self._driver.transfer_leadership(to or None, why="an operator requested it")

    def _local_view(self) -> MemberList:
        core = self._driver.core
        configuration = core.configuration
        if configuration is None:
            return MemberList(cluster="", generation=0, index=0, leader=None, members=())
        replicas = sorted({**configuration.addresses, **members(configuration)})
        return MemberList(
            cluster=configuration.cluster_id,
            generation=configuration.generation,
            index=core.configuration_index,
            leader=core.leader,
            members=tuple(self._member(configuration, replica) for replica in replicas),
        )

    def _member(self, configuration: Configuration, replica: str) -> Member:
        core, store = self._driver.core, members(configuration).get(replica, "")
        role = "leader" if replica == core.leader else _role(configuration, replica)
        address = configuration.addresses.get(replica) or self._address(replica)
        progress = core.progress.get(replica)
        if replica == self._node and core.leader == replica:
            return Member(replica, store, role, address, core.durable_index, core.last_index - core.durable_index, 0)
        if progress is None:
            return Member(replica, store, role, address)
        heard_ms = (self._now_ns() - progress.heard_ns) // 1_000_000
        return Member(replica, store, role, address, progress.match, core.last_index - progress.match, heard_ms)


def _role(configuration: Configuration, replica: str) -> str:
    if replica in configuration.voters:
        settled = not configuration.outgoing or replica in configuration.outgoing
        return "voter" if settled else "joining"  # the old voters still count during joint consensus
    if replica in configuration.learners:
        return "observer" if replica in configuration.observers else "learner"
    return "leaving" if replica in configuration.outgoing else "awaited"


def _change(operation: Add | Remove | Promote) -> Change:
    match operation:
        case Add():
            return AddMember(operation.id, operation.address, operation.learner)
        case Remove():
            return RemoveMember(operation.id)
    return PromoteMember(operation.id)
