"""Translate what a Compose service runs: its image, process, limits, health check, restarts and dependencies."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final, get_args

import msgspec

from scheduler.jobspec.compose.project import Project, Service, ignore, refuse, seconds, size_bytes
from scheduler.jobspec.local_files import FileRefused, check_path
from scheduler.jobspec.manifest import Build, Fields, Json
from scheduler.jobspec.storage import DEFAULT_CAPABILITIES
from scheduler.model.containers.healthcheck import readiness_probe
from scheduler.model.containers.images import ARCHITECTURE_ANNOTATION
from scheduler.model.containers.task import GRACE_S_MAX, HealthcheckOptions, StopSignal, UlimitName, capability_name
from scheduler.model.secrets import escape_references
from scheduler.model.types import BACKOFF_LIMIT_MAX

COMPLETED: Final = "service_completed_successfully"
NO_PID_LIMIT: Final = 4_194_304
"""The kernel's highest limit. A job without a limit would get a low default, which Docker does not have."""
_HEALTHY: Final = "service_healthy"
_PULL_POLICIES: Final = {"always": "Always", "never": "Never", "missing": None, "if_not_present": None, "build": None}
_RUNTIMES: Final = {"": None, "runc": None, "runsc": "gvisor"}
_RESTART_POLICIES: Final = {
    "": "Never",
    "no": "Never",
    "none": "Never",
    "always": "Always",
    "any": "Always",
    "unless-stopped": "Always",
    "on-failure": "OnFailure",
}
_USUAL_MEMLOCK_BYTES: Final = 8 << 20
"""The default hard limit since Linux 5.16."""
_INTEGER: Final = re.compile(r"-?[0-9]{1,19}")
_BUILD_CACHE: Final = "it only affects the speed of the build"


def translate_service(project: Project, service: Service) -> None:
    """Fill in the fields of a job that do not depend on other services."""
    fields = service.fields
    parts = (
        _image(project, service),
        _process(fields),
        _replicas(service),
        _restart(service),
        {"securityContext": _security_context(fields), "resources": _resources(service)},
        {"ulimits": _ulimits(fields.child("ulimits"))},
    )
    service.job |= {key: value for part in parts for key, value in part.items() if value not in (None, [], {})}
    service.job |= _health_check(fields.child("healthcheck"))


def _image(project: Project, service: Service) -> Json:
    fields = service.fields
    image = fields.get("image", str, "") or _default_image(project, service)
    policy, runtime = fields.get("pull_policy", str, "missing"), fields.get("runtime", str, "")
    platform = fields.get("platform", str, "")
    if policy not in _PULL_POLICIES:
        fields.refuse("pull_policy", f"not supported; use one of {', '.join(_PULL_POLICIES)}")
    if runtime not in _RUNTIMES:
        fields.refuse("runtime", "not supported; use runc or runsc")
    architecture = re.fullmatch(r"linux(?:/(amd64|x86_64|arm64)(?:/v8)?)?", platform or "linux")
    if architecture is None:
        fields.refuse("platform", "not supported; use linux/amd64 or linux/arm64")
    if fields.value.get("build"):
        options = [f"--platform={platform}"] if platform else []
        build = Build(image, (*options, *_build_arguments(fields.child("build"), project.compose.directory)))
        if any(other.image == image and other != build for other in project.bundle.builds):
            fields.refuse("image", "another service builds a different image of this name; give each its own name")
        project.bundle.builds.append(build)
    built = _built_images(project, image)
    if len(built) > 1:
        fields.refuse("image", "several builds have this name or tag; give each its own")
    if policy == "never" and built:  # it means "use my build", which the nodes have to pull
        policy = "build"
    wanted = architecture[1] if architecture else None
    return {
        "image": built[0] if built else image,  # a build is pushed only under its main name
        "imagePullPolicy": _PULL_POLICIES.get(policy),
        "runtimeClassName": _RUNTIMES.get(runtime),
        **(_architecture(fields, wanted.replace("x86_64", "amd64")) if wanted else {}),
    }


