"""Load a job file: validate it, apply defaults and resolve it to the `ResolvedJob` that the log carries.

The values of the defaults are in `scheduler.jobspec.defaults`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec
from msgspec import UNSET
from msgspec.structs import asdict

from cluster.config.quantities import UnitError
from scheduler.errors import JobFileError
from scheduler.jobspec.affinity import resolve_rules
from scheduler.jobspec.autoscaling import resolve_autoscaling
from scheduler.jobspec.batch import resolve_batch, resolve_order
from scheduler.jobspec.containers import check_containers, expects_exclusive_cpus, share_resources, total_amounts
from scheduler.jobspec.cron import resolve_schedule
from scheduler.jobspec.defaults import Defaults, current_defaults
from scheduler.jobspec.health import check_health
from scheduler.jobspec.hostname_label import rename_hostname_label
from scheduler.jobspec.images import check_images
from scheduler.jobspec.network import resolve_network, resolve_network_rules
from scheduler.jobspec.parse import ALIASES, HINTS, check_plain, parse_text, reject_foreign, validation_error
from scheduler.jobspec.runtimes import check_function, check_runtime, with_drivers
from scheduler.jobspec.schema import (
    QUANTITY_RANGES,
    IoSpec,
    JobSpec,
    LimitSet,
    Requests,
    Resources,
    Strategy,
)
from scheduler.jobspec.storage import check_storage
from scheduler.jobspec.timing import check_realtime_cpu, realtime_millicores, resolve_timing, times_as_text
from scheduler.jobspec.variables import check_variables
from scheduler.model.batch import BatchRules
from scheduler.model.containers.drivers import AUTO, AVAILABLE, PROCESS, driver_label, drivers_of
from scheduler.model.containers.task import (
    ContainerResources,
    NamedContainer,
    PodResources,
    Task,
    containers_of,
    has_local_volumes,
    runs_to_completion,
)
from scheduler.model.limits import JOB_FILE_BYTES_MAX, JOB_ITEMS_MAX
from scheduler.model.proportions import scaled
from scheduler.model.provisional import AVAILABLE_REPLICAS_MAX
from scheduler.model.types import (
    AT_ONCE,
    CPU_POLICY_LABEL,
    DEPENDENCIES_MAX,
    EXTENDED_MAX,
    GANG_MAX,
    NO_CRON,
    RESOURCE_PATTERN,
    UNITS_MAX,
    ContainerAmounts,
    IoLimits,
    Limits,
    Proportions,
    ResolvedJob,
    RestartPolicy,
    Toleration,
    UpdatePolicy,
    Workload,
    job_id,
)
from scheduler.model.units import (
    format_cpu,
    format_memory,
    parse_cpu_millicores,
    parse_gpu_thousandths,
    parse_memory_bytes,
    whole_number,
)


def resolve_proportions(spec: JobSpec, defaults: Defaults) -> Proportions:
    """Return the limits that depend on the number of replicas.

    Raises:
        JobFileError: The disruption budget sets both or neither of its fields.
    """
    budget, strategy = spec.disruption_budget, spec.strategy or Strategy()
    limits = (None, None) if budget is None else (budget.min_available, budget.max_unavailable)
    if budget is not None and limits.count(None) != 1:
        fields = "neither minAvailable nor" if budget.min_available is None else "both minAvailable and"
        raise JobFileError(
            f"disruptionBudget has {fields} maxUnavailable",
            hint="set one of them, such as minAvailable: 2 or maxUnavailable: 25%",
            field="disruptionBudget",
        )
    if spec.kind == "batch" or strategy.type == "Recreate":
        return Proportions(None, 0, 0, *limits)
    return Proportions(*_pace(spec, defaults), strategy.canary, *limits)


def _pace(spec: JobSpec, defaults: Defaults) -> tuple[int | str, int | str]:
    """Return ``maxUnavailable`` and ``maxSurge`` with their defaults."""
    written = (spec.strategy or Strategy()).rolling_update
    unavailable = defaults.max_unavailable if written.max_unavailable is UNSET else written.max_unavailable
    if written.max_surge is not UNSET:
        return unavailable, written.max_surge
    can_surge = not _surge_conflict(spec) and spec.pod_management_policy != "OrderedReady"
    return unavailable, defaults.max_surge if can_surge else 0


def resolve_update(spec: JobSpec, defaults: Defaults) -> UpdatePolicy:
    """Resolve the update strategy's units and defaults. `scaled` adds the limits that depend on the replicas.

    Raises:
        JobFileError: A field would have no effect, or the progress deadline can never be met.
    """
    _check_strategy(spec, defaults)
    strategy = spec.strategy or Strategy()
    if spec.kind == "batch" or strategy.type == "Recreate":
        return AT_ONCE
    default_ready_s = 0 if spec.readiness_probe else defaults.min_ready_s
    ready_s = default_ready_s if spec.min_ready_seconds is None else spec.min_ready_seconds
    deadline_s = spec.progress_deadline_seconds or defaults.progress_deadline_s
    if deadline_s <= ready_s:
        raise JobFileError(
            f"progressDeadlineSeconds ({deadline_s}) must be greater than minReadySeconds ({ready_s})",
            hint="a rollout would always stall: allow for minReadySeconds plus the startup time",
            field="progressDeadlineSeconds",
        )
    _check_surge(spec, *_pace(spec, defaults))
    default_rollback = defaults.auto_rollback and strategy.type == "RollingUpdate"
    return UpdatePolicy(
        ready_ms=ready_s * 1000,
        deadline_ms=deadline_s * 1000,
        auto_rollback=default_rollback if strategy.auto_rollback is UNSET else strategy.auto_rollback,
        on_delete=strategy.type == "OnDelete",
    )


def _check_surge(spec: JobSpec, max_unavailable: int | str, max_surge: int | str) -> None:
    if max_surge in (0, "0%"):
        if max_unavailable in (0, "0%"):
            raise JobFileError(
                "maxUnavailable and maxSurge are both 0, so no allocation could ever be replaced",
                hint="set maxSurge: 1 to start each replacement first",
                field="strategy.rollingUpdate.maxUnavailable",
            )
    elif conflict := _surge_conflict(spec):
        raise JobFileError(
            f"maxSurge cannot be used with {conflict}",
            hint="leave maxSurge out, and use maxUnavailable",
            field="strategy.rollingUpdate.maxSurge",
        )


def _surge_conflict(spec: JobSpec) -> str:
    """Return what keeps the job from having an additional allocation, or ""."""
    if has_local_volumes(spec):
        return "a local volume, which an additional allocation cannot share"
    if spec.gang:
        return "a gang, whose size is fixed"
    return "" if spec.kind == "service" else f"kind {spec.kind}"


def _check_strategy(spec: JobSpec, defaults: Defaults) -> None:
    fields = {
        "strategy": spec.strategy,
        "minReadySeconds": spec.min_ready_seconds,
        "progressDeadlineSeconds": spec.progress_deadline_seconds,
    }
    if spec.kind == "batch":
        for name, value in fields.items():
            if value is not None:
                raise JobFileError(
                    f"{name} has no meaning for a batch, which is always restarted as a whole",
                    hint="leave it out, or use kind: service",
                    field=name,
                )
    strategy = spec.strategy or Strategy()
    if strategy.type == "OnDelete" and spec.gang:
        raise JobFileError(
            "OnDelete cannot be used with a gang, whose members run the same revision",
            hint="use type: Recreate",
            field="strategy.type",
        )
    pace = strategy.rolling_update
    sets_pace = pace.max_unavailable not in (UNSET, defaults.max_unavailable) or pace.max_surge not in (UNSET, 0)
    rolling_only = {
        "canary": strategy.canary,
        "auto_rollback": strategy.auto_rollback is True,
        "rollingUpdate": strategy.type == "Recreate" and sets_pace,
    }
    for name, value in rolling_only.items():
        if value and strategy.type != "RollingUpdate":
            effect = "everything at once" if strategy.type == "Recreate" else "nothing"
            raise JobFileError(
                f"strategy.{name} has no meaning with {strategy.type}, which replaces {effect}",
                hint="use type: RollingUpdate",
                field=f"strategy.{name}",
            )


IO_BPS_MIN: Final = 4096
TEXT_BYTES_MAX: Final = 128 << 10
"""Limit on command and environment together. It equals the kernel's limit for a single argument."""

