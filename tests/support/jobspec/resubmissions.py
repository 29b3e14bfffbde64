"""Submit files to the API's handlers as ``skerry run`` does, and change the defaults as a later release would."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from itertools import count
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from cluster.auth import Caller
from cluster.constant_functions import always_zero
from scheduler.api.common import ReadQuery
from scheduler.api.endpoints.applications import ApplicationHandlers, ApplyRequest
from scheduler.api.endpoints.jobs import DryRunRequest, SubmitRequest
from scheduler.api.endpoints.transactions import AtomicRequest, TransactionHandlers
from scheduler.jobspec import defaults
from scheduler.model.commands import Command
from scheduler.model.responses.plan import JobPlan
from scheduler.model.types import ResolvedJob
from scheduler.replication.overload import SubmissionLimiter
from scheduler.replication.proposals import Applied
from tests.support.api_calls import BOOTSTRAP, api_call, as_json
from tests.support.scheduler.scheduler_world import SchedulerWorld

Json = dict[str, Any]


def change_defaults(monkeypatch: pytest.MonkeyPatch, **changes: Any) -> None:
    """Add a version of the defaults. The changes for a converter are a mapping."""
    current = defaults.current_defaults()
    for converter in ("compose", "kubernetes"):
        changes[converter] = replace(getattr(current, converter), **changes.get(converter, {}))
    monkeypatch.setattr(
        defaults, "HISTORY", (*defaults.HISTORY, replace(current, version=current.version + 1, **changes))
    )


class Replica:
    """The handlers of a replica. It applies the leader's log only at a read barrier or after a write of its own."""

    def __init__(self, leader: SchedulerWorld) -> None:
        self.leader = leader
        self.barriers = 0
        self._local = SchedulerWorld().state
        self._requests = count()
        services: Any = SimpleNamespace(
            node="n1",
            state=self._local,
            wall_ms=lambda: leader.now_ms,
            proposer=self,
            submit=None,
            read_barrier=self.barrier,
            disconnected_nodes=lambda: asyncio.sleep(0, []),
            trace=SimpleNamespace(emit=lambda *_, **__: None),
            submissions=SubmissionLimiter(always_zero),
            dry_runs=SimpleNamespace(take=lambda call: nullcontext()),
        )
        self._jobs = TransactionHandlers(services)
        self._applications = ApplicationHandlers(services)

    async def propose(self, command: Command, *, timeout_s: float) -> Applied:
        result = self.leader.apply(command)
        self._apply_log()
        return Applied(self.leader.state.index, 1, result)

    async def barrier(self, *_: object, **__: object) -> None:
        self.barriers += 1
        self._apply_log()

    def _apply_log(self) -> None:
        for entry in self.leader.log[self._local.index :]:
            self._local.apply(self._local.index + 1, 1, entry)

    def stored(self, name: str = "default/web") -> ResolvedJob:
        return self.leader.state.store.jobs.by_id[name].spec

    def submit(self, job: Json, caller: Caller = BOOTSTRAP, **more: Any) -> str:
        """Return the outcome, as the next two methods do."""
        return asyncio.run(self._jobs.submit(self._call(SubmitRequest, caller, job=job, **more))).outcome

    def submit_all(self, job: Json, caller: Caller = BOOTSTRAP) -> str:
        call = self._call(AtomicRequest, caller, jobs=[{"job": job}])
        return asyncio.run(self._jobs.submit_all(call)).jobs[0].outcome

    def apply(self, job: Json, caller: Caller = BOOTSTRAP) -> str:
        call = self._call(ApplyRequest, caller, jobs=[{"job": job}], application="default/shop", adopt=True)
        return asyncio.run(self._applications.apply(call)).jobs[0].outcome

    def plan(self, job: Json, caller: Caller = BOOTSTRAP) -> JobPlan:
        return asyncio.run(
            self._jobs.plan(api_call(body=DryRunRequest(as_json(job)), query=ReadQuery(), caller=caller))
        )

    def _call(self, request: type, caller: Caller, **fields: Any) -> Any:
        body = as_json({"request_id": f"request-{next(self._requests)}"} | fields)
        return api_call(body=msgspec.convert(body, request), caller=caller)