def _architecture(fields: Fields, name: str) -> Json:
    """As in Docker, ``platform`` chooses the image. A node of that architecture is preferred, and others emulate it."""
    if fields.defaults.compose.platform == "required":
        return {"nodeSelector": {"kubernetes.io/arch": name}}
    is_native = {"matchExpressions": [{"key": "kubernetes.io/arch", "operator": "In", "values": [name]}]}
    preferences = [{"weight": 100, "preference": is_native}]
    return {
        "annotations": {ARCHITECTURE_ANNOTATION: name},
        "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferences}},
    }


def _default_image(project: Project, service: Service) -> str:
    return f"{project.model['name']}-{service.key}".lower()


def _built_images(project: Project, image: str) -> list[str]:
    """Return the main names of the project's builds that have `image` as their name or among their ``tags``."""
    built = []
    for service in project.services.values():
        if build := service.fields.value.get("build"):
            main = service.fields.value.get("image") or _default_image(project, service)
            if _short_name(image) in map(_short_name, (main, *(build.get("tags") or ()))):
                built.append(main)
    return list(dict.fromkeys(built))


def _short_name(image: str) -> str:
    return image.removeprefix("docker.io/").removeprefix("library/").removesuffix(":latest")


def _build_arguments(build: Fields, directory: Path) -> list[str]:
    """Return the arguments of ``docker build``."""
    ignore(build, {"cache_to": _BUILD_CACHE, "cache_from": _BUILD_CACHE})
    context, dockerfile = build.get("context", str, "."), build.get("dockerfile", str, "Dockerfile")
    dockerfile = os.path.join(context, dockerfile) if os.path.isabs(context) else dockerfile
    _check_build_path(build, "context", context, directory)
    if os.path.isabs(dockerfile):  # otherwise it is in a remote context
        _check_build_path(build, "dockerfile", dockerfile, directory)
    for other in build.get("additional_contexts", dict, {}).values():
        _check_build_path(build, "additional_contexts", str(other), directory)
    arguments = [f"--file={dockerfile}", *(f"--tag={tag}" for tag in build.get("tags", list, []))]
    for key, option in (("args", "build-arg"), ("labels", "label"), ("additional_contexts", "build-context")):
        values = build.get(key, dict, {})
        arguments += [f"--{option}={name}={value}" for name, value in values.items() if value is not None]
    arguments += [f"--{key}={value}" for key, value in build.take("target", "network").items()]
    arguments += [f"--{key.replace('_', '-')}" for key in ("no_cache", "pull") if build.get(key, bool, False)]
    return [*arguments, "--", context]


def _check_build_path(build: Fields, key: str, path: str, directory: Path) -> None:
    """Check a path that Docker will read. A URL names no local file, and Docker follows no link inside a context."""
    if path.startswith("oci-layout://"):
        path = path.removeprefix("oci-layout://").partition("@")[0].partition(":")[0]
    try:
        if warning := check_path(directory / path, directory).warning:
            build.warn(key, warning)
    except FileRefused as error:
        build.refuse(key, str(error))


def _process(fields: Fields) -> Json:
    fields.take("init")  # a container's command is never PID 1
    entrypoint, command = (
        [escape_references(str(word)) for word in fields.get(key, list, [])] for key in ("entrypoint", "command")
    )
    if entrypoint == [""]:
        entrypoint = []
    if not entrypoint and isinstance(fields.value.get("entrypoint"), list):
        if not command:
            fields.refuse("entrypoint", "an empty entrypoint needs a command")
        entrypoint, command = command, []
    elif not entrypoint and fields.value.get("command") == []:
        fields.refuse("command", "an empty command needs an entrypoint")
    signal = fields.get("stop_signal", str, "")
    signal = signal and f"SIG{signal.upper().removeprefix('SIG')}"
    if signal and signal not in get_args(StopSignal):
        fields.refuse("stop_signal", f"not supported; use one of {', '.join(get_args(StopSignal))}")
    variables = fields.get("environment", dict, {})
    return {
        "command": entrypoint,
        "args": command,
        "env": {name: escape_references(str(value)) for name, value in variables.items() if value is not None},
        "workingDir": fields.get("working_dir", str, "") or None,
        "terminationGracePeriodSeconds": seconds(fields, "stop_grace_period", fields.defaults.compose.grace_s),
        "lifecycle": {"stopSignal": signal} if signal else None,
    }


