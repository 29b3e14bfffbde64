"""Choose, for each request about a job, between the committed state and the fork of a replica without a quorum."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from cluster.errors import NoQuorum
from cluster.http.server import Call, Handler
from scheduler.api.common import WRITE_S, Services
from scheduler.api.endpoints.jobs import StopRequest, SubmitRequest
from scheduler.api.security.access import check_existing_job
from scheduler.jobspec.earlier_forms import split_forms
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.commands import Command
from scheduler.model.responses.jobs import JobDetail, JobWriteResponse
from scheduler.model.responses.provisional import ProvisionalRead
from scheduler.model.types import job_id
from scheduler.provisional.service import ProvisionalService
from scheduler.replication.proposals import Applied

Bind = Callable[[Services], Handler]
"""Creates a handler that works on the given services."""


class WriteQuery(Struct, frozen=True):
    """Query parameters of a submit, scale or stop."""

    prefer_quorum: bool = False
    """Fail with `no-quorum` instead of accepting the change provisionally, so that another replica can be tried."""


class _CallerProposer(Struct, frozen=True):
    """Proposes to the fork on behalf of a token, which the merge checks again."""

    service: ProvisionalService
    token: str

    async def propose(self, command: Command, *, timeout_s: float) -> Applied:
        return await self.service.propose(command, timeout_s=timeout_s, token=self.token)

    async def barrier(self, *, timeout_s: float) -> int:
        return await self.service.barrier(timeout_s=timeout_s)


class ForkDispatcher:
    """Wraps job handlers, so that the fork serves available jobs while it is active."""

    def __init__(self, committed: Services) -> None:
        assert committed.forked is not None, "these are the services of the replicated state"
        self._committed = committed
        self._forked = committed.forked
        self._service = committed.provisional

    def write(self, bind: Bind) -> Handler:
        """Wrap the handler of a submit, scale or stop."""
        with_quorum, service = bind(self._committed), self._service

        async def handle(call: Call) -> Any:
            is_plain = not isinstance(call.body, SubmitRequest) or call.body.job.get("consistency") != "available"
            if service.fork is None and not call.admission.unconfirmed and is_plain and not self._is_available(call):
                return await with_quorum(call)
            key, objection = self._target(call)
            if not objection or self._is_unmerged(key):
                await service.settle(timeout_s=WRITE_S)
                key, objection = self._target(call)
            if not service.is_active and not call.admission.unconfirmed:
                return await with_quorum(call)
            if objection or call.query.prefer_quorum or not service.is_active:
                raise self._no_quorum(objection)
            if call.caller.id and call.caller.id not in service.state.store.identities.api_tokens:
                raise self._no_quorum("the token is revoked or too new for it")
            if not isinstance(call.body, StopRequest):  # as with a quorum
                check_existing_job(call.caller, service.state.store, key)
            services = replace(self._forked, proposer=_CallerProposer(service, call.caller.id))
            response: JobWriteResponse = await bind(services)(call)
            return replace(response, provisional=True, timestamp_us=0)  # only the merge commits it

        return handle

    def read(self, bind: Bind) -> Handler:
        """Wrap the handler of a read of one job or allocation."""
        with_quorum, in_fork, service = bind(self._committed), bind(self._forked), self._service

        async def handle(call: Call) -> Any:
            key = _job_in_path(call)
            if service.fork is not None and not call.query.stale and self._is_unmerged(key):
                await service.settle(timeout_s=WRITE_S)
            if service.is_active and service.fork is not None and service.fork.is_available(key):
                return await self._read_fork(in_fork, call)
            return await with_quorum(call)

        return handle

    def listing(self, bind: Bind) -> Handler:
        """Wrap the handler that lists jobs. The fork lists only the available ones."""
        with_quorum, in_fork = bind(self._committed), bind(self._forked)

        async def handle(call: Call) -> Any:
            if self._service.is_active and not call.query.stale:
                return await self._read_fork(in_fork, call)
            return await with_quorum(call)

        return handle

    async def _read_fork(self, in_fork: Handler, call: Call) -> ProvisionalRead | JobDetail:
        """Answer from the fork. The attempts that it has placed have at least the epoch `provisional_epoch`."""
        if call.query.prefer_quorum:
            raise self._no_quorum("")
        assert self._service.fork is not None, "the fork is active"
        first_epoch = self._service.fork.ledger.first
        response: ProvisionalRead | JobDetail = await in_fork(call)
        return replace(response, provisional=True, provisional_epoch=first_epoch)

    def _is_available(self, call: Call) -> bool:
        job = self._committed.state.store.jobs.get(_job_in_path(call)) if call.path else None
        return job is not None and job.spec.is_available

    def _is_unmerged(self, key: str) -> bool:
        return self._service.fork is not None and key in self._service.fork.ledger.changed

    def _target(self, call: Call) -> tuple[str, str]:
        """Return the ID of the job that a write is about, and why it needs a quorum, or ""."""
        body, state = call.body, self._committed.state if self._service.fork is None else self._service.state
        spec = resolve_object(split_forms(body.job)[0]) if isinstance(body, SubmitRequest) else None
        key = job_id(spec.workload.namespace, spec.workload.job) if spec else _job_in_path(call)
        call.caller.require_namespace(key.partition("/")[0])
        existing = state.store.jobs.get(key)
        if existing is None and spec is None:
            return key, f"only a quorum knows whether {key} exists"
        if existing is not None and spec is not None and existing.spec.consistency != spec.consistency:
            return key, f"changing the consistency of {key} needs one"
        if (spec is not None and not spec.is_available) or (existing is not None and not existing.spec.is_available):
            return key, f"{key} has consistency: strong"
        if spec is not None and isinstance(body.expected_version, int) and body.expected_version >= 0:
            return key, "a version check needs one"
        return key, ""

    def _no_quorum(self, objection: str) -> NoQuorum:
        message = f"replica {self._committed.node} has no quorum"
        if objection:
            hint = "use a replica on the majority side; only jobs with consistency: available work without a quorum"
            return NoQuorum(f"{message}, and {objection}", hint=hint)
        return NoQuorum(message, hint="try another replica, or leave out prefer_quorum", provisional=True)


def _job_in_path(call: Call) -> str:
    return job_id(call.path["namespace"], call.path["name"].split(".")[0])
