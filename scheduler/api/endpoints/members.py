"""Raft membership endpoints: list, add, remove and promote replicas, and transfer leadership."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from cluster.config.settings import ADDRESS_PATTERN, ID_PATTERN
from cluster.errors import BadRequest
from cluster.http.server import Call
from scheduler.model.responses.members import MemberChangeResponse, MemberList, TransferResponse
from scheduler.replication.members import Add, Members, Promote, Remove


class AddMemberRequest(Struct, forbid_unknown_fields=True):
    """Request to add a replica. `address` is the ``host:port`` at which other replicas reach its peer port."""

    id: Annotated[str, Meta(min_length=1, pattern=ID_PATTERN)]
    address: Annotated[str, Meta(min_length=3, max_length=262, pattern=ADDRESS_PATTERN)]
    learner: bool = False


class TransferRequest(Struct, forbid_unknown_fields=True):
    """Request to transfer leadership. If `to` is empty, the leader picks the target."""

    to: Annotated[str, Meta(pattern=ID_PATTERN)] = ""


class MemberHandlers:
    """Handlers for `/v1/members`."""

    def __init__(self, members: Members) -> None:
        self._members = members

    async def ls(self, call: Call) -> MemberList:
        """List the members. This works without a quorum."""
        return await self._members.show()

    async def add(self, call: Call) -> MemberChangeResponse:
        """Add a replica as a learner. Unless `learner` is set, it becomes a voter once it has caught up."""
        body: AddMemberRequest = call.body
        if not body.address.rpartition(":")[0] or body.address.endswith(":0"):
            raise BadRequest(f"{body.address!r} has no host or no port", hint="use the replica's peer address")
        return await self._change(Add(body.id, body.address, body.learner))

    async def remove(self, call: Call) -> MemberChangeResponse:
        """Remove a replica, whether or not it is running."""
        return await self._change(Remove(call.path["member"]))

    async def promote(self, call: Call) -> MemberChangeResponse:
        """Promote a learner to voter."""
        return await self._change(Promote(call.path["member"]))

    async def transfer(self, call: Call) -> TransferResponse:
        """Transfer leadership."""
        return TransferResponse(leader=await self._members.transfer(call.body.to))

    async def _change(self, change: Add | Remove | Promote) -> MemberChangeResponse:
        index = await self._members.change(change)
        return MemberChangeResponse(id=change.id, index=index)
