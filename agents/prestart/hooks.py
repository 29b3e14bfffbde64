"""Prestart hooks: the steps that turn an assignment into a start request for the sandboxer.

Each hook adds its part to a `Launch`: the image, the volumes, the secrets, the DNS configuration. Hooks may take long,
as an image pull does. A stop order cancels them.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

from agents.sandboxer.messages import Mount
from cluster.telemetry.spans import NO_SPAN, Span
from scheduler.model.agent_protocol import Assignment, Key
from scheduler.model.containers.drivers import PROCESS, driver_of
from scheduler.model.containers.task import (
    Container,
    DownwardFile,
    EnvSource,
    NamedContainer,
    Probe,
    Task,
    VolumeMount,
    runs_to_completion,
)
from scheduler.model.secrets import VARIABLE_REFERENCE, Kind, Values
from scheduler.model.types import ContainerAmounts, Limits

POD: Final = Container(command=("pod",))
"""Stands for the process that holds a pod's network. The sandboxer does not run its command."""
SUB_PATH_CHARS_MAX: Final = 2048


class PrestartFailed(Exception):
    """The attempt cannot start. The message becomes the detail of its ``start-failed`` exit."""


class NodeFault(PrestartFailed):
    """The node cannot start the attempt, but another node might. It ends as ``node-fault``, and uses up no retry."""


class PrestartDelayed(PrestartFailed):
    """The attempt must wait for something that another node would not help with, such as a registry.

    The message is shown as its progress, and the hook is called again until the attempt is ordered to stop. The delay
    begins at `first_s` and doubles up to `longest_s`. The hook must not have added to the `Launch` yet.
    """

    def __init__(self, message: str, *, first_s: float = 1.0, longest_s: float = 30.0) -> None:
        super().__init__(message)
        self.first_s = first_s
        self.longest_s = longest_s


@dataclass(slots=True)
class Launch:
    """One process of an attempt, while it is being prepared."""

    assignment: Assignment
    container: Container
    """The task, one of its other containers, or `POD`."""
    progress: Callable[[str], None] = lambda _: None
    """Tell the user what the attempt is waiting for, such as ``pulling redis:7: 40%``."""
    span: Span = NO_SPAN
    """The parent for the spans of slow steps."""
    driver: str = PROCESS
    """The driver that will run it."""
    drivers: Mapping[str, str] = field(default_factory=dict)
    """For each driver: "" if it works on this node, or else the reason."""
    argv: tuple[str, ...] = ()
    env: dict[str, str] = field(default_factory=dict, repr=False)
    """The variables, which may hold secrets. Never log or persist them."""
    secret_variables: frozenset[str] = frozenset()
    """The names in `env` whose values come from a secret."""
    objects: dict[tuple[Kind, str], Values] = field(default_factory=dict, repr=False)
    """The values of the task's secrets and config maps, by (kind, name). An optional one that is missing is empty."""
    object_indexes: dict[tuple[Kind, str], int] = field(default_factory=dict)
    """The `ValuesReply.index` of each of `objects`."""
    earlier_objects: dict[tuple[Kind, str], tuple[int, Values]] = field(default_factory=dict, repr=False)
    """The (index, values) at the attempt's last start. They are used if no replica responds."""
    image_ids: dict[str, str] = field(default_factory=dict)
    """The cached image that each image name stands for in this attempt. A restart asks no registry about these."""
    image_volumes: tuple[str, ...] = ()
    """The paths that the image declares with ``VOLUME``."""
    image_probe: Probe | None = None
    """The readiness probe from the image's ``HEALTHCHECK``, if the job asks for it."""
    downward: Callable[[EnvSource | DownwardFile], str] | None = None
    """Return the value of a `fieldRef` or `resourceFieldRef`."""
    registry_auth: bytes = field(default=b"", repr=False)
    """The Docker config JSON, ``{"auths": {...}}``, merged from `imagePullSecrets`, or empty. Keep it off the disk."""
    pin_image: Callable[[str, str], Awaitable[str]] | None = None
    """Offer (image, digest) as the revision's pin, and return the digest that is pinned. It may be another node's."""
    working_dir: str | None = None
    mounts: list[Mount] = field(default_factory=list)
    spec: dict[str, Any] = field(default_factory=dict)
    """Further fields of the sandboxer's spec. An image's user goes under ``user``, as {uid, gid, groups}."""
    added_groups: list[int] = field(default_factory=list)
    """The GIDs that the image has for ``securityContext.group_add``."""
    gpu_names: list[str] = field(default_factory=list)
    """How CUDA refers to its GPUs, if not by their indexes on the node."""
    uid_base: int = 0
    """The host UID and GID of the workload's root, or 0 if the node has no range."""
    is_exposed_to_faults: bool = False
    """Whether a chaos fault can kill it. The node must then be able to restart it under any restart policy."""
    is_loopback_only: bool = False
    """Whether a function must listen only on 127.0.0.1, because no firewall rule keeps other machines out."""

    @property
    def object_bytes(self) -> int:
        """The size of all values in `objects`."""
        return sum(len(value) for values in self.objects.values() for value in values.values())

    @property
    def gpus(self) -> tuple[int, ...]:
        """The assigned GPUs. They belong to the main container, and init containers use them before it."""
        return self.assignment.gpus if isinstance(self.container, Task) or runs_to_completion(self.container) else ()

    def amounts(self, name: str | None = None) -> ContainerAmounts:
        """Return the limits and requests of this process, or of the attempt's container with this name."""
        workload, requests = self.assignment.workload, self.assignment.requests
        if self.container is POD:
            return ContainerAmounts("", Limits(0, 0, 0), 0, 0, 0, 0)
        if not workload.amounts:
            return ContainerAmounts(
                "",
                workload.limits,
                requests.cpu_millicores,
                requests.memory_bytes,
                requests.pids,
                requests.storage_bytes,
            )
        if name is None:
            name = self.container.name if isinstance(self.container, NamedContainer) else ""
        return next((amounts for amounts in workload.amounts if amounts.name == name), workload.amounts[0])

    @classmethod
    def of(cls, assignment: Assignment, container: Container | None = None) -> Launch:
        """Return the launch of `container`, or of the main process, before any hook has run."""
        container = container or assignment.workload.task
        env = {name: value for name, value in container.env.items() if isinstance(value, str)}
        argv = (*container.command, *container.args)
        driver = PROCESS if container is POD else driver_of(assignment.workload.task, container)
        return cls(assignment, container, driver=driver, argv=argv, env=env, working_dir=container.working_dir)


