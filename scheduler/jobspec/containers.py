"""The rules for a job with several containers, and the resources that they need together."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from scheduler.errors import JobFileError
from scheduler.jobspec.schema import JobSpec
from scheduler.model.task import containers_of, is_pod, runs_to_completion
from scheduler.model.types import AMOUNT_MAX, CPU_POLICY_LABEL, ContainerAmounts, Limits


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
    if is_pod(spec) and spec.node_selector.get(CPU_POLICY_LABEL) == "static":
        raise JobFileError(
            "a job with several containers or sidecars cannot have exclusive CPUs",
            hint=f"remove {CPU_POLICY_LABEL} from nodeSelector, or make a job of each container",
            field="nodeSelector",
        )


def total_amounts(spec: JobSpec, amounts: Sequence[ContainerAmounts]) -> ContainerAmounts:
    """Return what an allocation needs, given `Workload.amounts`.

    As in Kubernetes, each request is the most that is needed at any time: an init container runs beside the sidecars
    before it, and finally all containers and sidecars run together. The limits are those of that final stage.
    """
    by_name, main = {each.name: each for each in amounts}, amounts[0]
    stages: list[list[ContainerAmounts]] = []
    sidecars: list[ContainerAmounts] = []
    for container in spec.init_containers:
        own = by_name.get(container.name, main)
        if runs_to_completion(container):
            stages.append([*sidecars, own])
        else:
            sidecars.append(own)
    final = [*sidecars, main, *(by_name[container.name] for container in spec.containers)]
    stages.append(final)
    limits = Limits(
        _total_limit(each.limits.cpu_millicores for each in final),
        _total_limit(each.limits.memory_bytes for each in final),
        _total_limit(each.limits.pids for each in final),
        max(_total_storage_limit(stage) for stage in stages) if _total_storage_limit(final) else 0,
        main.limits.io,
    )
    total = ContainerAmounts(
        "",
        limits,
        max(sum(each.cpu_millicores for each in stage) for stage in stages),
        max(sum(each.memory_bytes for each in stage) for stage in stages),
        max(sum(each.pids for each in stage) for stage in stages),
        max(sum(each.storage_bytes for each in stage) for stage in stages),
    )
    if max(limits.memory_bytes, limits.storage_bytes, total.memory_bytes, total.storage_bytes) > AMOUNT_MAX:
        why = "the containers have more than 1Ei of memory or ephemeral-storage together"
        raise JobFileError(why, hint="lower their requests and limits", field="resources")
    return total


def _total_storage_limit(stage: Sequence[ContainerAmounts]) -> int:
    """Return the limit that also covers the shared volumes. A request without a limit is the limit."""
    return _total_limit(each.limits.storage_bytes or each.storage_bytes for each in stage)


def _total_limit(limits: Iterable[int]) -> int:
    """Return the sum, or 0 (unlimited) if any container is unlimited."""
    values = list(limits)
    return sum(values) if all(values) else 0
