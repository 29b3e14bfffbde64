"""The rules for a job with several containers, and the resources that they need together."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from scheduler.errors import JobFileError
from scheduler.jobspec.schema import JobSpec
from scheduler.model.containers.task import NamedContainer, Task, containers_of, is_pod, runs_to_completion
from scheduler.model.types import AMOUNT_MAX, CPU_POLICY_LABEL, ContainerAmounts, Limits
from scheduler.model.units import format_cpu, format_memory

_SHARED: Final = {"cpu": ("cpu_millicores", format_cpu), "memory": ("memory_bytes", format_memory)}
"""The resources that a pod can share, with their field in `ContainerAmounts` and in `Limits`."""


def check_containers(spec: JobSpec) -> None:
    """Raise JobFileError for a field that has no effect on its kind of container."""
    for prefix, container in containers_of(spec).items():
        given = {
            "startupProbe": container.startup_probe,
            "readinessProbe": container.readiness_probe,
            "livenessProbe": container.liveness_probe,
            "lifecycle": container.lifecycle,
        }
        for name, value in given.items():
            if value is not None and runs_to_completion(container):
                raise JobFileError(
                    f"{prefix}{name}: an init container has no probes or hooks",
                    hint="remove it, or make the container a sidecar with restartPolicy: Always",
                    field=f"{prefix}{name}",
                )
    if is_pod(spec) and (field := _static_policy_field(spec)):
        raise JobFileError(
            "a job with several containers, sidecars or pod_resources cannot have exclusive CPUs",
            hint=f"remove {CPU_POLICY_LABEL} from {field}, or make a job of each container",
            field=field,
        )


def _static_policy_field(spec: JobSpec) -> str:
    """Return the field by which a job requires nodes with the static CPU policy, or ""."""
    if spec.node_selector.get(CPU_POLICY_LABEL) == "static":
        return "nodeSelector"
    required = spec.affinity and spec.affinity.node_affinity and spec.affinity.node_affinity.required
    rules = [rule for term in required.node_selector_terms for rule in term.match_expressions] if required else []
    is_required = any(rule.key == CPU_POLICY_LABEL and rule.operator in ("In", "Exists") for rule in rules)
    return "affinity.nodeAffinity" if is_required else ""


def expects_exclusive_cpus(spec: Task, amounts: Sequence[ContainerAmounts]) -> bool:
    """Return whether it is a pod in which Kubernetes' static CPU policy would give a container exclusive CPUs."""
    is_guaranteed = all(
        (container.limits.cpu_millicores, container.limits.memory_bytes)
        == (container.cpu_millicores, container.memory_bytes)
        for container in amounts
    )
    has_whole_cpus = any(
        container.cpu_millicores >= 1000 and container.cpu_millicores % 1000 == 0 for container in amounts
    )
    return is_pod(spec) and not spec.pod_resources and is_guaranteed and has_whole_cpus


def total_amounts(spec: JobSpec, amounts: Sequence[ContainerAmounts]) -> ContainerAmounts:
    """Return what an allocation needs, given `Workload.amounts`.

    As in Kubernetes, each request is the most that is needed at any time: an init container runs beside the sidecars
    before it, and finally all containers and sidecars run together.

    The CPU, memory and PID limits are those of that final stage, and the I/O limits are the main container's. The
    storage limit also applies while init containers run, so it is the highest limit of any stage. There is none if
    the final stage has none.
    """
    by_name, main = {container.name: container for container in amounts}, amounts[0]
    stages: list[list[ContainerAmounts]] = []
    sidecars: list[ContainerAmounts] = []
    for container in spec.init_containers:
        # An init container without `resources` borrows those of the main container, which has not started yet.
        own = by_name.get(container.name, main)
        if runs_to_completion(container):
            stages.append([*sidecars, own])
        else:
            sidecars.append(own)
    final = [*sidecars, main, *(by_name[container.name] for container in spec.containers)]
    stages.append(final)
    limits = Limits(
        _total_limit(container.limits.cpu_millicores for container in final),
        _total_limit(container.limits.memory_bytes for container in final),
        _total_limit(container.limits.pids for container in final),
        max(_total_storage_limit(stage) for stage in stages) if _total_storage_limit(final) else 0,
        main.limits.io,
    )
    total = ContainerAmounts(
        "",
        limits,
        max(sum(container.cpu_millicores for container in stage) for stage in stages),
        max(sum(container.memory_bytes for container in stage) for stage in stages),
        max(sum(container.pids for container in stage) for stage in stages),
        max(sum(container.storage_bytes for container in stage) for stage in stages),
    )
    if max(limits.memory_bytes, limits.storage_bytes, total.memory_bytes, total.storage_bytes) > AMOUNT_MAX:
        why = "the containers have more than 1Ei of memory or ephemeral-storage together"
        raise JobFileError(why, hint="lower their requests and limits", field="resources")
    return total


