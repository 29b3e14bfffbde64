"""Turn a `Launch` into the request that makes the sandboxer start it."""

from __future__ import annotations

import signal
from collections.abc import Sequence
from typing import Any

import msgspec

from agents.prestart.checks import encode_checks
from agents.prestart.hooks import POD, Launch, expand
from agents.sandboxer import protocol
from scheduler.model.agent_protocol import Assignment
from scheduler.model.containers.drivers import PROCESS
from scheduler.model.containers.task import Task, is_pod, runs_to_completion
from scheduler.model.provisional import is_provisional
from scheduler.model.secrets import VARIABLE_REFERENCE
from scheduler.model.types import RestartPolicy


def spec_of(assignment: Assignment, generation: int = 0, launch: Launch | None = None) -> dict[str, Any]:
    """Build the fields of the `messages.Spec` that starts one container, or the pod that holds the containers.

    `launch` has the results of the prestart hooks. The sandboxer recognises a repeated start by a digest of these
    fields, and keeps it across upgrades. Optional fields are therefore left out unless the job uses them.
    """
    workload = assignment.workload
    launch = launch or Launch.of(assignment)
    amounts = launch.amounts()
    io_limits = msgspec.structs.astuple(amounts.limits.io)
    if is_provisional(assignment.epoch):  # such an epoch is not ordered with others, so it cannot fence anything
        token = {"SKERRY_PROVISIONAL": "1"}
    else:
        token = {"SKERRY_FENCING_TOKEN": f"{generation}:{assignment.epoch}"}
    spec: dict[str, Any] = {
        "allocation": assignment.allocation,
        "epoch": assignment.epoch,
        "attempt": assignment.attempt,
        "job": f"{workload.namespace}/{workload.job}",
        "task": _task_of(workload.task, launch),
        "agent_env": {**_gpu_environment(launch.gpu_names or launch.gpus), **token},
        "cpu_millicores": amounts.limits.cpu_millicores,
        "memory_bytes": amounts.limits.memory_bytes,
        "pids": amounts.limits.pids,
        "cpu_request_millicores": amounts.cpu_millicores,
        "memory_request_bytes": amounts.memory_bytes,
        "priority": assignment.priority,
        "cpus": list(assignment.cpus),
        "io": list(io_limits) if any(io_limits) else [],
        "on_disconnect": workload.on_disconnect,
        "network": workload.network,
        **_names_of(workload.task),
        "mounts": [msgspec.to_builtins(mount) for mount in launch.mounts],
    }
    if assignment.mems:
        spec["mems"] = list(assignment.mems)
    if launch.driver != PROCESS:
        spec["driver"] = launch.driver
    if launch.secret_variables:
        spec["confidential"] = True  # keeps the command and the environment out of the digest
    if _has_hidden_paths(launch):
        spec["has_hidden_paths"] = True
    if launch.container is POD:
        spec |= {"checks": "", **_pod_fields(assignment)}
    else:
        spec["checks"] = encode_checks(workload, launch.container, launch.image_probe)
    # The hooks may override any field, but the job's stop signal wins over the one that a hook took from the image.
    return spec | launch.spec | _stop_signal_of(launch)


def _task_of(task: Task, launch: Launch) -> dict[str, Any]:
    """Return the fields of the `messages.Task`, with the variables in the command expanded."""
    # The program's name appears in error messages, so it cannot refer to a secret.
    public_env = {name: value for name, value in launch.env.items() if name not in launch.secret_variables}
    command = [expand(word, public_env if index == 0 else launch.env) for index, word in enumerate(launch.argv)]
    # The deadline of a pod covers all runs of its containers.
    has_deadline = launch.container is POD or not is_pod(task)
    is_main_container = isinstance(launch.container, Task)
    fields = {
        "command": command,
        "env": launch.env,
        "terminationGracePeriodSeconds": task.termination_grace_period_seconds,
        "activeDeadlineSeconds": task.active_deadline_seconds if has_deadline else None,
        "workingDir": launch.working_dir,
        "realtime": msgspec.to_builtins(task.realtime) if is_main_container else None,
        "function": _function_of(launch),
        "dockerenv": True if task.docker_names else None,
        "ulimits": {limit.name: [limit.soft, limit.hard] for limit in task.ulimits} or None,
    }
    return {name: value for name, value in fields.items() if value is not None}


