"""Endpoints that apply several objects together, and that list, show and remove applications.

A write checks the caller's permissions, tries all its commands (`scheduler.explain.preflight`), and only then
commits them. It says what should exist, so repeating it after an interruption completes it.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from cluster.auth import Access, Permission, Reach, Scope
from cluster.errors import BadRequest, Forbidden, OutcomeUnknown, SkerryError
from cluster.http.server import Call
from cluster.telemetry import spans
from scheduler.api.common import READ_S, WRITE_S, read_page, visible
from scheduler.api.endpoints.catalog import backend_warnings
from scheduler.api.endpoints.jobs import SUMMARY_ALLOCATIONS, JobHandlers
from scheduler.api.endpoints.profiles import check_profile
from scheduler.api.endpoints.resubmission import resolve_submission
from scheduler.api.endpoints.transactions import AtomicJob
from scheduler.api.heavy_reads import run_cancellable
from scheduler.api.security.access import admitted_job
from scheduler.api.security.secrets import ObjectHandlers, PutObjectRequest, object_warnings
from scheduler.errors import ApplicationNotFound, CommandRejected
from scheduler.explain.preflight import Intent, Step, naming, run_preflight
from scheduler.jobspec.cron import check_fires
from scheduler.jobspec.network import resolve_network_policy
from scheduler.jobspec.routes import RouteDocument, parse_route
from scheduler.model import commands
from scheduler.model.applications import APPLICATION_PATTERN, ApplicationId, Member
from scheduler.model.commands import MemberCommand, ReencryptSecret, Serial
from scheduler.model.containers.task import Name, ObjectName
from scheduler.model.limits import APPLY_OBJECTS_MAX
from scheduler.model.networking.catalog import NetworkPolicySpec, ServiceSpec
from scheduler.model.responses.applications import (
    ApplicationList,
    ApplicationResponse,
    ApplicationSummary,
    ApplyResponse,
    MemberChange,
    MemberStatus,
)
from scheduler.model.responses.jobs import JobWriteResponse
from scheduler.model.secrets import SECRET, Kind
from scheduler.model.types import NO_CRON, RequestId
from scheduler.replication.proposals import Applied
from scheduler.state import ClusterState
from scheduler.state.apply.applications import changed_meanwhile, member_of
from scheduler.state.catalog.feed import CatalogFeed

MEMBERS_PER_COST = 100
"""This many members double the work of summarizing an application."""
CATALOG_ENTRIES_PER_STEP = 1000


class NamedObject(PutObjectRequest, kw_only=True):
    """A secret or config map."""

    kind: Kind
    namespace: Name
    name: ObjectName


class ApplyRequest(Struct, forbid_unknown_fields=True):
    """Request to create or replace several objects. `request_id` makes retries safe."""

    request_id: RequestId
    jobs: list[AtomicJob] = []
    services: list[ServiceSpec] = []
    network_policies: list[NetworkPolicySpec] = []
    routes: list[RouteDocument] = []
    objects: list[NamedObject] = []
    application: ApplicationId | None = None
    """The application that the objects belong to. It is created if necessary."""
    prune: bool = False
    """Remove the application's other members, except volumes and members that are in use."""
    keep: Annotated[list[Member], Meta(max_length=APPLY_OBJECTS_MAX)] = []
    """Members that pruning must not remove, such as the jobs of inactive Compose profiles. What they use stays too."""
    adopt: bool = False
    """Take over existing objects that belong to no application."""
    dry_run: bool = False
    """Only report what would change."""
    traceparent: Annotated[str, Meta(max_length=512)] = ""
    """The W3C trace context, instead of the header of that name."""


class RemoveApplicationRequest(Struct, forbid_unknown_fields=True):
    """Request to remove an application's members, except those that are in use."""

    volumes: bool = False
    """Also remove its volumes and their data. This needs the scope `operate`."""
    only: Annotated[list[Member], Meta(max_length=APPLY_OBJECTS_MAX)] | None = None
    """Remove no members but these."""
    expected_index: Serial | None = None
    """Fail if the application has changed since a response had this `application_index`."""


class _Plan(Struct, frozen=True):
    """A checked intent, with the application's `members` and the `index` of its last change at that time."""

    intent: Intent
    steps: list[Step]
    members: list[Member]
    index: int
    warnings: list[str]