_RESOURCE: Final = re.compile(RESOURCE_PATTERN)
_QUOTED_MAX: Final = 60
"""Maximum number of characters of an invalid name or value to quote in an error."""


def parse_job(text: str | bytes, *, name: str | None = None, format: str | None = None) -> JobSpec:
    """Parse a job file and validate it against the schema.

    Args:
        text: The file's contents.
        name: The file name. Its extension (.toml, .yaml, .yml, .json) selects the format.
        format: ``toml``, ``yaml`` or ``json``, overriding the extension. With neither, the format is detected.

    Raises:
        JobFileError: The file is invalid. ``details["field"]`` names the field.
    """
    return _spec(parse_text(text, name=name, format=format))


def job_from_object(value: object) -> JobSpec:
    """Like `parse_job`, for a job that arrived as JSON in an API request."""
    if not isinstance(value, Mapping):
        raise JobFileError("a job is an object with fields", hint='begin with {"name": "my-job"}', field="")
    spec = _spec(value)  # first, because it rejects oversized input quickly
    check_plain(value)
    return spec


def load_job(text: str | bytes, *, name: str | None = None, format: str | None = None) -> ResolvedJob:
    """Parse and resolve a job file."""
    return resolve(parse_job(text, name=name, format=format))


def resolve_object(value: object) -> ResolvedJob:
    """Validate and resolve a job given as decoded JSON."""
    return resolve(job_from_object(value))


