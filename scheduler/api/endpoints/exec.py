"""Exec endpoints: start a command in an allocation, and exchange its input and output.

The session lives on the agent. Replicas only relay requests, so each may go to a different replica.
"""

from __future__ import annotations

import re

from msgspec.structs import replace

from cluster.errors import BadRequest
from cluster.http.server import Call
from scheduler.api.common import ReadQuery, Services
from scheduler.api.endpoints.logs import container_suffix
from scheduler.errors import AllocationNotFound, ExecFailed
from scheduler.model.agent_protocol import ExecReply, ExecRequest, ExecStart
from scheduler.model.responses.logs import ExecOutput
from scheduler.model.types import job_id
from scheduler.state.tables.allocations import NONE

_SESSION = re.compile(r"([0-9]{1,18})-[0-9a-f]{32}")


class ExecHandler:
    """Handler for `/v1/exec`. A session ID is the attempt's epoch, a dash, and 32 hex digits that the client draws."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def relay(self, call: Call) -> ExecOutput:
        """Pass an `ExecStart` or `ExecStep` to the agent of the attempt."""
        allocation, session = job_id(call.path["namespace"], call.path["name"]), call.path["session"]
        if (match := _SESSION.fullmatch(session)) is None:
            raise BadRequest("the session ID is malformed", hint="use EPOCH-ID, where ID is 32 random hex digits")
        if isinstance(call.body, ExecStart):
            call.admission.target = call.body.argv[0].partition(" ")[0]  # arguments may hold secrets
        request = ExecRequest(0, allocation, int(match[1]), session, call.body)
        row, store = await self._row_of(request), self._services.state.store
        if isinstance(call.body, ExecStart):
            task = store.jobs.spec_of(store.job_of(row), store.attempts.version[row]).workload.task
            if not container_suffix(allocation, task, call.body.container):  # the agent does not know the main's name
                request = replace(request, action=replace(call.body, container=None))
        reply = await self._services.agents.request(store.nodes.names[store.attempts.node[row]], request)
        assert isinstance(reply, ExecReply), "a session matches the type of each reply"
        if reply.error:
            raise ExecFailed(f"exec in {allocation} failed: {reply.error}")
        return ExecOutput(reply.written, reply.stdout, reply.stderr, reply.status)

    async def _row_of(self, request: ExecRequest) -> int:
        """Return the row of the attempt. Its node never changes, so only an unknown attempt needs a read barrier."""
        state, allocation = self._services.state, request.allocation
        if state.store.find(allocation, request.epoch) == NONE:
            await self._services.read_barrier(ReadQuery())
        if (row := state.store.find(allocation, request.epoch)) == NONE:
            raise AllocationNotFound(f"{allocation} has no attempt of that epoch", hint="see `skerry job show`")
        # The revision of a stopping attempt may be gone, so the permissions that it uses may be unknown.
        if isinstance(request.action, ExecStart) and state.store.attempts.stop_index[row]:
            raise ExecFailed(f"{allocation} is being stopped", hint="retry once its replacement is running")
        return row
