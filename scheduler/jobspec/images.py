"""Validate a job's images and init containers."""

from __future__ import annotations

from scheduler.errors import JobFileError
from scheduler.model.images import parse_image
from scheduler.model.task import Container, Task


def check_images(task: Task) -> None:
    """Raise JobFileError if an image, a pull setting or an init container is invalid."""
    _check_image(task, "")
    names = set()
    for number, container in enumerate(task.init_containers):
        prefix = f"initContainers[{number}]."
        _check_image(container, prefix)
        if container.name in names:
            raise JobFileError(
                f"two init containers are named {container.name}", hint="rename one", field=f"{prefix}name"
            )
        names.add(container.name)
        if not (container.command[0] if container.command else container.image):
            raise JobFileError(
                f"init container {container.name} needs an image or a command",
                hint="it does not inherit the job's image",
                field=f"{prefix}command",
            )
    if task.image_pull_secrets and not any(container.image for container in (task, *task.init_containers)):
        raise JobFileError("imagePullSecrets needs an image", hint="add image, or remove it", field="imagePullSecrets")


def _check_image(container: Container, prefix: str) -> None:
    if container.image is None:
        if container.image_pull_policy is not None:
            field = f"{prefix}imagePullPolicy"
            raise JobFileError(f"{field} needs an image", hint="add image, or remove it", field=field)
        return
    try:
        parse_image(container.image)
    except ValueError as error:
        raise JobFileError(
            str(error),
            hint="write a lowercase name such as redis:7, HOST:PORT/team/app@sha256:DIGEST or oci:/PATH:TAG",
            field=f"{prefix}image",
        ) from None