def resolve(spec: JobSpec, defaults: Defaults | None = None) -> ResolvedJob:
    """Convert units, apply `defaults` or else the current ones, and check the rules that span several fields.

    Raises:
        JobFileError: A rule is violated.
    """
    defaults = defaults or current_defaults()
    spec = rename_hostname_label(spec)
    _check_command(spec)
    _check_system(spec)
    check_images(spec)
    check_containers(spec)
    check_runtime(spec)
    check_variables(spec)
    network = resolve_network(spec)
    check_storage(spec)
    check_health(spec)
    amounts, total = _resolve_resources(spec, defaults)
    batch = resolve_batch(spec)
    policy = spec.restart_policy or _default_policy(spec.kind, batch)
    _check_policy(spec, policy, batch)
    _check_gang(spec)
    _check_tolerations(spec.tolerations)

    # An allocation that is tied to its node cannot be replaced elsewhere, so it is kept when the node disconnects.
    is_pinned = spec.kind == "system" or has_local_volumes(spec)
    workload = Workload(
        job=spec.name,
        namespace=spec.namespace,
        kind=spec.kind,
        task=_task(spec),
        limits=total.limits,
        amounts=amounts,
        on_disconnect="keep" if spec.on_disconnect == "replace" and is_pinned else spec.on_disconnect,
        indexed=spec.completion_mode == "Indexed",
        naming=spec.kubernetes_kind if spec.kubernetes_kind in ("Pod", "StatefulSet") else None,
        **asdict(network),
    )
    backoff = _default_backoff_limit(spec, policy, defaults) if spec.backoff_limit is None else spec.backoff_limit
    ingress, egress = resolve_network_rules(spec)
    dependencies, only_started = _dependencies(spec)
    requested = spec.resources.requests
    job = ResolvedJob(
        workload=workload,
        replicas=spec.count,
        cpu_millicores=total.cpu_millicores,
        memory_bytes=total.memory_bytes,
        pids=total.pids,
        restart_policy=policy,
        backoff_limit=backoff,
        priority=spec.priority,
        node_selector=_node_selector(spec.node_selector, workload.task),
        tolerations=spec.tolerations,
        rules=with_drivers(spec, resolve_rules(spec, is_denied_exclusive_cpus=expects_exclusive_cpus(spec, amounts))),
        update=resolve_update(spec, defaults),
        gpu_thousandths=_parse_quantity(requested.gpu, "resources.requests.gpu", parse_gpu_thousandths),
        preemption=spec.preemption_policy or ("Never" if spec.consistency == "available" else "PreemptLowerPriority"),
        gang=spec.gang,
        cron=resolve_schedule(spec),
        storage_bytes=total.storage_bytes,
        extended=dict(sorted(requested.extended.items())),
        pool=spec.pool,
        profile=spec.scheduler_name or "",
        proportions=resolve_proportions(spec, defaults),
        depends_on=dependencies,
        depends_on_start=only_started,
        ingress=ingress,
        egress=egress,
        consistency=spec.consistency,
        kubernetes_kind=spec.kubernetes_kind,
        autoscaling=resolve_autoscaling(spec),
        batch=batch,
        ordered=resolve_order(spec),
        keep_replicas=spec.keep_replicas,
        defaults_version=defaults.version,
        **asdict(resolve_timing(spec)),
    )
    job = scaled(job, spec.count)
    _check_available(job)
    # The job travels in one Raft entry, and defaults can make it larger than its file.
    if (size := len(msgspec.msgpack.encode(job))) > JOB_FILE_BYTES_MAX:
        raise JobFileError(
            f"the encoded job has {size} bytes, more than {JOB_FILE_BYTES_MAX}",
            hint="shorten command, env or the placement rules",
            field="",
        )
    return job