def _security_context(fields: Fields) -> Json:
    added, dropped = fields.get("cap_add", list, []), fields.get("cap_drop", list, [])
    if others := [name for name in added if capability_name(name) not in DEFAULT_CAPABILITIES]:
        fields.refuse("cap_add", f"not supported; {', '.join(others)[:200]} would be a privilege on the node")
    for option in fields.get("security_opt", list, []):
        if not re.fullmatch(r"no-new-privileges([:=]true)?", option):  # which always applies
            fields.refuse("security_opt", f"{option[:80]} is not supported")
    groups = [str(group) for group in fields.get("group_add", list, [])]
    context = {
        "user": fields.get("user", str, ""),
        "supplementalGroups": [int(group) for group in groups if _INTEGER.fullmatch(group)],
        "group_add": [group for group in groups if not _INTEGER.fullmatch(group)],
        "readOnlyRootFilesystem": fields.get("read_only", bool, False),
        "capabilities": {"drop": dropped, "add": added} if dropped else None,
    }
    return {key: value for key, value in context.items() if value}


def _ulimits(ulimits: Fields) -> list[Json]:
    limits = []
    for name, written in ulimits.take(*ulimits.value).items():
        # Compose leaves out a value of 0.
        soft, hard = (str(written.get(key, 0) if isinstance(written, dict) else written) for key in ("soft", "hard"))
        if name in ("nice", "rtprio", "rttime"):
            ulimits.refuse(name, "not supported; scheduling priority would be a privilege on the node")
        elif name not in get_args(UlimitName):
            ulimits.refuse(name, f"not supported; use one of {', '.join(get_args(UlimitName))}")
        elif not (_INTEGER.fullmatch(soft) and _INTEGER.fullmatch(hard)):
            ulimits.refuse(name, "expected a number, or -1 for unlimited")
        else:
            limits.append({"name": name, "soft": int(soft), "hard": int(hard)})
            if name == "memlock" and not 0 <= int(hard) <= _USUAL_MEMLOCK_BYTES:
                ulimits.warn(name, "a node lowers it to its agent's hard limit, usually 8 MiB, and logs that")
    return limits


def _replicas(service: Service) -> Json:
    deploy = service.deploy
    if deploy.get("mode", str, "replicated") != "replicated":
        deploy.refuse("mode", "not supported; convert the file and set `kind`")
    replicas = deploy.get("replicas", int, service.fields.get("scale", int, 1))
    return {} if replicas == 1 else {"replicas": replicas}


def _restart(service: Service) -> Json:
    condition, _, attempts = service.fields.get("restart", str, "no").partition(":")
    policy = service.deploy.child("restart_policy")
    ignore(policy, dict.fromkeys(("delay", "window"), "only Docker Swarm reads it"))
    if policy.value:
        condition, attempts = policy.get("condition", str, "any"), str(policy.get("max_attempts", int, 0))
    if condition not in _RESTART_POLICIES or not re.fullmatch(r"\d{0,9}", attempts):
        service.fields.refuse("restart", "expected no, always, unless-stopped or on-failure[:N]")
        return {}
    restart_policy = _RESTART_POLICIES[condition]
    limit = int(attempts or 0) if restart_policy != "Never" else 0
    return {"restartPolicy": restart_policy, "backoffLimit": limit or None}


