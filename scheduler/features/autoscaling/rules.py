"""Apply the autoscaler's commands: its scaling decisions, and the gateways that it waits for."""

from __future__ import annotations

from msgspec.structs import replace

from scheduler.features.autoscaling.table import GatewayRow, ScalingTable
from scheduler.model.commands import AddGateway, AutoscaleJob, RemoveGateway, SubmitJob
from scheduler.model.features.autoscaling import DECISIONS_KEPT, Decision
from scheduler.model.limits import GATEWAYS_MAX
from scheduler.model.proportions import scaled
from scheduler.state.apply.jobs.job_lifecycle import put
from scheduler.state.results import Change, JobResult, Result
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord


def autoscale(store: StateStore, index: int, command: AutoscaleJob) -> JobResult:
    """Apply a scaling decision and record it. A decision based on an earlier state of the job changes nothing."""
    job, table = store.jobs.get(command.job), store.feature(ScalingTable)
    policy = job.spec.autoscaling if job is not None and job.number in table.autoscaled else None
    if job is None or policy is None or is_outdated(job, command) or policy.bounded(command.replicas) == job.desired:
        return JobResult(index=index, job=command.job, outcome="unchanged")
    before, spec = job.desired, scaled(job.spec, policy.bounded(command.replicas))
    submission = SubmitJob(spec, f"autoscale@{index}", -1, command.time_ms)
    result = put(store, job, index, submission, b"", outcome="scaled")
    if result.code:
        return result
    decision = Decision(command.time_ms, job.version, before, job.desired, command.reason)
    table.decisions[job.number] = (*table.decisions.get(job.number, ()), decision)[-DECISIONS_KEPT:]
    change: Change = (
        "autoscale",
        {
            "index": index,
            "job": job.id,
            "version": job.version,
            "before": before,
            "after": job.desired,
            "based_on": command.submitted_index,
            "why": command.reason,
        },
    )
    return replace(result, changes=(change, *result.changes))


def is_outdated(job: JobRecord, command: AutoscaleJob) -> bool:
    """Return whether the job has changed since the autoscaler read it."""
    return (job.version, job.submitted_index) != (command.version, command.submitted_index)


def add_gateway(store: StateStore, index: int, command: AddGateway) -> Result:
    """Begin to wait for a gateway's reports, or record its new address."""
    gateways = store.feature(ScalingTable).gateways
    address = command.address
    if (known := gateways.get(command.name)) is not None:
        if address and address != known.address:
            gateways.put(GatewayRow(known.name, index, address))
            store.routes.gateways_changed = True
        return Result(index=index)
    if len(gateways) >= GATEWAYS_MAX:
        return Result(
            index=index,
            code="too-many-gateways",
            message=f"the cluster knows {GATEWAYS_MAX} gateways already",
            hint="remove the gateways that are gone with `skerry service forget-gateway`",
        )
    gateways.put(GatewayRow(command.name, index, address))
    store.routes.gateways_changed = True
    return Result(index=index, changes=(("gateway", {"do": "add", "index": index, "gateway": command.name}),))


def remove_gateway(store: StateStore, index: int, command: RemoveGateway) -> Result:
    """Stop waiting for a gateway, unless it has been added again since the command was made."""
    gateways = store.feature(ScalingTable).gateways
    known = gateways.get(command.name)
    if known is None or known.index != command.added_index:
        return Result(index=index)
    gateways.remove(command.name)
    store.routes.gateways_changed = True
    return Result(index=index, changes=(("gateway", {"do": "remove", "index": index, "gateway": command.name}),))