def _resolve_resources(spec: JobSpec, defaults: Defaults) -> tuple[tuple[ContainerAmounts, ...], ContainerAmounts]:
    """Return the resources of each container, and the total that one allocation needs on its node.

    The first is empty if the main container's resources are the only ones.
    """
    main = _amounts("", spec.resources, defaults, reserved_millicores=realtime_millicores(spec))
    check_function(spec, main.memory_bytes)
    amounts = _container_amounts(spec, main, defaults)
    total = total_amounts(spec, amounts) if amounts else main
    if spec.pod_resources:
        return share_resources(spec, amounts, total, _pod_amounts(spec.pod_resources))
    return amounts, total


def _check_available(job: ResolvedJob) -> None:
    """Refuse the features that an available job cannot have, because they need a quorum."""
    if not job.is_available:
        return
    conflicts = {
        "on_disconnect": (job.workload.on_disconnect == "stop", "on_disconnect: stop needs a lease from a quorum"),
        "strategy.type": (job.update.on_delete, "a merge keeps only attempts of one revision, unlike OnDelete"),
        "gang": (job.gang, "only a quorum can place all members of a gang or none"),
        "volumes": (has_local_volumes(job.workload.task), "only a quorum can ensure that a volume has one writer"),
        "preemptionPolicy": (job.preemption != "Never", "only a quorum may preempt other jobs"),
        "schedule": (job.cron != NO_CRON, "both sides of a partition would start every run"),
        "kind": (job.workload.kind == "system", "a system job follows the committed list of nodes"),
        "depends_on": (job.depends_on, "only a quorum knows whether other jobs are ready"),
        "deadline": (job.has_deadline, "only a quorum can book capacity"),
        "strategy.canary": (job.proportions.canary, "only a quorum can promote a canary"),
        "nodeSelector": ((CPU_POLICY_LABEL, "static") in job.node_selector, "only a quorum can assign exclusive CPUs"),
        "resources.requests.gpu": (job.gpu_thousandths, "only a quorum can assign GPU devices"),
        "replicas": (
            job.replicas > AVAILABLE_REPLICAS_MAX,
            f"a merge can hold at most {AVAILABLE_REPLICAS_MAX} replicas of one job",
        ),
        "autoscaling.maxReplicas": (
            job.autoscaling is not None and job.autoscaling.max_replicas > AVAILABLE_REPLICAS_MAX,
            f"a merge can hold at most {AVAILABLE_REPLICAS_MAX} replicas of one job",
        ),
    }
    for name, (applies, why) in conflicts.items():
        if applies:
            raise JobFileError(
                f"{name} conflicts with consistency: available, because {why}",
                hint=f"change {name}, or use consistency: strong",
                field=name,
            )


