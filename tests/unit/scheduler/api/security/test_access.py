"""Tokens in the replicated state, their checks on a replica that lags, and the rules for existing jobs."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from cluster.auth import Access, Authorizer, Caller, Scope
from cluster.errors import Forbidden, TooManyRequests, Unauthorized
from scheduler.api.common import Services
from scheduler.api.endpoints.nodes import MigrationHandlers
from scheduler.api.security import tokens
from scheduler.api.security.access import HIDDEN, admitted_job, check_existing_job, hide_others
from scheduler.api.security.tokens import CreateTokenRequest, StoredTokens, TokenHandlers
from scheduler.fsm import FSM
from scheduler.model.commands import AbortMigration, ApiToken, CreateApiToken, Migrate, RevokeApiToken
from scheduler.model.responses.tokens import TokenCreatedResponse
from scheduler.replication.proposals import Applied
from tests.support.api_calls import api_call
from tests.support.limits import shrink
from tests.support.scheduler.scheduler_world import SchedulerWorld, job


def stored(name: str, **fields: Any) -> CreateApiToken:
    return CreateApiToken(ApiToken(digest=name, name=name, scope="read", **fields), 1_000)


class LaggingReplica:
    """A replica that applies the commands in `unapplied` only at a read barrier."""

    def __init__(self) -> None:
        self.world, self.unapplied = SchedulerWorld(), list[Any]()
        self.services: Any = SimpleNamespace(
            state=self.world.state,
            proposer=self,
            wall_ms=lambda: 1_000,
            is_clock_checked=lambda: True,
            is_revoked_in_log=lambda token: False,
            checked_wall_ms=lambda: Services.checked_wall_ms(self.services),
            provisional=SimpleNamespace(is_active=False, fork=None),
        )
        self.authorizer = Authorizer({}, StoredTokens(self.services))

    async def barrier(self, *, timeout_s: float) -> None:
        await asyncio.sleep(0)
        while self.unapplied:
            self.world.apply(self.unapplied.pop(0))

    async def propose(self, command: Any, *, timeout_s: float) -> Applied:
        self.unapplied.append(command)
        index = self.world.state.index + len(self.unapplied)
        return Applied(index, 1, SimpleNamespace(code="", index=index))

    async def issue(self) -> TokenCreatedResponse:
        return await TokenHandlers(self.services).create(api_call(body=CreateTokenRequest("ci", "submit")))

    def admit(self, token: str, *, audited: bool = False) -> Any:
        origin: Any = SimpleNamespace(remote=None, header=lambda _: f"Bearer {token}")
        return self.authorizer.admit(origin, "test", Access(Scope.READ, audited=audited))


async def test_clock_that_no_peer_has_checked_neither_extends_a_token_nor_expires_it() -> None:
    replica = LaggingReplica()
    replica.services.is_clock_checked = lambda: not replica.unapplied
    replica.services.wall_ms = lambda: 10**12 if replica.unapplied else 1_000
    replica.unapplied.append(stored("first"))
    made = await TokenHandlers(replica.services).create(api_call(body=CreateTokenRequest("ci", "submit", ttl_s=60)))
    assert made.expires_ms == 61_000
    await replica.barrier(timeout_s=1)
    replica.unapplied.append(stored("second"))
    tokens = StoredTokens(replica.services)
    tokens.check(await tokens.find(made.token))


@pytest.mark.parametrize("change", [True, False])
async def test_a_lagging_replica_accepts_a_new_token_and_refuses_a_revoked_one(change: bool) -> None:
    replica, served = LaggingReplica(), []

    async def request(token: str) -> None:
        async with replica.admit(token, audited=change):
            served.append(token)
            await replica.barrier(timeout_s=1)

    made = await replica.issue()
    await request(made.token)
    replica.unapplied.append(RevokeApiToken(made.id))
    with pytest.raises(Unauthorized, match="revoked"):
        await request(made.token)
    assert len(served) == (1 if change else 2), "a change is not begun, and a read's result is withheld"


async def test_a_delayed_duplicate_does_not_revive_a_revoked_token() -> None:
    replica = LaggingReplica()
    made = await replica.issue()
    replica.unapplied += [RevokeApiToken(made.id), replica.unapplied[0]]
    assert await StoredTokens(replica.services).find(made.token) is None


async def test_unknown_tokens_cannot_use_up_the_read_barriers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tokens, "LOOKUPS_MAX", 1)
    lookup, token = StoredTokens(LaggingReplica().services), f"skerry_99_{'0' * 48}"
    first, second = await asyncio.gather(lookup.find(token), lookup.find(token), return_exceptions=True)
    assert (first, type(second), await lookup.find(token)) == (None, TooManyRequests, None)


def test_tokens_are_bounded_and_survive_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    shrink(monkeypatch, "tokens", cluster=3)
    world = SchedulerWorld()
    for command in (stored("expired", expires_ms=1_000), stored("z"), stored("a", parent="z"), stored("other")):
        assert not world.apply(command).code
    assert world.apply(stored("more")).code == "over-limit"
    restored, frozen = FSM(), world.state.freeze()
    restored.restore(frozen.index, frozen.term, frozen.chunks())
    assert [token.name for token in restored.store.identities.api_tokens] == ["a", "other", "z"]
    world.apply(RevokeApiToken("z"))
    assert [token.name for token in world.state.store.identities.api_tokens] == ["other"]
    assert world.apply(stored("late", parent="z")).code == "unauthorized"


def test_a_job_stays_privileged_while_an_earlier_version_runs() -> None:
    world, spec = SchedulerWorld("a1"), job(replicas=2)
    spec = replace(spec, update=replace(spec.update, unavailable_max=1, canary=1))
    world.submit(replace(spec, workload=replace(spec.workload, network="host")))
    world.schedule()
    for allocation in ("default/web.0", "default/web.1"):
        world.runs(allocation)
    world.submit(spec)
    with pytest.raises(Forbidden, match="host-network"):
        check_existing_job(Caller(scope=Scope.SUBMIT), world.state.store, "default/web")


@pytest.mark.parametrize("kind", ["Pod", ""], ids=["newest-target", "older-target"])
def test_an_automatic_rollback_cannot_bring_back_a_privileged_revision(kind: str) -> None:
    world, plain, caller = SchedulerWorld("a1"), job(replicas=1), Caller(scope=Scope.SUBMIT)
    world.submit(replace(plain, workload=replace(plain.workload, network="host")))
    world.schedule()
    world.runs("default/web.0")
    world.now_ms += 60_000  # long enough to be stable
    world.stop()
    world.ends("default/web.0")
    other = job(replicas=1, env={"V": "2"}, **({"kubernetes_kind": kind} if kind else {}))
    assert not world.submit(other).code  # it becomes stable too, but a rollback can skip it
    world.schedule()
    world.runs("default/web.0")
    world.now_ms += 60_000
    world.stop()
    world.ends("default/web.0")
    admitted_job(caller, world.state.store, plain)
    with pytest.raises(Forbidden, match="host-network"):
        admitted_job(caller, world.state.store, replace(plain, update=replace(plain.update, auto_rollback=True)))


def test_explanations_do_not_name_jobs_of_other_namespaces() -> None:
    world = SchedulerWorld()
    world.submit(job("web"))
    document = {"replaced": [{"why": "preempted by default/web.3, not skerry/pool"}], "env": {"A": "default/web"}}
    hidden = hide_others(Caller(namespaces=("shop",)), world.state.store, document)
    assert hidden == document | {"replaced": [{"why": f"preempted by {HIDDEN}, not skerry/pool"}]}
    assert hide_others(Caller(namespaces=("default",)), world.state.store, document) == document


def test_explanations_do_not_name_allocations_of_jobs_that_are_gone() -> None:
    why = "it was preempted by bank/payroll.0, and spoke http/1.1"
    hidden = hide_others(Caller(namespaces=("shop",)), SchedulerWorld().state.store, {"why": why})
    assert hidden == {"why": f"it was preempted by {HIDDEN}, and spoke http/1.1"}


async def test_migrations_do_not_name_the_job_of_another_namespace_that_they_made_room_for() -> None:
    world, web = SchedulerWorld("a1", "a2"), "default/web.0"
    world.submit(job())
    world.plan(world.at(web, "a1"))
    world.runs(web)
    world.apply(Migrate(web, world.formatted(web).epoch, "a2", "to make room for bank/payroll.0", world.now_ms))
    world.apply(AbortMigration(world.state.index, "bank/payroll.0 is no longer pending", world.now_ms))
    handlers = MigrationHandlers(Mock(state=world.state, read_barrier=AsyncMock()))
    call = api_call(path={"namespace": "default", "name": "web"}, caller=Caller(namespaces=("default",)))
    [migration] = (await handlers.ls(call)).migrations
    assert (migration.reason, migration.error) == (f"to make room for {HIDDEN}", f"{HIDDEN} is no longer pending")
