"""Enforce each namespace's minimum isolation.

The rule: no job of a namespace may use, and no live attempt uses, a driver that is weaker than its minimum. Every new
version of a job is checked against the minimum, and a higher minimum is checked against the jobs. A route's
filter is the namespace's code too, and counts as using the ``wasm`` driver.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from scheduler.model.commands import SetNamespace
from scheduler.model.containers.drivers import AUTO, DRIVERS, PROCESS, WASM, driver_label, drivers_of, is_weaker
from scheduler.model.networking.routes import RouteSpec
from scheduler.model.types import ResolvedJob, job_id
from scheduler.state.blame import WorkingOn
from scheduler.state.results import JobResult, NamespaceResult, ServiceResult
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord

JOBS_NAMED: Final = 3


def narrowed(store: StateStore, spec: ResolvedJob) -> ResolvedJob:
    """Exclude the drivers below the namespace's minimum from an ``auto`` job, unless that would leave none."""
    if not spec.rules.drivers:
        return spec
    rules, minimum = spec.rules, store.namespaces.get(spec.workload.namespace).minimum_isolation
    weak = [name for name in rules.allowed_drivers() if is_weaker(name, minimum)]
    if not weak or len(weak) == len(rules.allowed_drivers()):
        return spec
    why, labels = f"below the namespace's minimum isolation, {minimum}", [driver_label(name) for name in weak]
    drivers = tuple((name, why if name in weak else excluded) for name, excluded in rules.drivers)
    terms = tuple(term for term in rules.node_terms or () if term.match_expressions[-1].key not in labels)
    return replace(spec, rules=replace(rules, drivers=drivers, node_terms=terms))


def weak_driver(spec: ResolvedJob, minimum: str) -> str:
    """Return a driver below `minimum` that some container of the job may get, or ""."""
    task = spec.workload.task
    possible = spec.rules.allowed_drivers() if task.runtime_class_name == AUTO else drivers_of(task)
    return next((name for name in possible if is_weaker(name, minimum)), "")


def check_job(store: StateStore, spec: ResolvedJob, index: int) -> JobResult | None:
    """Reject a specification that may use a driver below its namespace's minimum."""
    namespace = spec.workload.namespace
    minimum = store.namespaces.get(namespace).minimum_isolation
    if not (driver := weak_driver(spec, minimum)):
        return None
    name, strong = (
        job_id(namespace, spec.workload.job),
        [driver for driver in DRIVERS if not is_weaker(driver, minimum)],
    )
    return JobResult(
        index=index,
        job=name,
        code="isolation-too-weak",
        message=f"{name} would use the {driver} driver, but namespace {namespace} requires {minimum} isolation",
        hint=f"set runtimeClassName to {' or '.join(strong)}, and use only features that it supports",
    )


def check_route(store: StateStore, route: RouteSpec, index: int) -> ServiceResult | None:
    """Reject a route whose filter would run below its namespace's minimum."""
    minimum = store.namespaces.get(route.namespace).minimum_isolation
    if route.filter is None or not is_weaker(WASM, minimum):
        return None
    return ServiceResult(
        index=index,
        code="isolation-too-weak",
        message=f"a filter runs inside the gateway, but namespace {route.namespace} requires {minimum} isolation",
        hint="remove the filter, and check the requests in the service",
    )


def check_minimum(store: StateStore, index: int, command: SetNamespace) -> NamespaceResult | None:
    """Reject a minimum that a job or filter of the namespace, or an attempt that is still live, does not meet."""
    namespace, minimum = command.namespace, command.minimum_isolation
    if minimum is None:
        return None
    weak = sorted(job.id for job in store.jobs if job.namespace == namespace and _is_weak(store, job, minimum))
    if is_weaker(WASM, minimum):
        filtered = (route for route in store.routes.named if route.namespace == namespace and route.filter is not None)
        weak += sorted(f"the filter of route {route.id}" for route in filtered)
    if not weak:
        return None
    more = f" and {len(weak) - JOBS_NAMED} more" if len(weak) > JOBS_NAMED else ""
    return NamespaceResult(
        index=index,
        namespace=namespace,
        code="isolation-too-weak",
        message=f"{', '.join(weak[:JOBS_NAMED])}{more} may run with less than {minimum} isolation",
        hint="remove filters, stop jobs or name a stronger runtimeClassName, and wait for old allocations to exit",
    )


def _is_weak(store: StateStore, job: JobRecord, minimum: str) -> bool:
    is_over = job.stopped or (job.number in store.jobs.finished and job.spec.workload.kind == "batch")
    rows = (row for slot in job.per_node for row in store.nodes.rows[slot] if store.job_of(row) is job)
    with WorkingOn(job.id):
        specs = [] if is_over else [job.spec, *(store.jobs.spec_of(job, used) for used in store.revisions.in_use(job))]
        return any(weak_driver(spec, minimum) for spec in specs) or any(
            is_weaker(store.attempts.drivers.get(row) or PROCESS, minimum) for row in rows
        )