def _dependencies(spec: JobSpec) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the sorted IDs of all dependencies, and of those that only need to have started."""
    ready, started = (
        dict.fromkeys(name if "/" in name else job_id(spec.namespace, name) for name in names)
        for names in (spec.depends_on, spec.depends_on_start)
    )
    if len(ready | started) > DEPENDENCIES_MAX:
        why = f"depends_on and depends_on_start name more than {DEPENDENCIES_MAX} jobs together"
        raise JobFileError(why, hint="leave out the jobs that others in the list depend on", field="depends_on_start")
    return tuple(sorted(ready | started)), tuple(sorted(name for name in started if name not in ready))


def _check_system(spec: JobSpec) -> None:
    if spec.kind != "system":
        return
    conflicts = {
        "replicas": (spec.replicas is not UNSET, "choose its nodes with nodeSelector"),
        "gang": (spec.gang, "its allocations are placed independently"),
        "topologySpreadConstraints": (spec.spread, "choose its nodes with nodeSelector"),
        "disruptionBudget": (spec.disruption_budget, "give it a high priority to prevent preemption"),
        "backoffLimit": (spec.backoff_limit is not None, "it is always restarted"),
        "restartPolicy": (spec.restart_policy not in (None, RestartPolicy.ALWAYS), "it is always restarted"),
    }
    for name, (applies, hint) in conflicts.items():
        if applies:
            raise JobFileError(
                f"{name} cannot be used with kind system, which keeps one copy running on every eligible node",
                hint=f"leave it out; {hint}",
                field=name,
            )
    if has_local_volumes(spec):
        raise JobFileError(
            "a system job cannot use local volumes, because each belongs to a single node",
            hint="use a hostPath or an emptyDir",
            field="volumes",
        )


def _node_selector(given: dict[str, str], task: Task) -> tuple[tuple[str, str], ...]:
    """Add the labels of the drivers that the task needs. Every node has the process driver."""
    needed = {driver_label(name): AVAILABLE for name in drivers_of(task) if name not in (PROCESS, AUTO)}
    return tuple(sorted((given | needed).items()))


def _task(spec: JobSpec) -> Task:
    """Extract the task. Maps are sorted, because a snapshot does not keep the order of a map."""
    fields = {name: getattr(spec, name) for name in Task.__struct_fields__}
    fields["annotations"] = dict(sorted(spec.annotations.items()))
    for name in ("init_containers", "containers"):
        fields[name] = tuple(
            msgspec.structs.replace(container, env=dict(sorted(container.env.items()))) for container in fields[name]
        )
    return Task(**fields | {"env": dict(sorted(spec.env.items()))})


def _spec(value: Mapping[str, Any]) -> JobSpec:
    reject_foreign(value)
    _check_items(value)
    try:
        return msgspec.convert(_quantities_as_text(times_as_text(value)), JobSpec, strict=True)
    except msgspec.ValidationError as error:
        raise validation_error(str(error), value) from None


def _check_items(job: Mapping[str, Any]) -> None:
    """Reject a job with too many values before anything looks at each of them."""
    count = 0
    for field, content in job.items():
        containers = [content]
        while containers:
            container = containers.pop()
            if isinstance(container, dict | list | tuple):
                count += len(container)
                if count > JOB_ITEMS_MAX:
                    name = str(field)[:_QUOTED_MAX]
                    why = f"{name}: the job has more than {JOB_ITEMS_MAX} values in total"
                    raise JobFileError(why, hint="use shorter lists, and pass large data in a config map", field=name)
                containers += container.values() if isinstance(container, dict) else container


def _quantities_as_text(value: Mapping[str, Any]) -> Mapping[str, Any]:
    """Allow ``cpu: 2``, ``cpu: 0.5`` and ``memory: 1048576`` without quotes, as Kubernetes does."""
    for name in ("initContainers", "containers"):
        if isinstance(listed := value.get(name), list | tuple):
            value = {**value, name: [_container_quantities_as_text(container) for container in listed]}
    if isinstance(shared := value.get("pod_resources"), Mapping):
        value = {**value, "pod_resources": {part: _stringify(amounts) for part, amounts in shared.items()}}
    resources = value.get("resources")
    if not isinstance(resources, Mapping):
        return value
    normalised = {part: _stringify(amounts) for part, amounts in resources.items()}
    if isinstance(requests := normalised.get("requests"), Mapping):
        normalised["requests"] = _group_extended(requests)
    return {**value, "resources": normalised}


def _container_quantities_as_text(container: object) -> object:
    if not isinstance(container, Mapping) or not isinstance(container.get("resources"), Mapping):
        return container
    return {**container, "resources": {part: _stringify(amounts) for part, amounts in container["resources"].items()}}


def _group_extended(requests: Mapping[str, Any]) -> dict[str, Any]:
    """Move extended resources, such as ``example.com/fpga``, into their own field of the requests.

    A serialised `JobSpec` already has them there.
    """
    grouped = requests.get("/")
    if isinstance(grouped, Mapping):
        requests = {name: amount for name, amount in requests.items() if name != "/"} | dict(grouped)
    names = [name for name in requests if "/" in name and name not in ALIASES]
    if len(names) > EXTENDED_MAX:
        raise JobFileError(
            f"resources.requests has {len(names)} extended resources, more than {EXTENDED_MAX}",
            hint="advertise related resources under one name",
            field="resources.requests",
        )
    extended, built_in = {}, dict(requests)
    for name in names:
        field, amount = f"resources.requests.{name[:_QUOTED_MAX]}", built_in.pop(name)
        if _RESOURCE.fullmatch(name) is None or "kubernetes.io/" in name:
            raise JobFileError(
                f"{field}: invalid resource name",
                hint="write a domain and a name, as the nodes advertise it, such as example.com/fpga",
                field=field,
            )
        if isinstance(amount, str) and amount.isascii() and amount.isdigit() and len(amount) <= _QUOTED_MAX:
            amount = int(amount)
        if type(amount) is not int or not 1 <= amount <= UNITS_MAX:
            raise JobFileError(
                f"{field}: {str(amount)[:_QUOTED_MAX]!r} is not a whole number from 1 to {UNITS_MAX}",
                hint="extended resources are requested in whole units; omit the resources you do not need",
                field=field,
            )
        extended[name] = amount
    return {**built_in, "/": extended} if extended else built_in


def _stringify(amounts: object) -> object:
    if not isinstance(amounts, Mapping):
        return amounts
    return {
        name: str(amount) if name in QUANTITY_RANGES and type(amount) in (int, float) else amount
        for name, amount in amounts.items()
    }


def _check_command(spec: JobSpec) -> None:
    if not spec.command and not spec.image:
        raise JobFileError("a job needs an image or a command", hint=HINTS["command"], field="command")
    if spec.command and not spec.command[0]:
        raise JobFileError("command[0], the program, is empty", hint=HINTS["command"], field="command[0]")
    size = sum(len(part.encode()) + 1 for part in (*spec.command, *spec.args))
    size += sum(len(name.encode()) + len(str(text).encode()) + 2 for name, text in spec.env.items())
    if size > TEXT_BYTES_MAX:
        raise JobFileError(
            f"command and env have {size} bytes, more than {TEXT_BYTES_MAX}",
            hint="pass large data in a file",
            field="command" if len("".join(spec.command)) > size // 2 else "env",
        )


def _amounts(name: str, resources: Resources, defaults: Defaults, *, reserved_millicores: int = 0) -> ContainerAmounts:
    """Return one container's requests and limits. A missing request is the limit, if there is one, as in Kubernetes.

    The main container's `name` is "". `reserved_millicores` is its real-time reservation, which the request must cover.
    """
    requested, limited = resources.requests, resources.limits
    limit_cpu = _cpu(limited.cpu, "limits")
    limit_memory = _memory(limited.memory, "limits")
    cpu = _cpu(requested.cpu, "requests") or limit_cpu or max(reserved_millicores, defaults.cpu_millicores)
    check_realtime_cpu(reserved_millicores, cpu)
    memory = _memory(requested.memory, "requests") or limit_memory or defaults.memory_bytes
    # PIDs are the exception: their limit only ever lowers the default request.
    default_pids = min(limited.pids, defaults.pids) if requested.pids is None and limited.pids else defaults.pids
    pids = requested.pids or default_pids
    limit_pids = limited.pids or max(defaults.pids_limit, pids)
    _check_within_limit("cpu", cpu, limit_cpu, format_cpu)
    _check_within_limit("memory", memory, limit_memory, format_memory)
    _check_within_limit("pids", pids, limit_pids, str)
    limit_storage = _storage(limited.storage, "limits")
    storage = _storage(requested.storage, "requests") or limit_storage
    _check_within_limit("ephemeral-storage", storage, limit_storage, format_memory)
    limits = Limits(limit_cpu, limit_memory, limit_pids, limit_storage, _io(limited.io))
    return ContainerAmounts(name, limits, cpu, memory, pids, storage)


def _container_amounts(spec: JobSpec, main: ContainerAmounts, defaults: Defaults) -> tuple[ContainerAmounts, ...]:
    """Return `Workload.amounts`. An init container without an entry uses the main container's."""
    others = []
    for prefix, container in containers_of(spec).items():
        if not isinstance(container, NamedContainer):
            continue
        if runs_to_completion(container) and not container.resources and not spec.pod_resources:
            continue
        given = container.resources or ContainerResources()
        resources = Resources(Requests(**asdict(given.requests)), LimitSet(**asdict(given.limits)))
        try:
            others.append(_amounts(container.name, resources, defaults))
        except JobFileError as error:
            field = f"{prefix}{error.details['field']}"
            raise JobFileError(f"{prefix}{error.message}", hint=error.hint, field=field) from None
    return (main, *others) if others or spec.pod_resources else ()


