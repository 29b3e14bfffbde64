"""Secrets and config maps, and the values that a task refers to.

Both are named sets of binary values in a namespace, called *objects* here. They differ only in that a secret is stored
encrypted.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from graphlib import TopologicalSorter
from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from scheduler.model.containers.task import Container, EnvSource, Task, Volume

Kind = Literal["secret", "config-map"]
SECRET: Final = "secret"  # noqa: S105  a kind, not a password
CONFIG_MAP: Final = "config-map"
Values = dict[str, bytes]

REGISTRY_AUTH_KEY: Final = ".dockerconfigjson"
VARIABLE_REFERENCE: Final = re.compile(r"(\$?)\$\(([-.\w]+)\)")
"""Matches ``$(NAME)``. The first group is set if it is escaped as ``$$(NAME)``."""


def escape_references(text: str) -> str:
    """Return the value for ``command``, ``args`` or ``env`` that a process receives as exactly `text`."""
    return VARIABLE_REFERENCE.sub(r"$\g<0>", text)


class Need(Struct, frozen=True):
    """One reference of a task to an object in its namespace."""

    kind: Kind
    name: str
    key: str
    """Empty for all keys."""
    optional: bool


def describe(kind: Kind, namespace: str, name: str) -> str:
    """Name an object for messages, such as ``config map default/nginx``."""
    return f"{kind.replace('-', ' ')} {namespace}/{name}"


def needs_of(task: Task) -> dict[tuple[Kind, str], list[Need]]:
    """Return the references of all containers of a task, grouped by (kind, name).

    A volume counts only if a container mounts or copies it.
    """
    containers = (*task.init_containers, task, *task.containers)
    mounted = [mount.copy_from or mount.name for container in containers for mount in container.volume_mounts]
    needs = [need for container in containers for need in _variable_needs(container)]
    needs += [need for volume in task.volumes if volume.name in mounted for need in volume_needs(volume)]
    needs += [Need(SECRET, secret.name, REGISTRY_AUTH_KEY, secret.optional) for secret in task.image_pull_secrets]
    grouped: dict[tuple[Kind, str], list[Need]] = {}
    for need in needs:
        grouped.setdefault((need.kind, need.name), []).append(need)
    return grouped


def visible_objects(task: Task) -> list[tuple[Kind, str]]:
    """Return the (kind, name) of each object that a process of the task receives. None receives `imagePullSecrets`."""
    return list(needs_of(replace(task, image_pull_secrets=()) if task.image_pull_secrets else task))


def sees_secrets(task: Task) -> bool:
    """Return whether any process of the task receives a secret."""
    return any(kind == SECRET for kind, _ in visible_objects(task))


def _variable_needs(container: Container) -> Iterator[Need]:
    for value in container.env.values():
        if isinstance(value, EnvSource) and (key := value.secret_key_ref or value.config_map_key_ref):
            yield Need(SECRET if value.secret_key_ref else CONFIG_MAP, key.name, key.key, key.optional)
    for source in container.env_from:
        if whole := source.secret_ref or source.config_map_ref:
            yield Need(SECRET if source.secret_ref else CONFIG_MAP, whole.name, "", whole.optional)


def volume_needs(volume: Volume) -> Iterator[Need]:
    """Yield the references of one volume."""
    projected = volume.as_projected()
    for source in projected.sources if projected else ():
        if files := source.secret or source.config_map:
            for key in [item.key for item in files.items] or [""]:
                yield Need(SECRET if source.secret else CONFIG_MAP, files.name, key, files.optional)


def unmet(namespace: str, needs: list[Need], keys: Collection[str] | None) -> str:
    """Say why an object does not satisfy `needs`, or return "". `keys` is None if the object does not exist."""
    for need in needs:
        if not need.optional and keys is None:
            return f"{describe(need.kind, namespace, need.name)} does not exist"
        if not need.optional and keys is not None and need.key and need.key not in keys:
            return f"{describe(need.kind, namespace, need.name)} has no key {need.key}"
    return ""


def expansion_order(env: Mapping[str, str | EnvSource]) -> list[str]:
    """Order variables so that each follows any that it refers to as ``$(NAME)``. Self-references do not count.

    Raises:
        graphlib.CycleError: Variables refer to each other.
    """
    graph: dict[str, list[str]] = {}
    for name, value in env.items():
        found = VARIABLE_REFERENCE.findall(value) if isinstance(value, str) else []
        graph[name] = [other for escaped, other in found if not escaped and other != name and other in env]
    return list(TopologicalSorter(graph).static_order())
