"""Apply ChangeMember: change an object on behalf of an application, and record its membership in the same entry.

A list of members that the client keeps in a config map, like kubectl's ApplySet, would need no command. But it goes
stale when a member is removed and someone else creates an object of that name, which the next prune would delete.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from scheduler.model import commands
from scheduler.model.applications import Member
from scheduler.model.commands import ChangeMember, Command
from scheduler.state.results import OutcomeResult, Result
from scheduler.state.store import StateStore
from scheduler.state.tables.applications import ApplicationRow

REMOVALS: Final = (
    commands.StopJob,
    commands.RemoveService,
    commands.RemoveRoute,
    commands.RemoveNetworkPolicy,
    commands.RemoveObject,
    commands.RemoveVolume,
)


def member_of(command: commands.MemberCommand) -> Member:
    """Return the object that a command is about."""
    match command:
        case commands.SubmitJob():
            return Member("job", command.job.workload.namespace, command.job.workload.job)
        case commands.PutService():
            return Member("service", command.spec.namespace, command.spec.name)
        case commands.PutRoute():
            return Member("route", command.spec.namespace, command.spec.name)
        case commands.PutNetworkPolicy():
            return Member("network-policy", command.spec.namespace, command.spec.name)
        case commands.PutObject() | commands.RemoveObject() | commands.KeepObject():
            return Member(command.kind, command.namespace, command.name)
        case commands.StopJob():
            return Member("job", command.namespace, command.name)
        case commands.RemoveService():
            return Member("service", command.namespace, command.name)
        case commands.RemoveRoute():
            return Member("route", command.namespace, command.name)
        case commands.RemoveNetworkPolicy():
            return Member("network-policy", command.namespace, command.name)
        case commands.RemoveVolume():
            return Member("volume", command.namespace, command.name)


def exists(store: StateStore, member: Member) -> bool:
    """Return whether an object exists. A stopped job does not."""
    match member.kind:
        case "job":
            job = store.jobs.get(member.id)
            return job is not None and not job.stopped
        case "service":
            return member.id in store.services.specs
        case "route":
            return member.id in store.routes.named
        case "network-policy":
            return member.id in store.network_policies.named
        case "secret" | "config-map":
            return store.objects.get(member.kind, member.namespace, member.name) is not None
        case "volume":
            return member.id in store.volumes.named


def exists_without_owner(store: StateStore, member: Member) -> bool:
    """Return whether an object exists and belongs to no application."""
    return exists(store, member) and not store.applications.owner(member)


def change_member(store: StateStore, index: int, command: ChangeMember, apply: Callable[[Command], Result]) -> Result:
    """Pass the inner command to `apply`, unless the application has changed meanwhile or does not own the object."""
    table, application, inner = store.applications, command.application, command.command
    member = member_of(inner)
    if table.index_of(application) != command.previous_index:
        return changed_meanwhile(index, application)
    if rejected := check_owner(store, index, command):
        return rejected
    if isinstance(inner, commands.KeepObject):
        row = store.objects.get(inner.kind, inner.namespace, inner.name)
        if row is None or row.index != inner.previous_index:
            return Result(index=index, code="version-conflict", message="it was changed at the same time", hint="retry")
        result: Result = OutcomeResult(index=index, outcome="unchanged")
    else:
        result = apply(inner)
    if result.code:
        return result
    if exists(store, member):
        table.join(member, application)
    else:
        table.leave(member)
    if table.members(application):
        table.named.put(ApplicationRow(application, index))
    return result


def changed_meanwhile(index: int, application: str) -> Result:
    """Return the rejection of a change that was planned for an earlier state of the application."""
    return Result(
        index=index,
        code="application-changed",
        message=f"application {application} was changed at the same time",
        hint="check it with `skerry app show`, and repeat the command if you still want its result",
    )


def check_owner(store: StateStore, index: int, command: ChangeMember) -> Result | None:
    """Reject a change to an object that is not the application's. A put may create one, or adopt one without owner."""
    member = member_of(command.command)
    owner = store.applications.owner(member)
    if owner == command.application:
        return None
    if isinstance(command.command, REMOVALS):
        return changed_meanwhile(index, command.application)
    if owner:
        # The caller is known to have access only to the object's namespace.
        other = f"application {owner}" if owner.startswith(f"{member.namespace}/") else "another application"
        hint = "rename it, use another namespace, or remove it from that application first"
        return Result(index=index, code="not-owned", message=f"it belongs to {other}", hint=hint)
    if exists_without_owner(store, member) and not command.adopt:
        message = f"it already exists, and does not belong to application {command.application}"
        return Result(index=index, code="not-owned", message=message, hint="rename it, or take it over with --adopt")
    return None


def follow_removal(store: StateStore, command: Command) -> None:
    """End the membership of an object that a command has removed directly.

    Jobs and volumes can also end in other ways, so their own rules end their memberships.
    """
    if isinstance(command, REMOVALS) and not exists(store, member := member_of(command)):
        store.applications.leave(member)