def _pod_amounts(shared: PodResources) -> ContainerAmounts:
    """Return the amounts as they are written, with 0 for a missing one."""
    try:
        limits = Limits(_cpu(shared.limits.cpu, "limits"), _memory(shared.limits.memory, "limits"), 0)
        cpu, memory = _cpu(shared.requests.cpu, "requests"), _memory(shared.requests.memory, "requests")
        _check_within_limit("cpu", cpu, limits.cpu_millicores, format_cpu)
        _check_within_limit("memory", memory, limits.memory_bytes, format_memory)
    except JobFileError as error:
        message = error.message.replace("resources.", "pod_resources.")
        raise JobFileError(message, hint=error.hint, field=f"pod_{error.details['field']}") from None
    return ContainerAmounts("", limits, cpu, memory, pids=0, storage_bytes=0)


def _io(io: IoSpec | None) -> IoLimits:
    io = io or IoSpec()
    rates = []
    for name, rate in (("readBps", io.read_bps), ("writeBps", io.write_bps)):
        path, text = f"resources.limits.io.{name}", None if rate is None else str(rate)
        rates.append(_parse_quantity(text, path, parse_memory_bytes))
        if text is not None and rates[-1] < IO_BPS_MIN:
            raise JobFileError(
                f"{path}: {text} is less than {IO_BPS_MIN} bytes per second",
                hint="add a unit, such as 50Mi",
                field=path,
            )
    return IoLimits(rates[0], rates[1], io.read_iops or 0, io.write_iops or 0)


