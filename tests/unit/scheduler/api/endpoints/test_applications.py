"""Applying several objects together, and the ownership rules of applications, with the real state machine."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import count
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from cluster.auth import Caller, Permission, Scope
from cluster.constant_functions import always_zero
from cluster.errors import NoQuorum, SkerryError
from cluster.runtime.rng import SystemRng
from raft.errors import Overloaded
from scheduler.api.common import NamespaceListQuery, PageQuery
from scheduler.api.endpoints.applications import ApplicationHandlers, ApplyRequest, RemoveApplicationRequest
from scheduler.api.heavy_reads import dry_run_turns
from scheduler.encryption import Keyring
from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.model.responses.applications import ApplyResponse
from scheduler.replication.overload import SubmissionLimiter
from scheduler.replication.proposals import Applied
from tests.support.api_calls import BOOTSTRAP, api_call
from tests.support.limits import shrink
from tests.support.scheduler.scheduler_world import OK, STOPPED, SchedulerWorld

VOLUME = {"volumes": [{"name": "d", "local": {"name": "data"}}], "volumeMounts": [{"name": "d", "mountPath": "/d"}]}
TENANT = Caller(name="tenant", scope=Scope.SUBMIT, namespaces=("default",))


def job(name: str, **fields: Any) -> tuple[str, Any]:
    return "jobs", {"job": {"name": name, "command": ["/bin/true"], "labels": {"app": name}, **fields}}


def config(name: str, namespace: str = "default", kind: str = "config-map") -> tuple[str, Any]:
    return "objects", {"kind": kind, "namespace": namespace, "name": name, "data": {"key": b"value"}}


def service(name: str, selects: str = "web", **port: int) -> tuple[str, Any]:
    return "services", {"name": name, "selector": {"app": selects}, "ports": [{"port": 80, **port}]}


def route(name: str, backend: str = "web") -> tuple[str, Any]:
    return "routes", {"name": name, "match": {"hosts": [f"{name}.test"]}, "backends": [{"service": backend}]}


def policy(name: str, selects: str = "web") -> tuple[str, Any]:
    return "network_policies", {"name": name, "selector": {"matchLabels": {"app": selects}}, "ingress": []}


def uses(name: str) -> dict[str, Any]:
    return {"envFrom": [{"configMapRef": {"name": name}}]}


def outcomes(response: ApplyResponse) -> dict[str, str]:
    return {f"{change.member.kind} {change.member.name}": change.outcome for change in response.changes}


class Replica:
    """The handlers on a state that commits at once. `before_commit` maps the number of a commit to what precedes it."""

    def __init__(self, world: SchedulerWorld | None = None) -> None:
        self.world = world or SchedulerWorld("a1")
        self.before_commit: dict[int, Callable[[], object]] = {}
        self._commits = count()
        self._requests = count()

    def _handlers(self) -> ApplicationHandlers:
        async def propose(command: commands.Command, *, timeout_s: float) -> Applied:
            if hook := self.before_commit.pop(next(self._commits), None):
                await asyncio.to_thread(hook)  # it may run an event loop of its own
            result = self.world.apply(command)
            return Applied(self.world.state.index, 1, result)

        async def barrier(*_: object, **__: object) -> None:
            pass

        services: Any = SimpleNamespace(
            node="n1",
            state=self.world.state,
            wall_ms=lambda: self.world.now_ms,
            proposer=SimpleNamespace(propose=propose, barrier=barrier),
            read_barrier=barrier,
            trace=SimpleNamespace(emit=lambda *_, **__: None),
            submissions=SubmissionLimiter(always_zero),
            dry_runs=dry_run_turns(),
            keyring=KEYRING,
        )
        self._commits = count()
        return ApplicationHandlers(services)

    def run(self, *objects: tuple[str, Any], app: str = "", caller: Caller = BOOTSTRAP, **more: Any) -> ApplyResponse:
        body: dict[str, Any] = {"request_id": f"r{next(self._requests)}", **more}
        body["application"] = f"default/{app}" if app else None
        for field, document in objects:
            body.setdefault(field, []).append(document)
        self.call = api_call(body=msgspec.convert(body, ApplyRequest), caller=caller)
        return asyncio.run(self._handlers().apply(self.call))

    def remove(self, app: str, caller: Caller = BOOTSTRAP, **fields: Any) -> ApplyResponse:
        path, body = {"namespace": "default", "name": app}, RemoveApplicationRequest(**fields)
        return asyncio.run(self._handlers().remove(api_call(path=path, body=body, caller=caller)))

    def members(self, app: str, caller: Caller = BOOTSTRAP) -> list[str]:
        call = api_call(path={"namespace": "default", "name": app}, query=PageQuery(), caller=caller)
        shown = asyncio.run(self._handlers().show_members(call))
        return [f"{member.member.kind} {member.member.name}" for member in shown.members]

    def applications(self) -> list[str]:
        listed = asyncio.run(self._handlers().list_all(api_call(query=NamespaceListQuery())))
        return [summary.application for summary in listed.applications]

    def refusal(self, action: Callable[[], object]) -> SkerryError:
        """Return the error of a request that must not commit anything."""
        index = self.world.state.index
        with pytest.raises(SkerryError) as caught:
            action()
        assert (self.world.state.index, caught.value.outcome) == (index, "not-done")
        return caught.value


KEYRING = Keyring("n1", lambda: b"ab" * 32, SystemRng())
EVERY_KIND = (
    config("c"),
    config("s", kind="secret"),
    policy("p"),
    service("front"),
    job("web", **uses("c")),
    route("r"),
)


@pytest.fixture
def replica() -> Replica:
    return Replica()


@pytest.mark.parametrize(
    ("last", "code"),
    [
        (job("db", kind="batch"), "bad-job-change"),
        (job("big", replicas=30, resources={"requests": {"cpu": "1"}}), "over-quota"),
        (job("huge", resources={"requests": {"memory": "100Ti"}}), "never-fits"),
        (job("host", network="host"), "forbidden"),
        (job("other", namespace="bank"), "forbidden"),
        (job("bad", replicas=-1), "bad-job"),
        (job("web"), "bad-request"),
        (service("open", nodePort=30080), "forbidden"),
        (config("password", kind="secret"), "forbidden"),
        (config("one-too-many"), "over-limit"),
    ],
)
def test_nothing_is_committed_if_the_last_object_is_refused(
    replica: Replica, monkeypatch: pytest.MonkeyPatch, last: tuple[str, Any], code: str
) -> None:
    shrink(monkeypatch, "objects", cluster=10, share=1)
    replica.world.apply(commands.SetNamespace("default", {"cpu": 4000}, (), 0, 1))
    replica.run(job("db"))
    error = replica.refusal(lambda: replica.run(config("c"), service("front"), job("web"), last, caller=TENANT))
    assert error.code == code
    assert f"/{last[1].get('job', last[1])['name']}" in error.message


def test_every_kind_is_created_kept_pruned_and_removed(replica: Replica) -> None:
    assert set(outcomes(replica.run(*EVERY_KIND, app="shop")).values()) == {"created"}
    assert set(outcomes(replica.run(*EVERY_KIND, app="shop", prune=True)).values()) == {"unchanged"}
    others = ["config-map c", "job web", "network-policy p", "route r", "secret s", "service front"]
    assert replica.members("shop") == others
    assert outcomes(replica.run(job("new"), app="shop")) == {"job new": "created"} | dict.fromkeys(others, "orphaned")
    pruned = {"job new": "unchanged"} | dict.fromkeys(others, "removed")
    index = replica.world.state.index
    assert outcomes(replica.run(job("new"), app="shop", prune=True, dry_run=True)) == pruned
    assert replica.world.state.index == index
    assert outcomes(replica.run(job("new"), app="shop", prune=True)) == pruned
    assert outcomes(replica.remove("shop")) == {"job new": "removed"}
    assert replica.applications() == []
    assert set(outcomes(replica.run(*EVERY_KIND, app="other")).values()) == {"created"}


@pytest.mark.parametrize("member", EVERY_KIND)
def test_existing_object_is_adopted_only_on_request_and_never_from_an_application(
    replica: Replica, member: tuple[str, Any]
) -> None:
    replica.run(member)
    assert replica.refusal(lambda: replica.run(member, app="shop")).code == "not-owned"
    replica.run(member, app="shop", adopt=True)
    assert len(replica.members("shop")) == 1
    assert (
        "belongs to application default/shop"
        in replica.refusal(lambda: replica.run(member, app="b", adopt=True)).message
    )


def test_object_that_was_removed_and_created_separately_is_not_pruned(replica: Replica) -> None:
    replica.run(*EVERY_KIND, config("stays"), app="shop")
    for removal in (
        commands.StopJob("default", "web", "stop", 1),
        commands.RemoveObject("config-map", "default", "c", False, 1),
        commands.RemoveObject("secret", "default", "s", False, 1),
        commands.RemoveService("default", "front"),
        commands.RemoveRoute("default", "r"),
        commands.RemoveNetworkPolicy("default", "p"),
    ):
        assert replica.world.apply(removal).ok
    replica.run(*EVERY_KIND)
    assert outcomes(replica.remove("shop")) == {"config-map stays": "removed"}


def test_object_that_is_replaced_between_the_preflight_and_its_removal_survives(replica: Replica) -> None:
    replica.run(config("a"), config("b"), app="shop")

    def replace_it() -> None:
        replica.world.apply(commands.RemoveObject("config-map", "default", "a", False, 1))
        Replica(replica.world).run(config("a"))

    replica.before_commit[0] = replace_it
    with pytest.raises(SkerryError, match="changed at the same time"):
        replica.remove("shop")
    assert replica.world.state.store.objects.get("config-map", "default", "a") is not None


def test_collected_job_leaves_and_ends_its_application(replica: Replica) -> None:
    replica.run(job("once", kind="batch"), app="shop")
    replica.world.schedule()
    replica.world.ends("default/once.0", OK)
    assert replica.members("shop") == ["job once"]
    replica.world.apply(commands.Collect(replica.world.now_ms + 1, 0, 100, replica.world.now_ms))
    assert replica.applications() == []


@pytest.mark.parametrize(
    ("member", "user"),
    [
        (config("c"), job("web", **uses("c"))),
        (service("front"), job("web")),
        (service("front"), route("r", "front")),
        (policy("p"), job("web")),
        (job("web"), route("r")),
        (job("web"), job("later", depends_on=["web"])),
    ],
)
def test_member_that_others_use_is_kept(replica: Replica, member: tuple[str, Any], user: tuple[str, Any]) -> None:
    replica.run(member, app="shop")
    replica.run(user, app="other")
    (change,) = replica.remove("shop").changes
    assert (change.outcome, change.reason[:9]) == ("kept", "in use by")
    replica.remove("other")
    assert [change.outcome for change in replica.remove("shop").changes] == ["removed"]


def test_job_that_is_kept_keeps_its_policy_and_values(replica: Replica) -> None:
    replica.run(config("c"), policy("p"), job("web", **uses("c")), app="shop")
    replica.run(route("r"))
    assert set(outcomes(replica.remove("shop")).values()) == {"kept"}


def test_renamed_service_can_keep_its_node_port(replica: Replica) -> None:
    replica.run(service("old", nodePort=30080), app="shop")
    response = replica.run(service("new", nodePort=30080), app="shop", prune=True)
    assert outcomes(response) == {"service old": "removed", "service new": "created"}


def test_volume_is_removed_only_on_request_once_unused_and_if_the_application_created_it(replica: Replica) -> None:
    world = replica.world
    replica.run(job("db", **VOLUME), app="shop")
    world.schedule()
    assert outcomes(replica.remove("shop")) == {"job db": "removed", "volume data": "orphaned"}
    assert outcomes(replica.remove("shop", volumes=True)) == {"volume data": "waiting"}
    world.ends("default/db.0", STOPPED)
    assert outcomes(replica.run(config("c"), app="shop", prune=True))["volume data"] == "orphaned"

    replica.run(job("backup", kind="batch", schedule="@daily", **VOLUME), app="other")
    assert outcomes(replica.remove("shop", volumes=True))["volume data"] == "kept", "also between its runs"
    replica.run(job("reader", **VOLUME), app="other", prune=True)
    world.schedule()
    assert outcomes(replica.remove("other", volumes=True)) == {"job reader": "removed"}
    world.ends("default/reader.0", STOPPED)

    assert replica.refusal(lambda: replica.remove("shop", TENANT, volumes=True)).code == "forbidden"
    assert outcomes(replica.remove("shop", volumes=True)) == {"volume data": "removed"}
    assert (replica.applications(), len(world.state.store.volumes.named)) == ([], 0)


def test_interrupted_run_has_an_unknown_outcome_and_leaves_only_members(replica: Replica) -> None:
    def lose_quorum() -> None:
        raise NoQuorum("no quorum")

    replica.before_commit[2] = lose_quorum
    with pytest.raises(SkerryError, match="2 of 6 objects were applied") as caught:
        replica.run(*EVERY_KIND, app="shop")
    assert caught.value.outcome == "unknown"
    assert replica.members("shop") == ["config-map c", "secret s"]
    replica.run(*EVERY_KIND, app="shop")
    assert len(replica.members("shop")) == len(EVERY_KIND)


def test_of_two_overlapping_runs_one_fails_and_the_other_has_its_exact_result(replica: Replica) -> None:
    replica.before_commit[1] = lambda: Replica(replica.world).run(config("c"), app="shop", prune=True)
    with pytest.raises(SkerryError) as caught:
        replica.run(config("a"), config("b"), app="shop", prune=True)
    assert (caught.value.code, caught.value.outcome) == ("partly-applied", "unknown")
    assert replica.members("shop") == ["config-map c"]


def test_continued_removal_spares_a_newer_run(replica: Replica) -> None:
    index = replica.run(config("a"), app="shop").application_index
    replica.run(config("b"), app="shop")
    assert replica.refusal(lambda: replica.remove("shop", expected_index=index)).code == "application-changed"


def test_application_grants_a_token_no_extra_read_or_delete_access(replica: Replica) -> None:
    replica.run(config("a"), config("b", "bank"), app="wide")
    assert replica.members("wide", TENANT) == ["config-map a"]
    error = replica.refusal(lambda: replica.remove("wide", TENANT))
    assert (error.code, "bank" in str(error)) == ("forbidden", False)
    replica.run(config("c"), config("s", kind="secret"), app="shop")
    assert replica.refusal(lambda: replica.run(config("c"), app="shop", prune=True, caller=TENANT)).code == "forbidden"
    replica.remove("shop", msgspec.structs.replace(TENANT, permissions=(Permission.SECRETS,)))
    assert replica.applications() == ["default/wide"]


def test_membership_survives_a_snapshot(replica: Replica) -> None:
    replica.run(*EVERY_KIND, app="shop")
    state, restored = replica.world.state, FSM()
    restored.restore(state.index, state.term, state.freeze().chunks())
    before, after = state.store.applications, restored.store.applications
    assert set(after.members("default/shop")) == set(before.members("default/shop")) != set()
    assert after.index_of("default/shop") == state.index


def test_objects_are_checked_only_during_the_callers_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scheduler.api.heavy_reads.DRY_RUNS_PER_TENANT_MAX", 0)
    with pytest.raises(Overloaded):
        Replica().run(job("web", no_such_field=1), caller=TENANT)


@pytest.mark.parametrize("dry_run", [False, True])
def test_route_to_a_missing_service_causes_a_warning(replica: Replica, dry_run: bool) -> None:
    objects = service("front"), job("web", ports=[{"containerPort": 80}]), route("good", "front"), route("bad", "typo")
    (warning,) = replica.run(*objects, dry_run=dry_run).warnings
    assert warning.startswith("route default/bad: there is no service default/typo")


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({}, {}),
        ({"app": "shop"}, {}),
        ({"app": "shop"}, {"app": "shop"}),
        ({"app": "shop"}, {"app": "shop", "prune": True}),
        ({}, {"app": "shop", "adopt": True}),
    ],
)
def test_ingress_replaces_all_its_routes_and_no_others(replica: Replica, first: Any, second: Any) -> None:
    def of(ingress: str, name: str, **more: str) -> tuple[str, Any]:
        return "routes", route(name)[1] | {"ingress": ingress} | more

    replica.run(route("site-rule-3"), of("blog", "blog"), of("site", "far", namespace="bank"))
    replica.run(of("site", "site"), of("site", "site-rule-2"), config("old"), **first)
    assert outcomes(replica.run(of("site", "site"), **second))["route site-rule-2"] == "removed"
    assert sorted(route.name for route in replica.world.state.store.routes.named) == [
        "blog",
        "far",
        "site",
        "site-rule-3",
    ]


def test_pruning_spares_a_kept_job_and_what_it_uses(replica: Replica) -> None:
    replica.run(config("c"), service("front"), job("web", **uses("c")), job("db"), job("old"), app="shop")
    replica.run(job("db"), app="shop", prune=True, keep=[{"kind": "job", "namespace": "default", "name": "web"}])
    assert replica.members("shop") == ["config-map c", "job db", "job web", "service front"]


@pytest.mark.parametrize("dry_run", [False, True])
def test_job_that_was_removed_is_created_again(replica: Replica, dry_run: bool) -> None:
    replica.run(job("web"), app="shop")
    replica.remove("shop")
    assert outcomes(replica.run(job("web"), app="shop", dry_run=dry_run)) == {"job web": "created"}


@pytest.mark.parametrize(("dry_run", "mark"), [(False, ""), (True, "dry run,")])
def test_audit_record_has_the_pruned_members_and_marks_a_dry_run(replica: Replica, dry_run: bool, mark: str) -> None:
    replica.run(job("web"), job("old"), app="shop")
    assert outcomes(replica.run(job("web"), app="shop", prune=True, dry_run=dry_run))["job old"] == "removed"
    assert replica.call.admission.target == f"{mark}default/shop,remove job default/old,job default/web"
