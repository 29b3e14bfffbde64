"""The access rules that depend on what a request contains: the permissions of jobs, and hiding other namespaces.

The rules that depend only on the route are in the route table, and `cluster.auth` applies them.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any, TypeVar

from msgspec import Struct
from msgspec.structs import asdict, replace

from cluster.auth import Caller, Permission, Scope
from cluster.errors import Forbidden, SkerryError
from cluster.http.server import Call, Handler
from scheduler.errors import JobNotFound
from scheduler.model.containers.images import LAYOUT
from scheduler.model.containers.task import images_of
from scheduler.model.networking.routes import RouteSpec
from scheduler.model.redaction import redacted
from scheduler.model.responses.namespaces import NamespaceSummary
from scheduler.model.secrets import SECRET, needs_of
from scheduler.model.types import ResolvedJob, Workload, job_id
from scheduler.state import ClusterState
from scheduler.state.apply.jobs.history import all_revisions
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord

T = TypeVar("T")

HIDDEN = "(another namespace)"
_WORKLOAD_PERMISSIONS = frozenset(
    {Permission.HOST_NETWORK, Permission.HOST_PATHS, Permission.REALTIME, Permission.SECRETS}
)
_PROSE_KEYS = frozenset({"reason", "why", "change", "hint", "error"})
_QUALIFIED_NAME = re.compile(r"(?<![\w./-])(([a-z0-9-]+)/[a-z0-9-]+)(\.\d+)?")


def privileges(workload: Workload) -> Iterator[tuple[Permission, str]]:
    """Yield each permission that a workload needs, with the field that needs it."""
    task = workload.task
    if workload.network == "host":
        yield Permission.HOST_NETWORK, "network: host"
    if workload.host_ports():
        yield Permission.HOST_NETWORK, "a hostPort"
    if any(volume.host_path is not None for volume in task.volumes):
        yield Permission.HOST_PATHS, "a hostPath volume"
    if any(image.startswith(f"{LAYOUT}/") for image in images_of(task)):
        yield Permission.HOST_PATHS, "an image in a directory of the node"
    if task.realtime is not None:
        yield Permission.REALTIME, "a real-time reservation"
    for kind, name in needs_of(task):
        if kind == SECRET:
            yield Permission.SECRETS, f"the secret {name}"


def check_workload(caller: Caller, workload: Workload) -> None:
    """Raise Forbidden unless the caller may run this workload."""
    caller.require_namespace(workload.namespace)
    if not _WORKLOAD_PERMISSIONS.issubset(caller.permissions):
        for permission, field in privileges(workload):
            caller.require_permission(permission, f"job {job_id(workload.namespace, workload.job)}, with {field},")


def check_existing_job(caller: Caller, store: StateStore, key: str) -> None:
    """Raise Forbidden unless the caller has every permission that the job uses, if it exists.

    Earlier revisions count too if they still run, or can be started again without a change to the job file.
    """
    if _WORKLOAD_PERMISSIONS.issubset(caller.permissions) or (job := store.jobs.get(key)) is None:
        return
    check_workload(caller, job.spec.workload)
    revisions, attempts = all_revisions(store, job), store.attempts
    in_use = [store.jobs.spec_of(job, used) for used in store.revisions.in_use(job)]
    for spec in (*store.jobs.active_specs(job), *in_use):
        check_workload(caller, spec.workload)
    for slot in job.per_node:
        node = store.nodes.entries[slot]
        versions = {attempts.version[row] for row in store.nodes.rows[slot] if attempts.job[row] == job.number}
        for revision in revisions:
            if any(revision.version <= version <= revision.last_version for version in versions):
                check_workload(caller, revision.spec.workload)
                if not revision.spec.workload.network and not node.bridge:
                    caller.require_permission(Permission.HOST_NETWORK, f"job {key}, on the network of {node.node},")


def admitted_job(caller: Caller, store: StateStore, job: ResolvedJob) -> ResolvedJob:
    """Check a job that is submitted or planned, and the one that it replaces. Return the job to commit."""
    workload, key = job.workload, job_id(job.workload.namespace, job.workload.job)
    check_workload(caller, workload)
    for dependency in job.depends_on:  # a waiting job reveals the state of its dependencies
        caller.require_namespace(dependency.partition("/")[0])
    _check_affinity(caller, job)
    check_existing_job(caller, store, key)
    job = confined(caller, job)
    if job.update.auto_rollback and (existing := store.jobs.get(key)) is not None:
        check_rollback_targets(caller, store, existing, job)
    return job


def confined(caller: Caller, job: ResolvedJob) -> ResolvedJob:
    """Without `host-network`, rule out the host's network, which a job uses by default on a node without a bridge."""
    if job.workload.network or Permission.HOST_NETWORK in caller.permissions:
        return job
    return replace(job, workload=replace(job.workload, network="bridge"))


