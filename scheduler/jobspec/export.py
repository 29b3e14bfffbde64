"""Turn a `ResolvedJob` back into a job file. This is the inverse of `scheduler.jobspec.resolve`.

The state does not keep the submitted text: it would double a job's size, and scaling or a rollback would make it wrong.
Resolving the exported file gives the same job again, apart from its pins. A test checks that for every field.
"""

from __future__ import annotations

import contextlib
from typing import Any

from msgspec.structs import replace

from cluster.serialization.encoding import without_defaults
from scheduler.errors import JobFileError
from scheduler.jobspec.containers import expects_exclusive_cpus
from scheduler.jobspec.diff import ports_as_written
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.containers.drivers import AUTO, PROCESS, driver_label, drivers_of
from scheduler.model.redaction import redacted
from scheduler.model.types import JOB_LABEL, NO_CRON, ContainerAmounts, NodeTerm, ResolvedJob
from scheduler.model.units import format_cpu, format_duration, format_gpu, format_memory, format_time

Fields = dict[str, Any]


def export_job(job: ResolvedJob, *, reveal: bool = False) -> Fields:
    """Return the job as the JSON object of a job file. Unless `reveal` is set, sensitive values are hidden."""
    return _job_file(job if reveal else redacted(job), _inherited_resources(job))


def _job_file(job: ResolvedJob, inherited: tuple[str, ...]) -> Fields:
    workload = job.workload
    fields: Fields = {"name": workload.job, "namespace": workload.namespace, "kind": workload.kind}
    if workload.kind != "system":
        fields["replicas"] = job.replicas
    fields |= without_defaults(workload.task)
    fields |= _non_empty(
        resources=_resources(job, inherited),
        ports=ports_as_written(workload),
        network=workload.network,
        subdomain=workload.subdomain,
        labels={key: value for key, value in job.rules.labels if key != JOB_LABEL},  # an overlapping run has it
        restartPolicy=job.restart_policy,
        on_disconnect=workload.on_disconnect,
        consistency=job.consistency,
        kubernetes_kind=job.kubernetes_kind,
        keep_replicas=job.keep_replicas,
        autoscaling=job.autoscaling,
        depends_on=[name for name in job.depends_on if name not in job.depends_on_start],
        depends_on_start=job.depends_on_start,
        completionMode=workload.indexed and "Indexed",
        podManagementPolicy=job.ordered and "OrderedReady",
    )
    backoff_limit = job.backoff_limit if job.backoff_limit >= 0 else None
    fields |= _not_none(ingress=job.ingress, egress=job.egress, backoffLimit=backoff_limit)
    fields |= without_defaults(job.batch)
    return fields | _timing(job) | _strategy(job) | _placement(job)


def _resources(job: ResolvedJob, inherited: tuple[str, ...]) -> Fields:
    """Return the main container's resources, except the `inherited` ones."""
    total = ContainerAmounts("", job.workload.limits, job.cpu_millicores, job.memory_bytes, job.pids, job.storage_bytes)
    main = job.workload.amounts[0] if job.workload.amounts else total
    requests, limits = (
        _non_empty(
            cpu="cpu" not in inherited and amounts.cpu_millicores and format_cpu(amounts.cpu_millicores),
            memory="memory" not in inherited and _bytes(amounts.memory_bytes),
            pids=amounts.pids,
            **{"ephemeral-storage": _bytes(amounts.storage_bytes)},
        )
        for amounts in (main, main.limits)
    )
    requests |= _non_empty(gpu=job.gpu_thousandths and format_gpu(job.gpu_thousandths)) | job.extended
    io = main.limits.io
    rates = _non_empty(
        readBps=_bytes(io.read_bps), writeBps=_bytes(io.write_bps), readIops=io.read_iops, writeIops=io.write_iops
    )
    return {"requests": requests, "limits": limits | _non_empty(io=rates)}


def _inherited_resources(job: ResolvedJob) -> tuple[str, ...]:
    """Return the resources that the main container takes from ``pod_resources``.

    The job does not record this, and writing out an inherited amount can change the other containers' shares. So each
    possibility is exported and resolved again, until one gives the job's amounts. The result need not be what the
    author wrote: it only has to make the exported file resolve to the same amounts.
    """

    def amounts(job: ResolvedJob) -> object:
        return job.workload.amounts, job.cpu_millicores, job.memory_bytes

    if job.workload.task.pod_resources:
        for inherited in (("cpu", "memory"), ("cpu",), ("memory",)):
            with contextlib.suppress(JobFileError):
                if amounts(resolve_object(_job_file(job, inherited))) == amounts(job):
                    return inherited
    return ()