class Hook(Protocol):
    """A step before the start of every process."""

    async def prestart(self, launch: Launch) -> None:
        """Add to `launch`. Must be idempotent and cancellable. Raises PrestartFailed."""

    async def collect(self, live: frozenset[Key]) -> None:
        """Release what is held for attempts other than `live`. Called periodically, also after an agent restart."""


def expand(text: str, env: Mapping[str, str]) -> str:
    """Replace ``$(NAME)`` with its value, as Kubernetes does. Unknown names stay, and ``$$(NAME)`` escapes."""

    def substitute(match: re.Match[str]) -> str:
        reference, escaped, name = match[0], match[1], match[2]
        return reference[1:] if escaped else env.get(name, reference)

    return VARIABLE_REFERENCE.sub(substitute, text)


def sub_path_of(mount: VolumeMount, launch: Launch) -> str:
    """Return a mount's `subPath`, or its expanded `subPathExpr`. Raises PrestartFailed."""
    if not mount.sub_path_expr:
        return mount.sub_path
    prefix, length = f"the subPathExpr of volume {mount.name}", len(mount.sub_path_expr)
    for escaped, name in VARIABLE_REFERENCE.findall(mount.sub_path_expr):
        if escaped:
            continue
        if name in launch.secret_variables:  # paths appear in error messages
            raise PrestartFailed(f"{prefix} uses {name}, which comes from a secret")
        if not launch.env.get(name):
            raise PrestartFailed(f"{prefix} uses {name}, which is empty or not set")
        length += len(launch.env[name])
    if length > SUB_PATH_CHARS_MAX:
        raise PrestartFailed(f"{prefix} expands to more than {SUB_PATH_CHARS_MAX} characters")
    path = expand(mount.sub_path_expr, launch.env)
    if path.startswith("/") or ".." in path.split("/"):
        raise PrestartFailed(f"{prefix} must expand to a relative path without `..`")
    return path