def check_rollback_targets(caller: Caller, store: StateStore, existing: JobRecord, spec: ResolvedJob) -> None:
    """Raise Forbidden if `spec` could fail on purpose, and so bring back a revision that the caller may not run.

    Every revision counts. The caller can make a rollback skip the newest stable one, for example by taking its port.
    """
    for revision in all_revisions(store, existing):
        if revision.spec.full_kind == spec.full_kind:
            check_workload(caller, revision.spec.workload)


def _check_affinity(caller: Caller, job: ResolvedJob) -> None:
    """Raise Forbidden if pod affinity reaches beyond the caller's namespaces.

    Anti-affinity holds in both directions, so one small allocation could keep every other namespace off its pool.
    """
    for term in job.rules.pod_terms() if caller.namespaces else ():
        for namespace in term.namespaces:
            caller.require_namespace(namespace)
        if term.namespace_selector is not None:
            raise Forbidden(
                "a namespaceSelector needs a token that is not limited to namespaces",
                hint=f"list the namespaces instead, such as namespaces: [{job.workload.namespace}]",
            )


def acting_on_job(handler: Handler, state: ClusterState) -> Handler:
    """Wrap the handler of a ``{namespace}/{name}`` route, so that it needs the permissions that the job uses."""

    async def checked(call: Call) -> Any:
        check_existing_job(call.caller, state.store, job_id(call.path["namespace"], call.path["name"].split(".")[0]))
        return await handler(call)

    return checked


def sees_values(caller: Caller) -> bool:
    """Return whether the caller may see the sensitive values of jobs; see `scheduler.model.redaction`."""
    return caller.scope is not Scope.READ


def sees_route_values(caller: Caller) -> bool:
    """Return whether the caller may see the sensitive values of routes, as a gateway must."""
    return sees_values(caller) or Permission.TRAFFIC in caller.permissions


def shown_route(caller: Caller, route: RouteSpec) -> RouteSpec:
    """Return the route as the caller may see it."""
    return route if sees_route_values(caller) else redacted(route)


def shown_namespace(caller: Caller, summary: NamespaceSummary) -> NamespaceSummary:
    """Leave out the usage in bytes from which the caller could work out the length of a hidden value or a secret."""
    hidden = [] if sees_values(caller) else ["job-bytes", "history-bytes", "merge-bytes", "provisional-bytes"]
    if not sees_route_values(caller):
        hidden += ["route-bytes"]
    if Permission.SECRETS not in caller.permissions:
        hidden += ["object-bytes", "old-object-bytes"]
    return replace(summary, limits={name: limit for name, limit in summary.limits.items() if name not in hidden})


def check_serves_routes(caller: Caller, routes: Iterable[RouteSpec]) -> None:
    """Raise Forbidden if a route has values that the caller may not see. A proxy must never serve a redacted route."""
    for route in () if sees_route_values(caller) else routes:
        if redacted(route) != route:
            caller.require_permission(Permission.TRAFFIC, f"serving route {route.id}, which has hidden values,")


def hide_others(caller: Caller, store: StateStore, value: T, *, prose: bool = False) -> T:
    """Return a response without the names of other namespaces' jobs and services in its explanations.

    With `prose`, every string counts as an explanation.
    """

    def hidden(found: re.Match[str]) -> str:
        exists = found[1] in store.jobs.by_id or found[1] in store.services.specs
        # The cause of a stop outlives the job that it names. Unlike an allocation, `http/1.1` has a number as its name.
        is_allocation = found[3] and not found[1].partition("/")[2].isdigit()
        return HIDDEN if (exists or is_allocation) and not caller.sees(found[2]) else found[0]

    def cleaned(part: Any, is_prose: bool) -> Any:
        if isinstance(part, Struct):
            return replace(part, **cleaned(asdict(part), is_prose))
        if isinstance(part, dict):
            return {key: cleaned(item, is_prose or key in _PROSE_KEYS) for key, item in part.items()}
        if isinstance(part, list | tuple):
            return type(part)(cleaned(item, is_prose) for item in part)
        return _QUALIFIED_NAME.sub(hidden, part) if is_prose and isinstance(part, str) else part

    return cleaned(value, prose) if caller.namespaces else value


def hide_others_in_error(caller: Caller, store: StateStore, error: SkerryError) -> None:
    """Remove the names of other namespaces from an error."""
    if caller.namespaces:
        hint = "see `skerry job ls`" if isinstance(error, JobNotFound) else error.hint
        error.message, error.hint = hide_others(caller, store, (error.message, hint), prose=True)
