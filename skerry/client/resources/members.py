"""Change the set of replicas, and transfer leadership."""

from __future__ import annotations

from urllib.parse import quote

from cluster.serialization.encoding import if_set
from scheduler.model.responses.members import MemberChangeResponse, MemberList, TransferResponse
from skerry.client.resources.resource import Resource
from skerry.errors import ApiError


class Members(Resource):
    """The methods of ``client.members``."""

    async def list(self) -> MemberList:
        """List the replicas. Works without a quorum."""
        return await self._transport.call("GET", "/v1/members", returns=MemberList)

    async def add(self, member: str, address: str, *, learner: bool = False) -> MemberChangeResponse:
        """Add a replica whose link port is at `address`. A `learner` does not vote until it is promoted."""
        return await self._transport.call(
            "POST",
            "/v1/members",
            {"id": member, "address": address, **if_set(learner=learner)},
            returns=MemberChangeResponse,
        )

    async def remove(self, member: str) -> MemberChangeResponse:
        """Remove a replica, whether or not it is running."""
        try:
            return await self._transport.call(
                "POST", f"/v1/members/{quote(member, safe='')}/remove", returns=MemberChangeResponse
            )
        except ApiError as error:
            if error.code == "no-such-member" and error.repeated:
                return MemberChangeResponse(
                    id=member, index=0
                )  # an earlier attempt succeeded, but its response was lost
            raise

    async def promote(self, member: str) -> MemberChangeResponse:
        """Promote a learner to a voter."""
        return await self._transport.call(
            "POST", f"/v1/members/{quote(member, safe='')}/promote", returns=MemberChangeResponse
        )

    async def transfer(self, to: str = "") -> TransferResponse:
        """Transfer leadership to the voter `to` (default: the most up-to-date one), and return the new leader."""
        return await self._transport.call("POST", "/v1/members/transfer", if_set(to=to), returns=TransferResponse)
