"""Decide how to apply several objects and prune an application, by trying every command on a copy of the state.

One log entry for everything would be atomic. But apply has no undo, so each rule would need a second form that only
checks, and takes the commands before it into account. A preflight uses the real rules. Its commands are then committed
one by one, and only a concurrent change can make one of them fail.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Final, get_args

from msgspec import Struct

from cluster.errors import SkerryError
from scheduler.errors import CommandRejected
from scheduler.explain.placement import check_feasible
from scheduler.model import commands
from scheduler.model.applications import Member, MemberKind
from scheduler.model.commands import ChangeMember, Command, MemberCommand
from scheduler.model.responses.applications import MemberChange
from scheduler.model.types import JOB_LABEL, matches
from scheduler.state import ClusterState
from scheduler.state.apply.applications import exists, member_of
from scheduler.state.results import Result
from scheduler.state.tables import secrets
from scheduler.state.tables.jobs import JobRecord

USERS_NAMED: Final = 3
_ORDER: Final = get_args(MemberKind)
_REMOVED_FIRST: Final = ("route", "job", "service")
"""The kinds that are removed before anything is created, because new objects may need their node ports and shares.

The other kinds are in use until the new jobs are there.
"""


class Intent(Struct, frozen=True, kw_only=True):
    """The objects that one request creates, updates and removes.

    Attributes:
        application: The ID of the application, or "" if the objects are to join none.
        puts: In the order in which to commit them.
        removals: Members of the application, in any order.
        keep: Members among `removals` that must stay, together with those that they use.
    """

    application: str
    puts: Sequence[MemberCommand] = ()
    removals: Sequence[Member] = ()
    keep: Sequence[Member] = ()
    adopt: bool = False
    time_ms: int

    def wrap(self, command: MemberCommand, previous_index: int) -> Command | None:
        """Return the log entry for a command, or None if it needs none. See `ChangeMember` for `previous_index`."""
        if isinstance(command, commands.RemoveRoute) and member_of(command) not in self.removals:
            return command  # an Ingress has dropped it, and it need not be a member
        if self.application:
            return ChangeMember(self.application, previous_index, self.adopt, command)
        return None if isinstance(command, commands.KeepObject) else command


class Step(Struct, frozen=True):
    """What to do with one object. One that is kept has no `command`."""

    change: MemberChange
    command: MemberCommand | None = None
    ends_application: bool = False
    """The command removes the last member."""


def run_preflight(state: ClusterState, intent: Intent, checkpoint: Callable[[], None] = lambda: None) -> list[Step]:
    """Return the steps that carry out `intent`, and apply them to `state`, which must be a private copy.

    Args:
        state: The copy.
        intent: The objects to put and to remove.
        checkpoint: Called between steps. It may raise an exception to abandon the work.

    Raises:
        SkerryError: One of the commands would be rejected. The message names its object.
    """
    preflight, steps = _Preflight(state, intent), []
    removals = sorted(intent.removals, key=lambda member: (_ORDER.index(member.kind), member.id))
    early = [member for member in removals if member.kind in _REMOVED_FIRST]
    dropped = [removal for removal in _dropped_routes(state, intent) if member_of(removal) not in early]
    for change in (*early, *intent.puts, *dropped, *removals[len(early) :]):
        checkpoint()
        member = change if isinstance(change, Member) else member_of(change)
        try:
            steps.append(preflight.remove(change) if isinstance(change, Member) else preflight.put(change))
        except SkerryError as error:
            raise naming(member, error) from None
    return steps


def _dropped_routes(state: ClusterState, intent: Intent) -> list[commands.RemoveRoute]:
    """Return the removals of the routes that the Ingresses in `intent` no longer have."""
    routes = {put.spec.id: put.spec for put in intent.puts if isinstance(put, commands.PutRoute)}
    ingresses = dict.fromkeys((route.namespace, route.ingress) for route in routes.values() if route.ingress)
    return [
        commands.RemoveRoute(route.namespace, route.name)
        for route in state.store.routes.named
        if (route.namespace, route.ingress) in ingresses and route.id not in routes
    ]


def naming(member: Member, error: SkerryError) -> SkerryError:
    """Add the object that caused an error to its message and details, and return the error."""
    error.message = f"{member}: {error.message}"
    error.details["object"] = str(member)
    return error


class _Preflight:
    def __init__(self, state: ClusterState, intent: Intent) -> None:
        self._state = state
        self._store = state.store
        self._intent = intent
        self._leaving = dict.fromkeys(intent.removals)
        # Unique, because the application's index changes with every command.
        self._stop_id = f"application-{state.store.applications.index_of(intent.application)}"

    def put(self, command: MemberCommand) -> Step:
        member = member_of(command)
        if isinstance(command, commands.SubmitJob):
            known = self._store.jobs.get(member.id)
            is_retry = known is not None and command.request_id in known.requests
            if not is_retry and (infeasible := check_feasible(self._state, command.job)):
                raise infeasible
        is_new = not exists(self._store, member)
        outcome = getattr(_checked(self._apply(command)), "outcome", "unchanged")
        if is_new and outcome == "replaced":  # only the record of a stopped job was left
            outcome = "created"
        return Step(MemberChange(member=member, outcome=outcome), command)

    def remove(self, member: Member) -> Step:
        if member in self._intent.keep:
            return Step(MemberChange(member=member, outcome="kept", reason="the request keeps it"))
        if users := sorted(map(str, dict.fromkeys(self._users(member)))):
            more = f" and {len(users) - USERS_NAMED} more" if len(users) > USERS_NAMED else ""
            reason = f"in use by {', '.join(users[:USERS_NAMED])}{more}"
            return Step(MemberChange(member=member, outcome="kept", reason=reason))
        if not self._store.applications.owner(member):  # a finished job that a submission collected for its room
            return Step(MemberChange(member=member, outcome="removed"))
        command = self._removal(member)
        result = self._apply(command)
        if result.code == "volume-in-use":
            return Step(MemberChange(member=member, outcome="waiting", reason=result.message))
        _checked(result)
        is_last = not self._store.applications.members(self._intent.application)
        return Step(MemberChange(member=member, outcome="removed"), command, is_last)

    def _apply(self, command: MemberCommand) -> Result:
        state = self._state
        entry = self._intent.wrap(command, self._store.applications.index_of(self._intent.application))
        if entry is None:
            return Result(index=state.index)
        return state.apply(state.index + 1, state.term, commands.encode(entry))

    def _removal(self, member: Member) -> MemberCommand:
        names, time_ms = (member.namespace, member.name), self._intent.time_ms
        match member.kind:
            case "job":
                return commands.StopJob(*names, self._stop_id, time_ms)
            case "service":
                return commands.RemoveService(*names)
            case "route":
                return commands.RemoveRoute(*names)
            case "network-policy":
                return commands.RemoveNetworkPolicy(*names)
            case "secret" | "config-map":
                return commands.RemoveObject(member.kind, *names, force=False, time_ms=time_ms)
            case "volume":
                return commands.RemoveVolume(*names)

    def _users(self, member: Member) -> list[Member]:
        """Return the objects that still use a member which the application wants to remove. If any do, it is kept.

        Secrets, config maps and volumes are kept for any job that uses them. Jobs, services and network policies are
        kept mainly for objects outside the application, because the application decides about its own.
        """
        store = self._store
        match member.kind:
            case "route":
                return []
            case "secret" | "config-map":
                used = secrets.users(store.jobs, member.namespace)
                return [_job(name) for name in used.get((member.kind, member.namespace, member.name), [])]
            case "volume":
                return [_job(job.id) for job in self._live_jobs(member.namespace) if self._mounts(job, member.name)]
            case "job":
                found = [_job(name) for name in store.jobs.awaited_by.get(member.id, ())]
                # A route names a service. That means the job's implicit service, unless a declared one has the name.
                if member.id not in store.services.specs:
                    found += self._routes_to(member)
                return [user for user in found if self._is_foreign(user)]
            case "service":
                selected = store.jobs.selections.jobs_of[member.id]
                jobs = (job for job in self._live_jobs(member.namespace) if job.id in selected)
                found = [*self._routes_to(member), *(_job(job.id) for job in jobs)]
            case "network-policy":
                policy = store.network_policies.named.get(member.id)
                assert policy is not None, "a membership ends with its object"
                selector = policy.selector.requirements()
                jobs = (job for job in self._live_jobs(member.namespace) if matches(selector, _labels(job)))
                found = [_job(job.id) for job in jobs]
        # One of the application's own objects counts only if it was to be removed too. It is still here because it is
        # kept for others, so it needs its service or policy.
        return [user for user in found if self._is_foreign(user) or user in self._leaving]

    def _is_foreign(self, member: Member) -> bool:
        return self._store.applications.owner(member) != self._intent.application

    def _live_jobs(self, namespace: str) -> Iterator[JobRecord]:
        jobs = self._store.jobs
        return (job for job in jobs if job.namespace == namespace and not (job.stopped or job.number in jobs.finished))

    def _routes_to(self, service: Member) -> list[Member]:
        return [
            Member("route", route.namespace, route.name)
            for route in self._store.routes.named
            if route.namespace == service.namespace
            and any(backend.service == service.name for backend in route.backends)
        ]

    def _mounts(self, job: JobRecord, name: str) -> bool:
        """Return whether a job names a volume, even if no allocation has it at the moment."""
        stem, _, ordinal = name.rpartition("-")
        specs = self._store.jobs.active_specs(job)
        volumes = [volume.local for spec in specs for volume in spec.workload.task.volumes if volume.local]
        numbered = stem if ordinal.isdigit() else ""
        return any(volume.name == (numbered if volume.per_allocation else name) for volume in volumes)


def _job(name: str) -> Member:
    return Member("job", *name.split("/"))


def _labels(job: JobRecord) -> dict[str, str]:
    return {**dict(job.spec.rules.labels), JOB_LABEL: job.spec.owner}


def _checked(result: Result) -> Result:
    if result.code:
        raise CommandRejected(result.code, result.message, result.hint)
    return result