def _storage(text: str | None, section: str) -> int:
    return _parse_quantity(text, f"resources.{section}.ephemeral-storage", parse_memory_bytes)


def _check_tolerations(tolerations: tuple[Toleration, ...]) -> None:
    for position, toleration in enumerate(tolerations):
        if toleration.operator == "Exists" and toleration.value:
            raise JobFileError(
                f"tolerations[{position}].value: Exists matches every value",
                hint="leave the value out, or use operator Equal",
                field=f"tolerations[{position}].value",
            )
        if toleration.seconds is not UNSET and toleration.effect != "NoExecute":
            raise JobFileError(
                f"tolerations[{position}].tolerationSeconds: only NoExecute taints evict running workloads",
                hint="write effect: NoExecute, or leave tolerationSeconds out",
                field=f"tolerations[{position}].tolerationSeconds",
            )
        if toleration.operator in ("Gt", "Lt") and whole_number(toleration.value) is None:
            raise JobFileError(
                f"tolerations[{position}].value: {toleration.operator} compares whole numbers of at most 18 digits",
                hint='write the value as a number in quotes, such as value: "950"',
                field=f"tolerations[{position}].value",
            )
        if toleration.operator != "Exists" and not toleration.key:
            raise JobFileError(
                f"tolerations[{position}].key is missing",
                hint="name the taint's key; only operator Exists may leave it out, and then tolerates every key",
                field=f"tolerations[{position}].key",
            )