def _timing(job: ResolvedJob) -> Fields:
    fields: Fields = {}
    if job.estimate_ms:
        fields["estimated_run_time"] = _duration(job.estimate_ms)
    if job.has_deadline:
        fields["deadline"] = _time(job.deadline_at_ms) if job.deadline_at_ms else _duration(job.deadline_after_ms)
    if job.cron != NO_CRON:
        cron = job.cron
        fields |= _non_empty(
            schedule=cron.schedule, timeZone=cron.zone, concurrencyPolicy=cron.overlap, suspend=cron.suspend
        )
    return fields


def _strategy(job: ResolvedJob) -> Fields:
    given, update = job.proportions, job.update
    budget = _not_none(minAvailable=given.budget_available_min, maxUnavailable=given.budget_unavailable_max)
    fields = _non_empty(disruptionBudget=budget)
    if job.workload.kind == "batch":
        return fields
    if given.unavailable_max is None:
        return fields | {"strategy": {"type": "Recreate"}}
    return fields | {
        "strategy": _non_empty(
            type="OnDelete" if update.on_delete else "RollingUpdate",
            rollingUpdate={"maxUnavailable": given.unavailable_max, "maxSurge": given.surge_max},
            canary=given.canary,
            auto_rollback=update.auto_rollback,
        ),
        "minReadySeconds": update.ready_ms // 1000,
        "progressDeadlineSeconds": update.deadline_ms // 1000,
    }


def _placement(job: ResolvedJob) -> Fields:
    rules, pods = job.rules, job.rules.pod_affinity
    added_labels = [driver_label(name) for name in drivers_of(job.workload.task) if name not in (PROCESS, AUTO)]
    return _non_empty(
        pool=job.pool,
        priority=job.priority,
        preemptionPolicy=job.preemption,
        gang=job.gang,
        schedulerName=job.profile,
        nodeSelector={key: value for key, value in job.node_selector if key not in added_labels},
        tolerations=job.tolerations,
        affinity=_non_empty(
            nodeAffinity=_affinity(_non_empty(nodeSelectorTerms=_written_node_terms(job)), rules.node_preferences),
            podAffinity=_affinity(pods.required, pods.preferred),
            podAntiAffinity=_affinity(pods.required_anti, pods.preferred_anti),
        ),
        topologySpreadConstraints=rules.spread,
        placement=rules.placement,
    )


def _affinity(required: object, preferred: object) -> Fields:
    return _non_empty(
        requiredDuringSchedulingIgnoredDuringExecution=required,
        preferredDuringSchedulingIgnoredDuringExecution=preferred,
    )


def _written_node_terms(job: ResolvedJob) -> list[NodeTerm]:
    """Return the required node affinity without the requirements that `with_drivers` and `resolve_rules` append."""
    rules, task = job.rules, job.workload.task
    terms, appended = list(rules.node_terms or ()), 0
    if terms and rules.drivers and PROCESS not in rules.allowed_drivers():
        terms = terms[:: len(rules.allowed_drivers())]  # each term is repeated for every driver
        appended += 1
    if task.realtime is not None or expects_exclusive_cpus(task, job.workload.amounts):
        appended += 1
    if not appended:
        return terms
    terms = [replace(term, match_expressions=term.match_expressions[:-appended]) for term in terms]
    return [] if terms == [NodeTerm()] else terms


def _bytes(amount: int) -> str:
    return format_memory(amount) if amount else ""


def _duration(milliseconds: int) -> str:
    return f"{milliseconds}ms" if milliseconds % 1000 else format_duration(milliseconds)


def _time(time_ms: int) -> str:
    fraction = f".{time_ms % 1000:03}" if time_ms % 1000 else ""
    return format_time(time_ms).replace("Z", f"{fraction}Z")


def _non_empty(**fields: object) -> Fields:
    return {name: without_defaults(value) for name, value in fields.items() if value}


def _not_none(**fields: object) -> Fields:
    """Like `_non_empty`, for fields in which 0 or an empty list differs from the default."""
    return {name: without_defaults(value) for name, value in fields.items() if value is not None}