class ApplicationHandlers(JobHandlers):
    """Handlers for `/v1/apply` and `/v1/applications`."""

    async def list_all(self, call: Call) -> ApplicationList:
        """List applications by name."""
        await self._services.read_barrier(call.query)
        index, table = self._services.state.index, self._services.state.store.applications

        def describe(name: str) -> ApplicationSummary | None:
            if name not in table.named:
                return None
            counts = Counter(member.kind for member in table.members(name) if call.caller.sees(member.namespace))
            return ApplicationSummary(application=name, counts=dict(sorted(counts.items())))

        def cost(name: str) -> int:
            return 1 + len(table.members(name)) // MEMBERS_PER_COST

        page = await read_page(call.query, "applications", visible(call, table.named.number_of), describe, cost)
        return ApplicationList(index=index, applications=page.items, next_token=page.next_token)

    async def show_members(self, call: Call) -> ApplicationResponse:
        """Show one page of an application's members."""
        application, state = _path(call), self._services.state
        await self._services.read_barrier(call.query)
        index, store = state.index, state.store
        if application not in store.applications.named:
            raise ApplicationNotFound(f"there is no application {application}", hint="see `skerry app ls`")
        members = {str(member): member for member in self._members(application) if call.caller.sees(member.namespace)}

        def describe(key: str) -> MemberStatus:
            member = members[key]
            if member.kind == "volume" and (volume := store.volumes.named.get(member.id)):
                return MemberStatus(member=member, state=volume.state)
            return MemberStatus(member=member, state=(member.kind == "job" and state.job_state(member.id)) or "")

        def cost(key: str) -> int:
            job = store.jobs.get(members[key].id)
            return 1 if job is None else 1 + job.wanted // SUMMARY_ALLOCATIONS

        page = await read_page(call.query, "members", members, describe, cost)
        return ApplicationResponse(index=index, application=application, members=page.items, next_token=page.next_token)

    async def apply(self, call: Call) -> ApplyResponse:
        """Create or replace several objects, and prune their application. If one is rejected, nothing changes."""
        body: ApplyRequest = call.body
        application = body.application or ""
        count = len(body.jobs) + len(body.services) + len(body.network_policies) + len(body.routes) + len(body.objects)
        if not 0 < count <= APPLY_OBJECTS_MAX:
            raise BadRequest(f"the request has {count} objects", hint=f"send 1 to {APPLY_OBJECTS_MAX}")
        if application:
            call.caller.require_namespace(application.partition("/")[0])
        elif body.prune or body.adopt:
            raise BadRequest("prune and adopt need an application", hint="name one")
        call.admission.target = "dry run" if body.dry_run else ""
        await self._services.proposer.barrier(timeout_s=READ_S)
        puts: dict[Member, MemberCommand] = {}
        reencryptions: list[ReencryptSecret] = []

        def removes(member: Member) -> bool:
            return (body.prune or member in body.keep) and member.kind != "volume" and member not in puts

        # The checks are part of the turn: each can scan all jobs, and they would be stale after waiting for it.
        async with self._services.dry_runs.take(call):
            async for command in self._admit_puts(call, reencryptions):
                if puts.setdefault(member_of(command), command) is not command:
                    raise BadRequest(f"{member_of(command)} is named twice", hint="name each object once")
                await asyncio.sleep(0)  # one object can take milliseconds
            intent = Intent(
                application=application,
                puts=list(puts.values()),
                keep=body.keep,
                adopt=body.adopt,
                time_ms=self._services.wall_ms(),
            )
            call.admission.target = _audit_target(intent, (), dry_run=body.dry_run)
            plan = await self._preflight(call, intent, removes)
        return await self._carry_out(call, plan, removes, reencryptions=reencryptions, dry_run=body.dry_run)

    async def remove(self, call: Call) -> ApplyResponse:
        """Remove an application's members. It ends with the last one. Nothing changes if it does not exist."""
        body: RemoveApplicationRequest = call.body
        if body.volumes:
            call.caller.require(Access(Scope.OPERATE, Reach.HANDLER))  # as for removing a single volume
        only = None if body.only is None else dict.fromkeys(body.only)
        intent = Intent(application=_path(call), time_ms=self._services.wall_ms())

        def removes(member: Member) -> bool:
            is_data = member.kind == "volume" and not self._is_container_volume(member)
            return (body.volumes or not is_data) and (only is None or member in only)

        await self._services.proposer.barrier(timeout_s=READ_S)
        async with self._services.dry_runs.take(call):
            plan = await self._preflight(call, intent, removes, body.expected_index)
        return await self._carry_out(call, plan, removes)

    async def _admit_puts(self, call: Call, reencryptions: list[ReencryptSecret]) -> AsyncIterator[MemberCommand]:
        """Check each object like its own endpoint, and yield the commands in the order in which to commit them.

        Jobs follow their policies and values, so that none starts without them. Key rotations go to `reencryptions`.
        """
        body: ApplyRequest = call.body
        services, caller = self._services, call.caller
        for submitted in body.objects:
            member = Member(submitted.kind, submitted.namespace, submitted.name)
            with _about(member):
                await self._check_access(call, member)
                objects = ObjectHandlers(services, submitted.kind)
                rotations, write = objects.commands_to_put(
                    (submitted.kind, submitted.namespace, submitted.name), submitted
                )
            reencryptions += rotations
            yield write
        for policy in body.network_policies:
            with _about(Member("network-policy", policy.namespace, policy.name)):
                caller.require_namespace(policy.namespace)
                resolved = resolve_network_policy(policy)
            yield commands.PutNetworkPolicy(resolved)
        for service in body.services:
            with _about(Member("service", service.namespace, service.name)):
                caller.require_namespace(service.namespace)
                if service.node_ports():
                    caller.require_permission(Permission.HOST_NETWORK, "a nodePort")
            yield commands.PutService(service)
        for item in body.jobs:
            with _about(Member("job", *_names(item.job))):
                job = resolve_submission(caller, services.state.store, item.job)
                check_fires(job.cron, services.wall_ms())
                check_profile(job, services.state.profiles)
                job = admitted_job(caller, services.state.store, job)
            yield commands.SubmitJob(job, body.request_id, item.expected_version, services.wall_ms())
        for document in body.routes:
            with _about(Member("route", *_names(document))):
                route = parse_route(document)
                caller.require_namespace(route.namespace)
            yield commands.PutRoute(route, caller.namespaces)

    async def _check_access(self, call: Call, member: Member) -> None:
        """Raise Forbidden unless the caller may put or remove a secret or config map, or remove another object."""
        call.caller.require_namespace(member.namespace)
        if member.kind == SECRET:
            call.caller.require_permission(Permission.SECRETS, "changing a secret")
        if member.kind == "secret" or member.kind == "config-map":
            objects = ObjectHandlers(self._services, member.kind)
            await objects.check_users(call, (member.kind, member.namespace, member.name))

    def _is_container_volume(self, member: Member) -> bool:
        return member.kind == "volume" and self._services.state.store.volumes.is_container_volume(member.id)

    def _members(self, application: str) -> Collection[Member]:
        return self._services.state.store.applications.members(application)

    async def _preflight(
        self, call: Call, intent: Intent, removes: Callable[[Member], bool], expected_index: int | None = None
    ) -> _Plan:
        """Try `intent`, and the removal of the members that `removes` selects. The caller holds a dry-run turn."""
        services, application = self._services, intent.application
        # These three must be of the same moment: the index guards the members that are removed.
        frozen, members = services.state.freeze(), sorted(self._members(application), key=str)
        index = services.state.store.applications.index_of(application)
        if index and expected_index not in (None, index):
            conflict = changed_meanwhile(index, application)
            raise CommandRejected(conflict.code, conflict.message, conflict.hint)
        intent = replace(intent, removals=list(filter(removes, members)))
        for member in intent.removals:
            if not call.caller.sees(member.namespace):
                message = f"application {application} has members in a namespace that the token does not include"
                raise Forbidden(message, hint="use a token for all of its namespaces")
            with _about(member):
                await self._check_access(call, member)
            await asyncio.sleep(0)

        def work(checkpoint: Callable[[], None]) -> _Plan:
            copy = services.state.empty()
            copy.thaw(frozen, checkpoint)
            steps = run_preflight(copy, intent, checkpoint)
            return _Plan(intent, steps, members, index, _route_warnings(copy, intent, checkpoint))

        return await run_cancellable(call, work)

    async def _carry_out(
        self,
        call: Call,
        plan: _Plan,
        removes: Callable[[Member], bool],
        *,
        reencryptions: Sequence[ReencryptSecret] = (),
        dry_run: bool = False,
    ) -> ApplyResponse:
        """Commit a plan, and report what became of each member."""
        services, intent, steps, members = self._services, plan.intent, plan.steps, plan.members
        commit = _Commit(intent, plan.index)
        call.admission.target = _audit_target(intent, steps, dry_run=dry_run)
        if not dry_run:
            # Like a stop, a removal must be possible while the scheduler is overloaded.
            async with services.submissions.admit(call.caller.namespaces) if intent.puts else nullcontext():
                await self._commit(call, commit, steps, reencryptions)
            members = sorted(self._members(intent.application), key=str)
        changes = {step.change.member: step.change for step in steps} | commit.changes
        for member in members:
            if member in changes or not call.caller.sees(member.namespace):
                continue
            if member.kind == "volume" and removes(member):  # a job created it between the preflight and its stop
                changes[member] = MemberChange(member=member, outcome="waiting", reason="it was just created")
            elif not self._is_container_volume(member):
                changes[member] = MemberChange(member=member, outcome="orphaned")
        return ApplyResponse(
            application_index=commit.index, changes=list(changes.values()), jobs=commit.jobs, warnings=plan.warnings
        )

    async def _commit(
        self, call: Call, commit: _Commit, steps: Sequence[Step], reencryptions: Sequence[ReencryptSecret]
    ) -> None:
        """Commit the steps in order, and wait until this replica has applied them."""
        try:
            for reencryption in reencryptions:
                await self._services.write(reencryption)
            for step in steps:
                if step.command is not None:
                    with _about(step.change.member):
                        await self._commit_step(call, commit, step.command, step)
            await self._services.proposer.barrier(timeout_s=READ_S)
        except SkerryError as error:
            if not any(commit.intent.adopt or change.outcome != "unchanged" for change in commit.changes.values()):
                raise
            message = f"{len(commit.changes)} of {len(steps)} objects were applied, and then: {error.message}"
            if error.retryable:
                raise OutcomeUnknown(message, hint="repeat the command to complete it") from error
            hint = f"{error.hint}; repeating the command completes it"
            raise CommandRejected("partly-applied", message, hint, in_doubt=True) from error

    async def _commit_step(self, call: Call, commit: _Commit, command: MemberCommand, step: Step) -> None:
        services, member, outcome = self._services, step.change.member, step.change.outcome

        async def propose(inner: MemberCommand) -> Applied:
            entry = commit.intent.wrap(inner, commit.index)
            assert entry is not None, "only unchanged objects need no entry"
            applied = await services.proposer.propose(entry, timeout_s=WRITE_S)
            if isinstance(entry, commands.ChangeMember) and not applied.result.code:
                commit.index = 0 if step.ends_application else applied.index
            return applied

        if isinstance(command, commands.SubmitJob):
            expected = "pending" if command.job.cron == NO_CRON else "scheduled"
            with spans.start_request("submit", call.body.traceparent or call.request.header("traceparent")) as span:
                span.set({"job": member.id, "replicas": command.job.replicas, "request_id": command.request_id})
                proposal = propose(replace(command, traceparent=span.traceparent))
                written = await self._traced_write("submit", member.id, command.request_id, proposal, expected)
            warnings = await object_warnings(services, command.job)
            commit.jobs.append(replace(written, warnings=warnings, trace_id=span.trace_id))
            if (outcome, written.outcome) != ("created", "replaced"):  # see `_Preflight.put`
                outcome = written.outcome
        elif isinstance(command, commands.StopJob):
            await self._traced_write("stop", member.id, command.request_id, propose(command), "stopped")
        elif commit.intent.wrap(command, commit.index) is not None:
            outcome = (await propose(command)).checked_result().outcome
        commit.changes[member] = MemberChange(member=member, outcome=outcome)


