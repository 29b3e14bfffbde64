"""Validate ``env`` and ``envFrom`` of a job's containers. No message contains a variable's value."""

from __future__ import annotations

import re
from graphlib import CycleError
from typing import Final

from msgspec import Struct
from msgspec.structs import astuple

from cluster.config.quantities import UnitError
from scheduler.errors import JobFileError
from scheduler.jobspec.schema import ENV_NAME_MAX, ENV_NAME_PATTERN
from scheduler.model.containers.task import Container, DownwardFile, EnvSource, Task, containers_of, is_pod
from scheduler.model.secrets import expansion_order

_ENV_NAME: Final = re.compile(ENV_NAME_PATTERN)
_RESERVED: Final = "SKERRY_"
_RESERVED_HINT: Final = f"names that begin with {_RESERVED} are set by the agent"


def check_variables(task: Task) -> None:
    """Raise JobFileError if a variable or a source of variables is invalid."""
    for prefix, container in containers_of(task).items():
        _check_container(task, container, prefix)


def check_downward(task: Task, source: EnvSource | DownwardFile, field: str) -> None:
    """Raise JobFileError if the `fieldRef` or `resourceFieldRef` of a variable or a file is invalid."""
    path = source.field_ref.field_path if source.field_ref else ""
    if isinstance(source, EnvSource) and path in ("metadata.labels", "metadata.annotations"):
        hint = f"write {path}['KEY'], or use a downwardAPI volume"
        raise JobFileError(f"{field}: a variable cannot hold all of {path}", hint=hint, field=field)
    if (reference := source.resource_field_ref) is None:
        return
    names = [task.container_name, *(container.name for container in (*task.containers, *task.init_containers))]
    if is_pod(task) and reference.container_name not in (None, *names):  # otherwise any name means the main container
        why = f"{field}: there is no container {reference.container_name}"
        raise JobFileError(why, hint=f"use one of {', '.join(names)}", field=field)
    field, hint = f"{field}.resourceFieldRef.divisor", "write a unit, such as 1m for CPU or 1Mi for memory"
    try:
        divisor = reference.divisor_amount
    except UnitError as error:
        raise JobFileError(f"{field}: {error}", hint=hint, field=field) from None
    if not divisor:
        raise JobFileError(f"{field} is 0", hint=hint, field=field)


def _check_container(task: Task, container: Container, prefix: str) -> None:
    for name, value in container.env.items():
        field = f"{prefix}env.{name[:60]}"
        if _ENV_NAME.fullmatch(name) is None or len(name) > ENV_NAME_MAX:
            hint = "use letters, digits, underscores, dots and dashes, beginning with a letter or an underscore"
            raise JobFileError(f"{field} is not a valid environment variable name", hint=hint, field=field)
        if name.startswith(_RESERVED):
            raise JobFileError(f"{field} is reserved", hint=_RESERVED_HINT, field=field)
        if isinstance(value, Struct) and sum(source is not None for source in astuple(value)) != 1:
            hint = "set one of secretKeyRef, configMapKeyRef, fieldRef and resourceFieldRef"
            raise JobFileError(f"{field} needs exactly one source", hint=hint, field=field)
        if isinstance(value, EnvSource):
            check_downward(task, value, field)
    for number, source in enumerate(container.env_from):
        field = f"{prefix}envFrom[{number}]"
        if (source.secret_ref is None) == (source.config_map_ref is None):
            raise JobFileError(f"{field} needs exactly one source", hint="set secretRef or configMapRef", field=field)
        if source.prefix.startswith(_RESERVED):
            raise JobFileError(f"{field}.prefix is reserved", hint=_RESERVED_HINT, field=f"{field}.prefix")
    try:
        expansion_order(container.env)
    except CycleError as error:
        raise JobFileError(
            f"variables refer to each other: {' -> '.join(error.args[1])[:300]}",
            hint="remove one reference, or write $$(NAME) for the literal text $(NAME)",
            field=f"{prefix}env",
        ) from None
