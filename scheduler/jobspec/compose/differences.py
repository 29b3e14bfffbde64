"""List the differences from Docker that could affect the verdict of an experiment on a project.

Add a row to `_DIFFERENCES` for each entry under "Differences from Docker" in docs/guides/compose-files.md that a
running program can observe. A part of the translation that knows more appends to `Bundle.differences` itself. An
ignored field needs neither, because an experiment prints its warning.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from scheduler.jobspec.compose.project import Project, Service, listed
from scheduler.jobspec.compose.services import COMPLETED


def _has_sized_tmpfs(service: Service) -> bool:
    return any("sizeLimit" in volume.get("emptyDir", {}) for volume in service.job.get("volumes", ()))


_DIFFERENCES: Final[dict[str, Callable[[Service], object]]] = {
    "the command is not PID 1, so a signal without a handler ends it": (
        lambda service: not service.fields.value.get("init")
    ),
    "raw sockets are denied, and setuid programs such as sudo gain no privileges": lambda _: True,
    "a killed service keeps its address and its name still resolves, where Docker's lookup fails": (
        lambda service: service.job["docker_names"].get("networks")
    ),
    "all its networks share one interface and one address": (
        lambda service: len(service.job["docker_names"].get("networks", ())) > 1
    ),
    "a ulimit above the node's hard limit is lowered, and the service's log then says so": (
        lambda service: service.job.get("ulimits")
    ),
    "a health check runs more often than its interval until it passes": (
        lambda service: service.job.keys() & {"readinessProbe", "image_healthcheck"}
    ),
    "the start keeps waiting for an unhealthy dependency, where Compose gives up": (
        lambda service: "service_healthy" in service.conditions.values()
    ),
    "a start after a fault does not wait for depends_on, like `docker start` and unlike `docker compose up`": (
        lambda service: set(service.conditions.values()) - {COMPLETED}
    ),
    "a restart after a crash follows Skerry's backoff, not Docker's": (
        lambda service: service.job["restartPolicy"] != "Never"
    ),
    "exceeding the size of a tmpfs or shm_size kills the container, where Docker fails the write": _has_sized_tmpfs,
    "on the host network, ports below 1024 cannot be bound, and localhost reaches only the same node": (
        lambda service: service.job.get("network") == "host"
    ),
}
"""Each difference, and whether it applies to a service."""


def list_differences(project: Project) -> list[str]:
    """Return a line for each difference that applies to a translated project."""
    services = project.services.values()
    lines = list(dict.fromkeys(project.bundle.differences))
    for text, applies in _DIFFERENCES.items():
        affected = [service.key for service in services if applies(service)]
        if affected:
            lines.append(text if len(affected) == len(services) else f"{listed(affected)}: {text}")
    return lines