class _Commit(Struct):
    """The progress of committing an intent. `index` is that of the application's last change."""

    intent: Intent
    index: int
    changes: dict[Member, MemberChange] = {}
    jobs: list[JobWriteResponse] = []


def _route_warnings(copy: ClusterState, intent: Intent, checkpoint: Callable[[], None]) -> list[str]:
    """Return the warnings about the routes of an intent. It has been applied to `copy`, so a dry run gets them too."""
    routes = [command.spec for command in intent.puts if isinstance(command, commands.PutRoute)]
    if not routes:
        return []
    feed, warnings = CatalogFeed(copy), []
    while not feed.advance(CATALOG_ENTRIES_PER_STEP):
        checkpoint()
    for route in routes:
        checkpoint()
        warnings += [f"route {route.id}: {text}" for text in backend_warnings(feed, route)]
    return warnings


def _audit_target(intent: Intent, steps: Sequence[Step], *, dry_run: bool) -> str:
    """Describe a request for the audit log. The removals come early, because the log shortens a long text."""
    removals = [f"remove {step.change.member}" for step in steps if step.change.outcome == "removed"]
    puts = [str(member_of(command)) for command in intent.puts]
    return ",".join(filter(None, ("dry run" if dry_run else "", intent.application, *removals, *puts)))


@contextmanager
def _about(member: Member) -> Iterator[None]:
    """Name the object in any error."""
    try:
        yield
    except SkerryError as error:
        naming(member, error)
        raise


def _names(document: dict[str, object]) -> tuple[str, str]:
    """Return the namespace and name in a document that has not been validated."""
    return str(document.get("namespace", "default"))[:63], str(document.get("name", ""))[:63]


def _path(call: Call) -> str:
    application = f"{call.path['namespace']}/{call.path['name']}"
    if not re.fullmatch(APPLICATION_PATTERN, application):
        raise BadRequest("the namespace or name is not valid", hint="use at most 63 lowercase letters, digits and -")
    return application
