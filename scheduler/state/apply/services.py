"""Apply PutService and RemoveService, and check the ports and addresses of jobs and placements."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from scheduler.engine.rules.resources import port_key
from scheduler.model.commands import PutService, RemoveService
from scheduler.model.limits import SERVICES_PER_JOB_MAX
from scheduler.model.types import JOB_LABEL, ResolvedJob, job_id
from scheduler.state.results import Change, JobResult, ServiceResult
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord

_SELECTED_HINT: Final = "remove a service or narrow its selector; one service can have several ports"


def put_service(store: StateStore, index: int, command: PutService) -> ServiceResult:
    """Create or replace a selector service. It keeps the virtual IP that its name already has."""
    table, spec = store.services, command.spec
    name = job_id(spec.namespace, spec.name)
    before = table.specs.get(name)
    if before == spec:
        return ServiceResult(index=index, outcome="unchanged")
    selections = store.jobs.selections
    crowded = [
        job
        for job in selections.selected(spec)
        if len(others := selections.services_of.get(job, ())) >= SERVICES_PER_JOB_MAX and name not in others
    ]
    if crowded:
        message = f"job {min(crowded)} is already selected by {SERVICES_PER_JOB_MAX} services, which is the limit"
        return ServiceResult(index=index, code="selected-too-often", message=message, hint=_SELECTED_HINT)
    for port in spec.node_ports():
        if holder := _node_port_holder(store, name, port):
            message = f"nodePort {port[0]} is taken by {holder}"
            return ServiceResult(index=index, code="port-taken", message=message, hint="choose another nodePort")
    row = replace(table.with_address(name), spec=spec)
    if excess := table.named.excess(row):
        return ServiceResult(index=index, **excess.error())
    changes = table.put(row, index)
    return ServiceResult(index=index, outcome="created" if before is None else "replaced", changes=tuple(changes))


def _node_port_holder(store: StateStore, service: str, port: tuple[int, str]) -> str:
    if (other := store.services.node_ports.get(port, service)) != service:
        return f"service {other}"
    key = port_key(*port)
    jobs = [store.job_of(row).id for row in store.nodes.port_holders.get(key, {}).values() if row >= 0]
    jobs += [job.id for job in store.jobs if key in job.ports and not job.stopped]
    return f"job {min(jobs)}" if jobs else ""


def remove_service(store: StateStore, index: int, command: RemoveService) -> ServiceResult:
    """Remove a selector service. If a job of the same name has ports, its own service takes over."""
    row = store.services.named.get(job_id(command.namespace, command.name))
    if row is None or row.spec is None:
        return ServiceResult(index=index, outcome="unchanged")
    changes = store.services.put(replace(row, spec=None), index)
    return ServiceResult(index=index, outcome="removed", changes=tuple(changes))


def check_job_ports(store: StateStore, spec: ResolvedJob, index: int) -> JobResult | None:
    """Reject a job that too many services select, or whose host port is a node port."""
    workload = spec.workload
    name = job_id(workload.namespace, workload.job)
    selecting = store.jobs.selections.selecting(workload.namespace, {**dict(spec.rules.labels), JOB_LABEL: spec.owner})
    if len(selecting) > SERVICES_PER_JOB_MAX:
        message = f"{len(selecting)} services would select {name}, more than {SERVICES_PER_JOB_MAX}"
        return JobResult(index=index, job=name, code="selected-too-often", message=message, hint=_SELECTED_HINT)
    for port in workload.host_ports():
        if service := store.services.node_ports.get(port):
            return JobResult(
                index=index,
                job=name,
                code="port-taken",
                message=f"host port {port[0]} is the nodePort of {service}",
                hint="choose another hostPort, or leave it out to get a dynamic one",
            )
    return None


def check_placement_network(store: StateStore, job: JobRecord, node: str, others: int = 0) -> tuple[str, str] | None:
    """Check that a placement can get its address and its dynamic host ports. See `check_address` for `others`."""
    return check_address(store, job, node, others) or check_host_ports(store, job, node)


def check_address(store: StateStore, job: JobRecord, node: str, others: int) -> tuple[str, str] | None:
    """Check that the node's subnet has addresses for one allocation and `others` more of its gang."""
    slot = store.nodes.slot_of[node]
    if not store.nodes.has_addresses(slot, others + 1) and job.needs_address:
        free = store.nodes.free_addresses(slot)
        return "no-free-address", f"the node's subnet {store.nodes.entries[slot].subnet} has {free} free addresses"
    return None


def check_host_ports(store: StateStore, job: JobRecord, node: str) -> tuple[str, str] | None:
    """Check that the node's address has enough dynamic host ports for the job, within its namespace's share."""
    ports = store.dynamic_ports
    if not job.dynamic_ports or ports.has_room(store.nodes.slot_of[node], job.namespace, job.free_ports_needed):
        return None
    share = f"namespace {job.namespace} may hold {ports.share(job.namespace)} host-ports there"
    return "no-free-port", f"the node's address has too few dynamic host ports left; {share}"


def assign_virtual_ip(store: StateStore, job: JobRecord, index: int) -> list[Change]:
    """Give a job with ports the virtual IP of its own service, unless it has one."""
    if not job.spec.workload.ports:
        return []
    return store.services.put(replace(store.services.with_address(job.id), has_job=True), index)