def _resources(service: Service) -> Json:
    fields, resources = service.fields, service.deploy.child("resources")
    limits, reservations = resources.child("limits"), resources.child("reservations")
    refuse(reservations, {"devices": "convert the file and set resources.requests.gpu"})
    cpu_limit = max(_millicores(limits), _millicores(fields))
    memory_limit = max(size_bytes(limits, "memory"), size_bytes(fields, "mem_limit"))
    pids = max(limits.get("pids", int, 0), fields.get("pids_limit", int, 0))
    # A limit reserves nothing in Compose, but a job's request would default to its limit.
    cpu = _millicores(reservations) or min(cpu_limit, fields.defaults.compose.cpu_millicores)
    memory = max(size_bytes(reservations, "memory"), size_bytes(fields, "mem_reservation"))
    memory = memory or min(memory_limit, fields.defaults.compose.memory_bytes)
    requests = _amounts(cpu, memory)
    limited = _amounts(cpu_limit, memory_limit) | {"pids": pids if pids > 0 else NO_PID_LIMIT}
    return {"requests": requests, "limits": limited} if requests else {"limits": limited}


def _amounts(millicores: int, memory_bytes: int) -> Json:
    return ({"cpu": f"{millicores}m"} if millicores else {}) | ({"memory": memory_bytes} if memory_bytes else {})


def _millicores(fields: Fields) -> int:
    try:
        return round(1000 * float(str(fields.get("cpus", object, None) or 0)))
    except (ValueError, OverflowError):
        fields.refuse("cpus", "expected a number")
        return 0


def _health_check(check: Fields) -> Json:
    """Translate ``healthcheck``. Without a test, the node completes it from the image."""
    test = check.get("test", list, [])
    options = HealthcheckOptions(
        interval_seconds=seconds(check, "interval", 0),
        timeout_seconds=seconds(check, "timeout", 0),
        start_period_seconds=min(seconds(check, "start_period", 0), GRACE_S_MAX),
        start_interval_seconds=seconds(check, "start_interval", 0),
        retries=check.get("retries", int, 0),
    )
    if check.get("disable", bool, False) or test[:1] == ["NONE"]:
        return {}
    if not test:
        return {"image_healthcheck": msgspec.to_builtins(options)}
    probe = readiness_probe(test, options)
    if probe is None:
        check.refuse("test", "expected CMD or CMD-SHELL with a command, or NONE")
    return {"readinessProbe": msgspec.json.decode(msgspec.json.encode(probe))}  # with lists in place of tuples


def translate_dependencies(project: Project) -> None:
    """Translate ``depends_on``. A service whose completion is awaited becomes a batch job."""
    for service in project.services.values():
        depends_on = service.fields.child("depends_on")
        linked = [link.partition(":")[0] for link in service.fields.value.get("links", ())]
        for key in depends_on.value:
            entry, other = depends_on.child(key), project.services.get(key)
            condition, is_required = entry.get("condition", str, ""), entry.get("required", bool, True)
            if entry.get("restart", bool, False) and key not in linked:
                entry.warn("restart", "ignored; updating a service does not restart others")
            if other is None:
                if is_required:
                    depends_on.refuse(key, "the service is not active; add its profile to COMPOSE_PROFILES")
            elif not is_required and condition in (_HEALTHY, COMPLETED):
                entry.refuse("required", "not supported; Skerry would keep waiting if the dependency failed")
            elif other.job.get("replicas") != 0:
                service.conditions[key] = condition
                _depend(service, other, entry)


def _depend(service: Service, other: Service, entry: Fields) -> None:
    condition = service.conditions[other.key]
    if condition == _HEALTHY and "image_healthcheck" in other.job:
        other.job["image_healthcheck"]["required"] = True  # or else merely running would count as healthy
    elif condition == _HEALTHY and "readinessProbe" not in other.job:
        entry.refuse("condition", f"the healthcheck of {other.key} is disabled")
    if condition == COMPLETED:
        other.job["kind"] = "batch"
        if other.job.get("restartPolicy") == "Always":
            entry.refuse("condition", f"{other.key} is always restarted, so it never completes")
        elif other.job.get("restartPolicy") == "OnFailure":
            other.job.setdefault("backoffLimit", BACKOFF_LIMIT_MAX)
    key = "depends_on" if condition in (_HEALTHY, COMPLETED) else "depends_on_start"
    service.job.setdefault(key, []).append(other.job["name"])
