"""Find the field of a Compose service that a field of its job came from, for the errors of job validation."""

from __future__ import annotations

import re
from typing import Final

from scheduler.jobspec.manifest import Json, value_at

_SOURCES: Final = {
    "command": ("entrypoint", "command"),
    "args": ("command",),
    "workingDir": ("working_dir",),
    "terminationGracePeriodSeconds": ("stop_grace_period",),
    "imagePullPolicy": ("pull_policy",),
    "runtimeClassName": ("runtime",),
    "replicas": ("deploy.replicas", "scale"),
    "restartPolicy": ("deploy.restart_policy", "restart"),
    "backoffLimit": ("deploy.restart_policy.max_attempts", "restart"),
    "securityContext.user": ("user",),
    "securityContext.supplementalGroups": ("group_add",),
    "securityContext.group_add": ("group_add",),
    "securityContext.readOnlyRootFilesystem": ("read_only",),
    "securityContext.capabilities.add": ("cap_add",),
    "securityContext.capabilities": ("cap_drop",),
    "resources.limits.cpu": ("deploy.resources.limits.cpus", "cpus"),
    "resources.limits.memory": ("deploy.resources.limits.memory", "mem_limit"),
    "resources.limits.pids": ("deploy.resources.limits.pids", "pids_limit"),
    "resources.requests.cpu": ("deploy.resources.reservations.cpus", "deploy.resources.limits.cpus", "cpus"),
    "resources.requests.memory": (
        "deploy.resources.reservations.memory",
        "mem_reservation",
        "deploy.resources.limits.memory",
        "mem_limit",
    ),
    "resources.requests.pids": ("deploy.resources.limits.pids", "pids_limit"),
    "readinessProbe.exec": ("healthcheck.test",),
    "readinessProbe.initialDelaySeconds": ("healthcheck.interval",),
    "readinessProbe.periodSeconds": ("healthcheck.interval",),
    "readinessProbe.timeoutSeconds": ("healthcheck.timeout",),
    "readinessProbe.failureThreshold": ("healthcheck.retries",),
    "readinessProbe": ("healthcheck",),
    "image_healthcheck": ("healthcheck",),
    "depends_on": ("depends_on", "links"),
    "ulimits": ("ulimits",),
    "docker_names.container_name": ("container_name",),
    "docker_names.hostname": ("hostname",),
    "docker_names.domainname": ("domainname",),
    "docker_names.links": ("links",),
    "docker_names": ("networks",),
    "hostAliases": ("extra_hosts",),
    "dnsConfig.options": ("dns_opt",),
    "dnsConfig": ("dns_search", "dns_opt"),
    "network": ("network_mode",),
    "labels": ("networks",),
    "ingress": ("ports", "networks"),
    "egress": ("networks",),
    "ports": ("ports",),
}
"""By the start of a job's field, longer ones first: the fields that it can come from, in the order of precedence."""
_MOUNTS: Final = ("volumes", "tmpfs", "shm_size", "configs", "secrets")


def locate(service: Json, field: str) -> str:
    """Return the field of a service for the path `field` in its job, or "" for the service as a whole."""
    if field.startswith("volume"):  # one list in the job
        return " or ".join(key for key in _MOUNTS if service.get(key))
    for start, sources in _SOURCES.items():
        if field.startswith(start):
            return next((source for source in sources if value_at(service, source)), sources[0])
    return re.sub(r"^env\b", "environment", field)