def _names_of(task: Task) -> dict[str, str]:
    """Return the hostname, the domain and the lines of ``/etc/hosts`` that the job has chosen."""
    docker = task.docker_names
    names = {"hostname": docker.hostname, "domain": docker.domainname} if docker else {"hostname": task.hostname}
    names["host_aliases"] = "".join(
        "\t".join((alias.ip, *alias.hostnames)) + "\n" for alias in task.host_aliases if alias.hostnames
    )
    return {key: name for key, name in names.items() if name}


def _has_hidden_paths(launch: Launch) -> bool:
    """Return whether the program's name or a `subPathExpr` uses a literal variable, which a read token may not see."""
    paths = (*launch.argv[:1], *(mount.sub_path_expr or "" for mount in launch.container.volume_mounts))
    names = [name for path in paths for escaped, name in VARIABLE_REFERENCE.findall(path) if not escaped]
    return any(isinstance(launch.container.env.get(name), str) for name in names)


def _pod_fields(assignment: Assignment) -> dict[str, Any]:
    """Return the fields that mark a pod, and that let the sandboxer tell without an agent whether it has finished."""
    policy, others = assignment.restart_policy, [container.name for container in assignment.workload.task.containers]
    names = [protocol.join_name(assignment.allocation, name) for name in (protocol.MAIN, *others)]
    return {
        "is_pod": True,
        "shared": _shared_of(assignment),
        "awaited": "" if policy is RestartPolicy.ALWAYS else " ".join(names),
        "retries": 0 if policy is RestartPolicy.NEVER else assignment.retries,
    }


def _shared_of(assignment: Assignment) -> list[int]:
    """Return the CPU limit, memory limit and CPU request of all containers of a pod together.

    Files in memory and IPC objects outlive the run that created them. They then count only against this memory limit.
    """
    workload, shared = assignment.workload, assignment.workload.task.pod_resources
    cpu_millicores = workload.limits.cpu_millicores if shared and shared.limits.cpu else 0
    own_limits = {amount.name: amount.limits.memory_bytes for amount in workload.amounts}
    # Each init container runs beside the sidecars before it, and that stage may need more than all later ones.
    stage_limits, sidecars_bytes = [workload.limits.memory_bytes], 0
    if not (shared and shared.limits.memory):
        for container in workload.task.init_containers:
            limit = own_limits.get(container.name, own_limits[""])
            stage_limits.append(sidecars_bytes + limit if limit else 0)
            if not runs_to_completion(container):
                sidecars_bytes += limit
    memory_bytes = max(stage_limits) if all(stage_limits) else 0  # one unlimited stage makes the pod unlimited
    return [cpu_millicores, memory_bytes, assignment.requests.cpu_millicores]


def _stop_signal_of(launch: Launch) -> dict[str, int]:
    """Return the container's stop signal, which overrides the image's."""
    lifecycle = launch.container.lifecycle
    return {"stop_signal": signal.Signals[lifecycle.stop_signal].value} if lifecycle and lifecycle.stop_signal else {}


def _function_of(launch: Launch) -> dict[str, Any] | None:
    """Return the settings of a function, which listens on the job's first port."""
    assignment, function = launch.assignment, launch.assignment.workload.task.function
    if function is None:
        return None
    on_host = launch.spec.get("network", assignment.workload.network) == "host"
    return {
        "port": assignment.ports[0].host_port if on_host else assignment.ports[0].container_port,
        "timeout_ms": round(function.timeout_seconds * 1000),
        "memory_bytes": function.memory_bytes,
        "body_bytes_max": function.body_bytes_max,
        "instances": function.instances(assignment.requests.memory_bytes),
        "loopback_only": launch.is_loopback_only,
        **({"allowed_hosts": list(function.allowed_hosts)} if function.allowed_hosts else {}),
    }


def _gpu_environment(names: Sequence[object]) -> dict[str, str]:
    """Return the variables that tell CUDA which GPUs to use."""
    listed = ",".join(map(str, names))
    return {"NVIDIA_VISIBLE_DEVICES": listed, "CUDA_VISIBLE_DEVICES": listed} if names else {}