def share_resources(
    spec: JobSpec, amounts: tuple[ContainerAmounts, ...], total: ContainerAmounts, pod: ContainerAmounts
) -> tuple[tuple[ContainerAmounts, ...], ContainerAmounts]:
    """Apply `pod`, the job's ``pod_resources``, to the containers' amounts and their total. See Kubernetes' KEP-2837.

    A container without a limit gets the pod's. The containers without a request divide the rest of the pod's request,
    which decides their share of the CPU and their place in the OOM kill order.

    Raises:
        JobFileError: The containers request more than the pod has, or one has a higher limit.
    """
    for resource, (field, show) in _SHARED.items():
        request, limit = getattr(pod, field), getattr(pod.limits, field)
        if not request and not limit:
            continue
        unset = _without_request(spec, resource)
        # Default requests must not count against the pod's, so only those that the user wrote are kept.
        written = [replace(container, **{field: 0}) if container.name in unset else container for container in amounts]
        needed = getattr(total_amounts(spec, written), field)
        if needed > (request or limit):
            path = f"pod_resources.{'requests' if request else 'limits'}.{resource}"
            why = f"{path} ({show(request or limit)}) is less than the {show(needed)} that the containers request"
            raise JobFileError(why, hint="raise it; a container's request defaults to its limit", field=path)
        request = request or needed or limit
        # An init container has exited before the main containers start, so it does not reduce their shares.
        lasting = [name for name, is_lasting in unset.items() if is_lasting]
        share = max(1, (request - needed) // max(1, len(lasting)))
        shared = []
        for container in written:
            own_limit = getattr(container.limits, field)
            if 0 < limit < own_limit:
                path, name = f"pod_resources.limits.{resource}", container.name or spec.container_name
                why = f"{path} ({show(limit)}) is less than the limit of container {name} ({show(own_limit)})"
                raise JobFileError(why, hint="raise it, or lower the container's limit", field=path)
            shared.append(_with_amount(container, field, getattr(container, field) or share, own_limit or limit))
        amounts = tuple(shared)
        total = _with_amount(total, field, request, limit or getattr(total.limits, field))
    return amounts, total


def _without_request(spec: JobSpec, resource: str) -> dict[str, bool]:
    """Return the containers that have only the default request, and for each whether it runs beside the others."""
    found = {}
    for container in containers_of(spec).values():
        name, own = (
            (container.name, container.resources) if isinstance(container, NamedContainer) else ("", spec.resources)
        )
        is_written = own and (getattr(own.requests, resource) or getattr(own.limits, resource))
        is_reserved = container is spec and resource == "cpu" and spec.realtime
        if not is_written and not is_reserved:
            found[name] = not runs_to_completion(container)
    return found


def _with_amount(amounts: ContainerAmounts, field: str, request: int, limit: int) -> ContainerAmounts:
    return replace(amounts, limits=replace(amounts.limits, **{field: limit}), **{field: request})


def _total_storage_limit(stage: Sequence[ContainerAmounts]) -> int:
    """Return the limit that also covers the shared volumes. A request without a limit is the limit."""
    return _total_limit(container.limits.storage_bytes or container.storage_bytes for container in stage)


def _total_limit(limits: Iterable[int]) -> int:
    """Return the sum, or 0 (unlimited) if any container is unlimited."""
    values = list(limits)
    return sum(values) if all(values) else 0