def _check_within_limit(name: str, request: int, limit: int, formatter: Callable[[int], str]) -> None:
    if limit and request > limit:
        raise JobFileError(
            f"resources.requests.{name} ({formatter(request)}) is more than "
            f"resources.limits.{name} ({formatter(limit)})",
            hint="request at most the limit, or raise the limit",
            field=f"resources.requests.{name}",
        )


def _cpu(text: str | None, part: str) -> int:
    return _parse_quantity(text, f"resources.{part}.cpu", parse_cpu_millicores)


def _memory(text: str | None, part: str) -> int:
    return _parse_quantity(text, f"resources.{part}.memory", parse_memory_bytes)


def _parse_quantity(text: str | None, field: str, parse: Any) -> int:
    if text is None:
        return 0
    try:
        return int(parse(text))
    except UnitError as error:
        raise JobFileError(f"{field}: {error}", hint=error.hint, field=field) from None


def _default_backoff_limit(spec: JobSpec, policy: RestartPolicy, defaults: Defaults) -> int:
    """Return the ``backoffLimit`` of a job that sets none, or -1 for no limit.

    A job needs none if each index has its own. Nor does one that only says Never: like a Pod, it is not retried.
    """
    is_pod = policy is RestartPolicy.NEVER and spec.pod_failure_policy is None
    has_limit = spec.kind == "batch" and not is_pod and spec.backoff_limit_per_index is None
    return defaults.batch_backoff_limit if has_limit else -1


def _default_policy(kind: str, batch: BatchRules) -> RestartPolicy:
    if batch.has_failure_rules:
        return RestartPolicy.NEVER
    return RestartPolicy.ON_FAILURE if kind == "batch" else RestartPolicy.ALWAYS


def _check_gang(spec: JobSpec) -> None:
    if spec.gang and spec.count > GANG_MAX:
        raise JobFileError(
            f"a gang has at most {GANG_MAX} replicas, not {spec.replicas}",
            hint="leave gang out, or divide the job",
            field="replicas",
        )


def _check_policy(spec: JobSpec, policy: RestartPolicy, batch: BatchRules) -> None:
    if spec.kind == "batch" and policy is RestartPolicy.ALWAYS:
        raise JobFileError(
            "a batch job that always restarts never finishes",
            hint="use restartPolicy OnFailure or Never, or kind service",
            field="restartPolicy",
        )
    if batch.has_failure_rules and policy is not RestartPolicy.NEVER:
        raise JobFileError(
            "podFailurePolicy and backoffLimitPerIndex need restartPolicy Never, so that each failure ends its attempt",
            hint="use restartPolicy Never; failed attempts are then replaced",
            field="restartPolicy",
        )
    if policy is RestartPolicy.NEVER and spec.backoff_limit and spec.kind != "batch":
        raise JobFileError(
            "backoffLimit says how often to restart, restartPolicy Never says not to",
            hint="leave backoffLimit out, or use restartPolicy OnFailure",
            field="backoffLimit",
        )
